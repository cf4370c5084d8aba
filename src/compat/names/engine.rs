//! Former name of [`crate::watermark`].

pub use self::fold::{Fate, Fold, Position};
pub use self::mark::Mark;
use crate::log::record::{RecordError, RecordHeader};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};
use crate::watermark::epochs::Registry;
use crate::watermark::replay::ReplayQueue;
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, EpochState, REGISTRY_SHARD, StreamPosition, Visibility};

#[deprecated(note = "use `watermark::REGISTRY_SHARD`")]
pub const REGISTRAR: ShardId = REGISTRY_SHARD;

pub mod board {
    aliases! {
        Board = watermark::table::WatermarkTable;
    }
}

pub mod fold {
    pub use crate::watermark::epochs::Registry;
    aliases! {
        Fate = watermark::Visibility;
        Fold = watermark::EpochState;
        Position = watermark::StreamPosition;
    }
}

pub mod mark {
    aliases! {
        Mark = watermark::ControlRecord;
    }
}

pub mod replay {
    pub use crate::watermark::replay::{ENTRY_OVERHEAD_BYTES as ENTRY_BYTES, QueueFull as Full};
    aliases! {
        Counters = watermark::replay::ReplayCounters;
        Replay = watermark::replay::ReplayQueue;
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl ControlRecord {
    #[deprecated(note = "use `ControlRecord::decode`")]
    pub fn of(header: &RecordHeader) -> Result<Option<ControlRecord>, RecordError> {
        ControlRecord::decode(header)
    }

    #[deprecated(note = "use `ControlRecord::encode`")]
    pub fn fields(&self) -> (Stamp, u64, u64) {
        self.encode()
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl EpochState {
    #[deprecated(note = "use `EpochState::apply`")]
    pub fn take(&mut self, stream: ShardId, control: &ControlRecord) -> bool {
        self.apply(stream, control)
    }

    #[deprecated(note = "use `EpochState::visibility`")]
    pub fn fate(&self, stamp: Stamp) -> Visibility {
        self.visibility(stamp)
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl StreamPosition {
    #[deprecated(note = "use `StreamPosition::apply`")]
    pub fn take(&mut self, control: &ControlRecord) -> bool {
        self.apply(control)
    }

    #[deprecated(note = "use `StreamPosition::has_ended_epoch`")]
    pub fn has_closed(&self, epoch: Epoch) -> bool {
        self.has_ended_epoch(epoch)
    }

    #[deprecated(note = "use `StreamPosition::ended_through`")]
    pub fn closed_through(&self) -> Option<Epoch> {
        self.ended_through()
    }

    #[deprecated(note = "use `StreamPosition::stamp_in`")]
    pub fn stands_at(&self, open: Epoch) -> Stamp {
        self.stamp_in(open)
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Registry {
    #[deprecated(note = "use `Registry::last_live`")]
    pub fn last_of(&self, epoch: Epoch) -> Option<Timestamp> {
        self.last_live(epoch)
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl ReplayQueue {
    #[deprecated(note = "use `ReplayQueue::epochs`")]
    pub fn fold(&self) -> &EpochState {
        self.epochs()
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl WatermarkTable {
    #[deprecated(note = "use `WatermarkTable::epoch_ends`")]
    pub fn ends(&self, from: Epoch, open: Epoch) -> impl Iterator<Item = Stamp> + '_ {
        self.epoch_ends(from, open)
    }
}
