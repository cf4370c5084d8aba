//! The replica of a simulated engine, and the content of the checkpoints.

use std::collections::BTreeMap;
use std::convert::Infallible;

use super::connection::{EngineConnection, request_number};
use crate::client::submit::RequestId;
use crate::client::tail::{ReadError, ShardReader, TailError};
use crate::engine::shortcut::StreamReaders;
use crate::limits::APPEND_BYTES_MAX;
use crate::log::bundle::Bundle;
use crate::sim::environment::Environment;
use crate::types::{Index, ShardId, Stamp};
use crate::watermark::replay::ReplayQueue;
use crate::wire::client::{Outcome, Reply, Request};

/// The content of a checkpoint.
#[derive(Clone, Debug)]
pub(super) struct SavedTables {
    /// The number of records in the tables.
    pub(super) applied: usize,
    replay: Vec<u8>,
}

/// The content of all checkpoints, by the entries that they cover.
#[derive(Debug, Default)]
pub(super) struct SavedCheckpoints(BTreeMap<Vec<Index>, SavedTables>);

/// Reads all shards of the own node.
#[derive(Debug)]
pub(super) struct SimReplica {
    pub(super) replay: ReplayQueue,
    /// The last entry of each shard that was pushed.
    pub(super) read: Vec<Index>,
    readers: Vec<ShardReader>,
    /// A shard that has dropped entries that the replica needs.
    pub(super) compacted: Option<ShardId>,
    /// The entries that the last loaded checkpoint covers.
    pub(super) resumed: Vec<Index>,
    /// Whether each read gets only one entry. A simulated applier takes no pause between the records that it has.
    pub(super) reads_little: bool,
    /// Whether the node is to report its watermark at once, and whether it was asked to.
    wants_watermark: bool,
    follows_watermark: bool,
    watermark: Stamp,
}

impl SavedTables {
    pub(super) fn new(applied: usize, replay: &ReplayQueue) -> SavedTables {
        let mut bytes = Vec::new();
        replay.encode(&mut bytes);
        SavedTables { applied, replay: bytes }
    }

    pub(super) fn replay(&self, bytes_max: usize) -> ReplayQueue {
        ReplayQueue::decode(&self.replay, bytes_max).expect("the state was encoded here")
    }
}

impl SavedCheckpoints {
    pub(super) fn insert(&mut self, covered: Vec<Index>, tables: SavedTables) {
        self.0.insert(covered, tables);
    }

    pub(super) fn get(&self, covered: &[Index]) -> &SavedTables {
        &self.0[covered]
    }

    /// Creates the checkpoint that covers `merged`, as a node does from its own checkpoint and a peer's.
    pub(super) fn merge(&mut self, merged: &[Index], own: &[Index], peers: &[Vec<Index>]) {
        if self.0.contains_key(merged) {
            return;
        }
        let fits = |peer: &&Vec<Index>| own.iter().zip(*peer).map(|(own, peer)| own.max(peer)).eq(merged);
        let peer = peers.iter().find(fits).expect("a peer's checkpoint was merged");
        let mut both = [own, peer].map(|covered| (covered, self.get(covered).replay(usize::MAX)));
        if both[1].1.is_behind(&both[0].1) {
            both.reverse();
        }
        let [(earlier, deferred), (later, mut replay)] = both;
        replay.merge(deferred, |shard| earlier[shard.0 as usize] > later[shard.0 as usize]);
        self.insert(merged.to_vec(), SavedTables::new(self.get(later).applied, &replay));
    }
}

impl SimReplica {
    /// Creates a replica that continues after a checkpoint.
    pub(super) fn resume(covered: &[Index], saved: &SavedTables, bytes_max: usize) -> SimReplica {
        let readers = (0..).map(ShardId).zip(covered).map(|(shard, last)| ShardReader::new(shard, last.next(), 0));
        SimReplica {
            replay: saved.replay(bytes_max),
            read: covered.to_vec(),
            readers: readers.collect(),
            compacted: None,
            resumed: covered.to_vec(),
            reads_little: false,
            wants_watermark: false,
            follows_watermark: false,
            watermark: Stamp::ZERO,
        }
    }

    /// Forgets the reads of a connection that has ended.
    pub(super) fn on_detached(&mut self) {
        for ShardReader { tail, .. } in &mut self.readers {
            if let Some(RequestId(request)) = tail.pending_read() {
                tail.handle_reply(&Reply::Outcome { request, outcome: Outcome::Unknown });
            }
        }
        self.follows_watermark = false;
    }

    /// Whether the log has dropped entries that the replica needs.
    pub(super) fn is_compacted(&self) -> bool {
        self.compacted.is_some()
    }

    /// Pushes the received entries into the replay queue. Fails if a bundle cannot be read.
    pub(super) fn push_received(&mut self, connection: &mut EngineConnection, has_bundles: bool) -> Result<(), String> {
        connection.poll(|shard, _, reply| {
            if let Reply::Stream { status, .. } = reply {
                self.watermark = self.watermark.max(status.watermark);
            }
            self.readers[shard.0 as usize].tail.handle_reply(&reply);
        });
        self.readers[0].accepts_bundles = has_bundles;
        // The reader of bundles comes last, and only if its bundles will be applied.
        for (reader, read) in self.readers.iter_mut().zip(&mut self.read).rev() {
            if self.compacted.is_some() && reader.accepts_bundles {
                break;
            }
            match reader.poll(&mut self.replay) {
                Err(TailError::Read(ReadError::Compacted { shard, .. })) => self.compacted = Some(shard),
                Err(TailError::Read(error)) if reader.accepts_bundles => return Err(error.to_string()),
                // A damaged entry is requested again.
                _ => {}
            }
            *read = reader.resumes_at.previous();
        }
        Ok(())
    }

    /// Returns the replay queue, the last entry of each shard that it knows, and the bundles that it has passed.
    pub(super) fn pushed(&mut self) -> (&mut ReplayQueue, &[Index], impl Iterator<Item = Bundle<'_>>) {
        (&mut self.replay, &self.read, self.readers[0].take_bundles())
    }

    /// Requests the next entries, and the reports of the watermark.
    pub(super) fn read_on(&mut self, env: &mut Environment, connection: &EngineConnection) {
        if core::mem::replace(&mut self.follows_watermark, self.wants_watermark) != self.wants_watermark {
            let (request, shard) = (0, ShardId(0));
            let quiet = Request::SubscribeQuietly { request, shard };
            connection.send(
                env,
                &if self.wants_watermark { Request::Subscribe { request, shard } } else { quiet },
                &[],
            );
        }
        for reader in self.readers.iter_mut().filter(|reader| reader.wants_entries()) {
            let Ok(()) = reader.tail.send_read::<Infallible>(|shard, from, _| {
                let request = request_number(shard, env.random.below(1 << 50));
                let bytes_max =
                    if self.reads_little { 100 } else { env.random.skewed(100, APPEND_BYTES_MAX as u64) as u32 };
                connection.send(env, &Request::Read { request, shard, from, bytes_max, wait: true }, &[]);
                Ok(RequestId(request))
            });
        }
    }
}

impl StreamReaders for SimReplica {
    fn replay(&mut self) -> &mut ReplayQueue {
        &mut self.replay
    }

    fn follow_watermark(&mut self, is_wanted: bool) -> Option<Stamp> {
        self.wants_watermark = is_wanted;
        is_wanted.then_some(self.watermark)
    }

    fn next_entry(&self, stream: ShardId) -> (Index, bool) {
        self.readers[stream.0 as usize].next_entry()
    }

    fn skip_entry(&mut self, stream: ShardId) {
        let at = stream.0 as usize;
        self.read[at] = self.read[at].next();
        self.readers[at].skip_entry();
    }

    fn set_paused(&mut self, stream: ShardId, is_paused: bool) {
        self.readers[stream.0 as usize].is_paused = is_paused;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use core::time::Duration;

    use super::super::connection::SimPort;
    use super::*;
    use crate::engine::applier::TakeoverState;
    use crate::engine::locks::lock;
    use crate::engine::port::{Burst, SubmittingThread};
    use crate::engine::shortcut::Shortcut;
    use crate::engine::streams::{StreamOptions, StreamSet};
    use crate::engine::submits::SubmitPath;
    use crate::types::{EntryId, Epoch, Term, Time};
    use crate::watermark::ControlRecord;

    #[test]
    fn leader_reads_its_stream_only_when_the_log_has_something_else() {
        const STREAM: ShardId = ShardId(0);
        let options =
            StreamOptions { streams: 1, buffer_bytes: 100, owned_bytes: 0, log_room_bytes: 100, parking_span: 1 };
        let state = TakeoverState::new(SubmitPath::Streams(StreamSet::new([SimPort::default()], options)));
        lock(&state.ledger).grant(Epoch(0), &state.streams);
        let mut replica = SimReplica::resume(&[Index(2)], &SavedTables::new(0, &ReplayQueue::new(0)), 1000);
        for control in [ControlRecord::Register { stream: STREAM }, ControlRecord::Open { floor: Stamp::ZERO }] {
            replica.replay.push(STREAM, &control, &[]).unwrap();
        }
        let mut shortcut = Shortcut::new(Duration::from_nanos(10));
        let mut feed = |now: u64, index: Option<u64>| {
            if let Some(index) = index {
                replica.watermark = state
                    .streams
                    .submit(SubmittingThread::AnyThread, STREAM, Epoch(0), &[&[index as u8]], Burst::MayEnd)
                    .unwrap();
                let id = EntryId { term: Term(1), index: Index(index) };
                let outcome = Outcome::Committed { id, timestamp: replica.watermark.timestamp };
                state.streams.for_each_port(|port| {
                    let (request, ..) = port.unsent.remove(0);
                    port.on_outcome(request, outcome);
                });
            }
            shortcut.feed(Time(now), &state, &mut replica);
            let mut replayed = Vec::new();
            replica.replay.drain(|_, _, record| replayed.extend_from_slice(record));
            (replayed, replica.read[0].0, replica.readers[0].is_paused)
        };
        assert_eq!(feed(0, Some(3)), (vec![3], 3, true));
        assert_eq!(feed(10, None), (vec![], 3, false), "the stream is quiet");
        assert_eq!(feed(11, Some(4)), (vec![4], 4, true));
        assert_eq!(feed(12, Some(6)), (vec![], 4, false), "entry 5 is of another client");
    }
}
