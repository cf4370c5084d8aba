//! Legacy names of [`crate::client::ring`].
//!
//! Uses `unsafe` because the legacy release lends a reserved record as a slice of the ring.
#![allow(unsafe_code)]

use core::ops::{Deref, DerefMut};

use super::client::Item;
use crate::client::RequestId;
use crate::client::ring::{Attachment, EngineStream, ReadError, Reservation, RingError, StreamEvent, StreamRole};
use crate::ring::attach::AttachError;
use crate::types::{Index, Stamp};
use crate::wire::client::{Outcome, StreamRequest};

aliases! {
    Options = client::ring::AttachOptions;
    Sizes = client::ring::RingSizes;
    Waited = client::ring::WaitResult;
    Waker = client::ring::ThreadWaker;
    WrongAnswer = client::ring::ReadError;
}

#[deprecated(note = "use `StreamEvent`")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Ended {
        request: RequestId,
        outcome: Outcome,
    },
    Confirmed {
        request: RequestId,
        index: Index,
    },
    Role(StreamRole),
    EpochClosed(Stamp),
    Watermark(Stamp),
    /// Never reported: a node now reports roles without `engine.streams`, too.
    Untold(Outcome),
    Detached,
}

/// An [`EngineStream`] that reports [`Event`] and [`Item`].
#[deprecated(note = "use `EngineStream`")]
#[derive(Debug)]
pub struct Stream(EngineStream);

impl Stream {
    pub fn new(ring: Attachment) -> Stream {
        Stream(EngineStream::new(ring))
    }

    pub fn poll(&mut self, mut each: impl FnMut(Event)) -> usize {
        self.0.poll(|event| {
            each(match event {
                StreamEvent::Completed { request, outcome } => Event::Ended { request, outcome },
                StreamEvent::ReadIndex { request, index } => Event::Confirmed { request, index },
                StreamEvent::Role(role) => Event::Role(role),
                StreamEvent::EpochClosed(last) => Event::EpochClosed(last),
                StreamEvent::Watermark(stamp) => Event::Watermark(stamp),
                StreamEvent::Detached => Event::Detached,
            });
        })
    }

    pub fn next_item(&mut self) -> Result<Option<Item<'_>>, ReadError> {
        Ok(self.0.next_item()?.map(Item::of))
    }

    pub fn reattach(&mut self) -> Result<(), AttachError> {
        self.0.reattach().map(drop)
    }
}

impl Deref for Stream {
    type Target = EngineStream;

    fn deref(&self) -> &EngineStream {
        &self.0
    }
}

impl DerefMut for Stream {
    fn deref_mut(&mut self) -> &mut EngineStream {
        &mut self.0
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Attachment {
    #[deprecated(note = "use `Attachment::stream_request`")]
    pub fn stream(&mut self, command: StreamRequest) -> Result<RequestId, RingError> {
        self.stream_request(command)
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Reservation<'_> {
    /// Returns the record in the ring. The slice relies on the node, which must not write to shared submit rings.
    #[deprecated(note = "use `Reservation::write`")]
    #[inline]
    pub fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the pointer begins `len_bytes` initialised bytes, which stay mapped and unpublished while the
        // reservation is borrowed. Only this producer writes them, and the lane reads only published records.
        unsafe { core::slice::from_raw_parts_mut(self.as_mut_ptr(), self.len_bytes) }
    }
}
