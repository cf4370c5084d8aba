//! Control records: the meaning of entries for the engine's streams, and their encoding in record headers.
//!
//! ```text
//!                kind       flags  timestamp      epoch          session  serial
//! Data           1 data     -      the record's   the record's   -        -
//! Open           4 control  0      the floor's    the floor's    1        0
//! Advance        4          0      promised       promised       2        0
//! EndOfStream    4          0      0              0              3        0
//! EndOfEpoch     4          0      0              the epoch      4        0 cut, 1 complete
//! Register       4          0      0              0              5        the stream
//! EpochClosed    4          0      the last live  the epoch      6        0
//! ```
//! Records of kind 4 have no payload. The declaration of bundles is a `Register` with flag bit 4. It registers
//! stream 0, and its `serial` is the number of the engine's streams.

use crate::limits::{EPOCH_MAX, SHARDS_MAX};
use crate::log::record::{FLAG_MORE, RecordError, RecordHeader, RecordKind};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The meaning of one committed entry for the engine's streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum ControlRecord {
    /// A record of the engine, or its last part. The stream's position moves to this stamp.
    Data(Stamp),
    /// The stream opens: it accepts records beyond its floor.
    Open { floor: Stamp },
    /// Nothing at or before this stamp will follow in the stream.
    Advance(Stamp),
    /// Nothing will follow in the stream at all.
    EndOfStream,
    /// Nothing of this epoch will follow in the stream. It is `complete` if the engine has submitted all transactions
    /// that it had begun. If not, some may be lost.
    EndOfEpoch { epoch: Epoch, complete: bool },
    /// Registry shard only: registers a stream. The position of the registry stream becomes its floor.
    Register { stream: ShardId },
    /// Registry shard only: closes an epoch and opens the next one. `last` is its last live timestamp. Later ones are
    /// dead.
    EpochClosed { epoch: Epoch, last: Timestamp },
}

const OPEN: u64 = 1;
const ADVANCE: u64 = 2;
const END_OF_STREAM: u64 = 3;
const END_OF_EPOCH: u64 = 4;
const REGISTER: u64 = 5;
const EPOCH_CLOSED: u64 = 6;

impl ControlRecord {
    /// Decodes the meaning of an entry, or returns `None` if it has none for streams. Only the last part of a large
    /// record counts, because the record is incomplete before it.
    ///
    /// # Errors
    /// The entry is a control record with an invalid field.
    #[cfg_attr(not(internals), doc(hidden))]
    pub fn decode(header: &RecordHeader) -> Result<Option<ControlRecord>, RecordError> {
        let stamp = Stamp::new(Epoch(header.epoch), Timestamp(header.timestamp));
        match header.kind() {
            Some(RecordKind::Data) => {
                let counts = stamp.is_submittable() && header.flags & FLAG_MORE == 0;
                Ok(counts.then_some(ControlRecord::Data(stamp)))
            }
            Some(RecordKind::Control) => ControlRecord::decode_control(header, stamp).map(Some),
            _ => Ok(None),
        }
    }

    fn decode_control(header: &RecordHeader, stamp: Stamp) -> Result<ControlRecord, RecordError> {
        // A faulty leader can send any number here, and later code adds one to it.
        if stamp.epoch.0 > EPOCH_MAX {
            return Err(RecordError::Field("epoch"));
        }
        let invalid = RecordError::Field("epoch, timestamp, session or serial");
        if header.declared_streams().is_some() {
            let is_valid = (1..=u64::from(SHARDS_MAX)).contains(&header.serial)
                && (stamp, header.session) == (Stamp::ZERO, REGISTER);
            return if is_valid { Ok(ControlRecord::Register { stream: ShardId(0) }) } else { Err(invalid) };
        }
        let control = match header.session {
            OPEN => ControlRecord::Open { floor: stamp },
            ADVANCE if stamp.is_submittable() => ControlRecord::Advance(stamp),
            END_OF_STREAM => ControlRecord::EndOfStream,
            END_OF_EPOCH => ControlRecord::EndOfEpoch { epoch: stamp.epoch, complete: header.serial == 1 },
            REGISTER if header.serial < u64::from(SHARDS_MAX) => {
                ControlRecord::Register { stream: ShardId(header.serial as u32) }
            }
            EPOCH_CLOSED => ControlRecord::EpochClosed { epoch: stamp.epoch, last: stamp.timestamp },
            _ => return Err(invalid),
        };
        // Unused fields must be zero, so encoding the record again must give the same header.
        let (stamp_again, session, serial) = control.encode();
        if (stamp_again, session, serial) != (stamp, header.session, header.serial) {
            return Err(invalid);
        }
        Ok(control)
    }

    /// Returns the stamp, session and serial of the record's header.
    ///
    /// # Panics
    /// If this is [`ControlRecord::Data`], whose header comes from the engine.
    #[cfg_attr(not(internals), doc(hidden))]
    pub fn encode(&self) -> (Stamp, u64, u64) {
        match *self {
            ControlRecord::Data(_) => unreachable!("data records are appended as they were submitted"),
            ControlRecord::Open { floor } => (floor, OPEN, 0),
            ControlRecord::Advance(stamp) => (stamp, ADVANCE, 0),
            ControlRecord::EndOfStream => (Stamp::ZERO, END_OF_STREAM, 0),
            ControlRecord::EndOfEpoch { epoch, complete } => {
                (Stamp::epoch_start(epoch), END_OF_EPOCH, u64::from(complete))
            }
            ControlRecord::Register { stream } => (Stamp::ZERO, REGISTER, u64::from(stream.0)),
            ControlRecord::EpochClosed { epoch, last } => (Stamp::new(epoch, last), EPOCH_CLOSED, 0),
        }
    }
}
