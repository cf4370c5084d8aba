//! Legacy names of [`crate::client`].

use crate::client::{Client, ClientError, CommittedItem, CommittedRecord};
use crate::watermark::ControlRecord;

aliases! {
    Options = client::ClientOptions;
    Outcome = client::SubmitOutcome;
    Record<'a> = client::CommittedRecord;
}

#[deprecated(note = "use `CommittedItem`")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'a> {
    Record(CommittedRecord<'a>),
    Mark(ControlRecord),
}

impl<'a> Item<'a> {
    pub(super) fn of(item: CommittedItem<'a>) -> Item<'a> {
        match item {
            CommittedItem::Record(record) => Item::Record(record),
            CommittedItem::Control(control) => Item::Mark(control),
        }
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Client {
    #[deprecated(note = "use `Client::last_error`")]
    pub fn trouble(&self) -> Option<&ClientError> {
        self.last_error()
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl CommittedRecord<'_> {
    #[deprecated(note = "use `CommittedRecord::control_record`")]
    pub fn mark(&self) -> Option<ControlRecord> {
        self.control_record()
    }
}
