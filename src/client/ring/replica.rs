//! A replica of an engine's tables.

use core::time::Duration;
use std::collections::BTreeMap;
use std::io;

use super::Attachment;
use super::handoff::{Listener, SharedWord};
use super::wait::{self, ThreadWaker, WaitResult, WakeSignal};
use crate::checkpoint::{Checkpoint, CheckpointAuthor, CheckpointStore, CheckpointWriter, Manifest, TablesMark};
use crate::client::RequestId;
use crate::client::tail::{ReadError, ShardReader, TailError, UnrepairedEntry};
use crate::log::bundle::Bundle;
use crate::ring::attach::AttachError;
use crate::ring::trace::ApplyTrace;
use crate::types::{Index, ShardId, Stamp, StoreId};
use crate::watermark::replay::ReplayQueue;
use crate::wire::attach::history_of;
use crate::wire::client::{Reply, Request, decode_founding};

/// Up to this number of readers, a reader keeps the memory of its longest reply.
const READERS_KEPT: usize = 64;

/// A replica of an engine's tables: reads all streams on one node and returns the records that may be replayed.
///
/// It reads each stream through an attachment to its shard and defers records as in [`crate::watermark::replay`]. All
/// replicas therefore replay the same records, whatever was lost in between. Deferred records are bounded. A stream
/// whose queue is full is not read further until the watermark has moved.
///
/// # Checkpoints
/// The node's log drops records only after the engine has saved a [checkpoint](crate::checkpoint) of its tables. After
/// a start, and after [`ReadError::Compacted`], [`Replica::resume`] continues from the newest checkpoint:
/// ```no_run
/// # use plimsoll::{ReadError, Replica, Stamp};
/// # struct Tables;
/// # impl Tables {
/// #     fn load(_: &std::path::Path) -> std::io::Result<Tables> { Ok(Tables) }
/// #     fn write(&self, _: &std::path::Path) -> std::io::Result<()> { Ok(()) }
/// #     fn apply(&mut self, _: Stamp, _: &[u8]) {}
/// # }
/// # fn run(mut replica: Replica, mut tables: Tables) -> Result<(), Box<dyn std::error::Error>> {
/// if let Some(checkpoint) = replica.resume()? {
///     tables = Tables::load(checkpoint.path())?;
/// }
/// loop {
///     replica.poll(|_, stamp, record| tables.apply(stamp, record))?;
///     # let is_time_for_a_checkpoint = true;
///     if is_time_for_a_checkpoint {
///         let writer = replica.checkpoint()?;
///         tables.write(writer.path())?;
///         writer.save()?;
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Replica {
    /// Reader `n` uses ring `n` modulo the number of rings.
    rings: Vec<Attachment>,
    readers: Vec<ShardReader>,
    /// For each reader, the last entry that the replay queue knows.
    read: Vec<Index>,
    /// The readers that do not wait for a reply.
    due: Vec<usize>,
    /// The readers that send no read until [`Replica::retry_suspended`]. They are not in `due`.
    suspended: Vec<usize>,
    /// The reader of each read without a reply, by its ring and its id.
    asked: BTreeMap<(usize, u64), usize>,
    /// For each ring, whether a poll has noticed that it has ended.
    are_ends_reported: Vec<bool>,
    replay: ReplayQueue,
    bytes_max: usize,
    signal: WakeSignal,
    /// The checkpoint from which this replica continued last.
    resumed: Option<Manifest>,
    /// Whether the log no longer holds what follows that checkpoint.
    is_resumed_too_old: bool,
    /// The watermark at the last successful poll. That of a checkpoint may cover records that it still defers.
    watermark: Stamp,
    /// The history of the cluster whose records were read. 0 until the node knows it.
    history: u64,
    /// The node's data directory, which stands for the history while that is 0.
    directory: Option<StoreId>,
    /// The request for the founding on the first ring.
    history_request: Option<RequestId>,
    /// Whether the lanes report each move of their watermark.
    follows_watermark: bool,
    /// The last watermark that a lane has reported.
    node_watermark: Stamp,
}

impl Replica {
    /// Creates a replica from attachments to every shard that may have a stream, the registry shard included. Each
    /// stream has room for `bytes_max` of deferred records. Every log is read from its beginning: see
    /// [`Replica::resume`].
    pub fn new(rings: impl IntoIterator<Item = Attachment>, bytes_max: usize) -> Replica {
        let rings: Vec<_> = rings.into_iter().collect();
        let shards: Vec<_> = rings.iter().map(|ring| ring.options.shard).collect();
        Replica::with_shards(rings, &shards, bytes_max)
    }

    /// Creates a replica of the first shards from an attachment to each lane.
    pub(crate) fn of_lanes(rings: Vec<Attachment>, shards: u32, bytes_max: usize, has_bundles: bool) -> Replica {
        let mut replica = Replica::with_shards(rings, &(0..shards).map(ShardId).collect::<Vec<_>>(), bytes_max);
        replica.readers[0].accepts_bundles = has_bundles;
        replica
    }

    fn with_shards(rings: Vec<Attachment>, shards: &[ShardId], bytes_max: usize) -> Replica {
        let readers = shards.iter().zip(rings.iter().cycle());
        let readers = readers.map(|(shard, ring)| ShardReader::new(*shard, Index(1), ring.read_bytes_max())).collect();
        let signal = WakeSignal::new(rings.first());
        let replay = ReplayQueue::new(bytes_max);
        let history = rings.first().map_or(0, |ring| ring.greeting().history);
        Replica {
            directory: rings.first().and_then(Attachment::directory_without_history),
            are_ends_reported: vec![false; rings.len()],
            rings,
            readers,
            read: vec![Index::ZERO; shards.len()],
            due: (0..shards.len()).collect(),
            suspended: Vec::new(),
            asked: BTreeMap::new(),
            replay,
            bytes_max,
            signal,
            resumed: None,
            is_resumed_too_old: false,
            watermark: Stamp::ZERO,
            history,
            history_request: None,
            follows_watermark: false,
            node_watermark: Stamp::ZERO,
        }
    }

    /// Starts a checkpoint. It covers what the replica has replayed, and contains the records that it still defers.
    /// Write the tables as they are now into [`CheckpointWriter::path`], then call [`CheckpointWriter::save`].
    ///
    /// The tables may also be written while the replica goes on. After [`Replica::resume`], some records that they
    /// already contain are then replayed again. That is harmless if, for each key, the write with the highest stamp
    /// wins.
    pub fn checkpoint(&self) -> io::Result<CheckpointWriter> {
        let writer = self.checkpoints()?.begin(self.rings[0].options.cluster, self.covered())?;
        writer.write_replica(&self.replay)?;
        Ok(writer)
    }

    /// Returns the mark for tables that hold what the replica has replayed.
    pub(crate) fn mark(&self, author: CheckpointAuthor) -> io::Result<TablesMark> {
        TablesMark::new(self.rings[0].options.cluster, self.covered(), author, &self.replay)
    }

    fn covered(&self) -> Vec<Index> {
        let mut covered = Vec::new();
        for reader in &self.readers {
            assert!(!reader.has_bundles(), "a checkpoint would cover bundles that were not applied");
            let shard = reader.shard().0 as usize;
            covered.resize(covered.len().max(shard + 1), Index::ZERO);
            covered[shard] = reader.resumes_at.previous();
        }
        covered
    }

    /// Continues after the node's newest checkpoint, and returns it. Load the tables from its files before the next
    /// [`Replica::poll`]. `None`: there is no checkpoint, or this replica knows that the newest one is too old. It is
    /// then unchanged. If the log has dropped records, the node is fetching a newer one: retry for as long as
    /// [`Replica::poll`] returns [`ReadError::Compacted`].
    ///
    /// # Errors
    /// If the checkpoint is damaged, cannot be read, or is another cluster's. The replica is then unchanged. The node
    /// replaces a damaged checkpoint by a peer's.
    pub fn resume(&mut self) -> io::Result<Option<Checkpoint>> {
        let store = self.checkpoints()?;
        let newest = store.newest().map_err(|error| store.report_damage(error))?;
        let is_too_old =
            |checkpoint: &Checkpoint| self.is_resumed_too_old && self.resumed.as_ref() == Some(checkpoint.manifest());
        let Some(checkpoint) = newest.filter(|newest| !is_too_old(newest)) else { return Ok(None) };
        checkpoint.check_cluster(self.rings[0].options.cluster)?;
        checkpoint.verify().map_err(|error| store.report_damage(error))?;
        self.continue_after(checkpoint.manifest(), checkpoint.read_replica(self.bytes_max)?);
        Ok(Some(checkpoint))
    }

    /// Continues after a checkpoint, with the state that it holds.
    pub(crate) fn continue_after(&mut self, manifest: &Manifest, replay: ReplayQueue) {
        self.replay = replay;
        for at in 0..self.readers.len() {
            self.restart_reader(at, manifest.covered_of(self.readers[at].shard()).next());
        }
        self.asked.clear();
        self.suspended.clear();
        self.due = (0..self.readers.len()).collect();
        (self.resumed, self.is_resumed_too_old) = (Some(manifest.clone()), false);
        self.watermark = Stamp::ZERO;
    }

    fn restart_reader(&mut self, at: usize, from: Index) {
        let bytes_max = self.rings[at % self.rings.len()].read_bytes_max();
        let accepts_bundles = self.readers[at].accepts_bundles;
        self.readers[at] = ShardReader::new(self.readers[at].shard(), from, bytes_max);
        self.readers[at].accepts_bundles = accepts_bundles;
        self.read[at] = from.previous();
    }

    /// Returns whether a replay without a checkpoint is possible, once the log of the first shard shows it: it has its
    /// first entry, or has dropped records. In the second case, polls return [`ReadError::Compacted`]. Otherwise waits
    /// for at most `timeout`. Call it before the first poll. It consumes no record. Damage shows neither case, and the
    /// next call asks again.
    pub(crate) fn has_first_entry(&mut self, timeout: Duration) -> Result<Option<bool>, UnrepairedEntry> {
        self.receive();
        let reader = &mut self.readers[0];
        match reader.poll(&mut ReplayQueue::new(self.bytes_max)) {
            Err(TailError::Damaged(entry)) => Err(entry),
            Err(TailError::Read(ReadError::Compacted { .. })) => Ok(Some(false)),
            Ok(()) if reader.tail.cursor.position() == Index(1) => {
                if !reader.tail.is_reading() && self.send_read(0) {
                    self.due.retain(|at| *at != 0);
                }
                wait::wait(&mut self.rings[..1], Some(&self.signal), timeout);
                Ok(None)
            }
            // The next poll reports any other error again.
            _ => {
                self.restart_reader(0, Index(1));
                Ok(Some(true))
            }
        }
    }

    /// Returns the trace in the present attachment to the lane of shard 0.
    pub(crate) fn trace(&self) -> ApplyTrace {
        ApplyTrace::of(&self.rings[0].end)
    }

    pub(crate) fn checkpoints(&self) -> io::Result<CheckpointStore> {
        self.rings.iter().try_for_each(|ring| ring.generation.check())?;
        let connection = self.rings.first().and_then(|ring| ring.connection.as_ref());
        let detached = || io::Error::new(io::ErrorKind::NotConnected, "not attached to the node; attach again");
        Ok(CheckpointStore::new(connection.ok_or_else(detached)?.checkpoints().to_owned()))
    }

    /// Reads committed records and passes those up to the watermark to `replay`. Returns their number. Each stream is
    /// in order. There is no order between streams: for each key, the write with the highest stamp wins.
    pub fn poll(&mut self, mut replay: impl FnMut(ShardId, Stamp, &[u8])) -> Result<usize, ReadError> {
        self.take(usize::MAX, |shard, stamp, payload| replay(shard, stamp, &payload))
    }

    /// Like [`Replica::poll`], for at most `max` records, which `replay` may keep.
    pub fn take(&mut self, max: usize, replay: impl FnMut(ShardId, Stamp, Box<[u8]>)) -> Result<usize, ReadError> {
        self.push_received()?;
        self.request_entries();
        Ok(self.replay.take(max, replay))
    }

    fn request_entries(&mut self) {
        self.send_reads();
        self.watermark = self.replay.epochs().replayable_watermark();
    }

    /// Requests the next records. Returns the replay queue, the last entry of each shard that the queue knows, and the
    /// bundles that the queue has passed. The caller drains the queue, and applies the bundles.
    pub(crate) fn read_on(&mut self) -> (&mut ReplayQueue, &[Index], impl Iterator<Item = Bundle<'_>>) {
        self.request_entries();
        (&mut self.replay, &self.read, self.readers[0].take_bundles())
    }

    /// Whether any attachment is known to have ended. Makes no system call.
    pub(crate) fn has_ended(&self) -> bool {
        self.rings.iter().any(Attachment::has_ended)
    }

    /// The history of the cluster whose records were read. 0 until the node knows it.
    pub(crate) fn history(&self) -> u64 {
        self.history
    }

    /// Passes the replies of all rings to their readers, and asks for the history until it is known.
    pub(crate) fn receive(&mut self) {
        for (at, ring) in self.rings.iter_mut().enumerate() {
            ring.poll(|reply| {
                if let Reply::Stream { status, .. } = reply {
                    self.node_watermark = self.node_watermark.max(status.watermark);
                }
                let (Reply::Records { request, .. } | Reply::Outcome { request, .. }) = reply else { return };
                if let Some(reader) = self.asked.remove(&(at, request)) {
                    self.readers[reader].tail.handle_reply(&reply);
                    self.due.push(reader);
                } else if self.history_request.take_if(|asked| (at, asked.0) == (0, request)).is_some()
                    && let Reply::Records { records, .. } = reply
                {
                    self.history = decode_founding(records).map_or(0, history_of);
                }
            });
            self.are_ends_reported[at] = ring.end_reason.is_some();
        }
        if self.history == 0 && self.history_request.is_none() && !self.rings.is_empty() {
            // If the ring is full or has ended, the next call retries.
            let ring = self.rings[0].for_shard(self.readers[0].shard());
            self.history_request = ring.send_request(|request, shard| Request::Founding { request, shard }).ok();
        }
    }

    /// Pushes the received entries into the replay queue.
    pub(crate) fn push_received(&mut self) -> Result<(), TailError> {
        self.receive();
        // The reader of bundles comes last, so that no other reader's error keeps its bundles from the caller.
        if let Some(first) = self.due.iter().position(|at| self.readers[*at].accepts_bundles) {
            let last = self.due.len() - 1;
            self.due.swap(first, last);
        }
        for &at in &self.due {
            let polled = self.readers[at].poll(&mut self.replay);
            self.read[at] = self.readers[at].resumes_at.previous();
            if let Err(error) = polled {
                self.is_resumed_too_old |= matches!(error, TailError::Read(ReadError::Compacted { .. }));
                return Err(error);
            }
        }
        Ok(())
    }

    /// Requests the next records for the readers that have processed all received ones.
    fn send_reads(&mut self) {
        let mut due = core::mem::take(&mut self.due);
        due.retain(|&at| !self.send_read(at));
        self.due = due;
    }

    /// Returns whether the reader now waits for a reply. If its ring is full, a later call retries.
    fn send_read(&mut self, at: usize) -> bool {
        let lane = at % self.rings.len();
        let keeps_memory = self.readers.len() <= READERS_KEPT;
        let (ring, reader) = (&mut self.rings[lane], &mut self.readers[at]);
        if !keeps_memory && !reader.has_bundles() {
            reader.tail.cursor.shrink();
        }
        if ring.end_reason.is_none() && reader.wants_entries() {
            let _ = ring.read_tail(&mut reader.tail);
        }
        let Some(RequestId(request)) = reader.tail.pending_read() else { return false };
        self.asked.insert((lane, request), at);
        true
    }

    /// Waits until a poll has something to read, the node has ended, or a [`Replica::waker`] wakes the thread, at most
    /// for `timeout`. An end of the node is reported once, by this or a poll; see [`Replica::is_attached`]. A poll
    /// after [`WaitResult::Ready`] may have nothing to replay yet.
    ///
    /// Spins as long as the first attachment would, then sleeps on all rings at once. Before Linux 5.16, or with more
    /// than 128 rings, it checks them every millisecond instead.
    pub fn wait(&mut self, timeout: Duration) -> WaitResult {
        self.send_reads();
        // `wait` reports a wake-up even if there is more to read.
        let timeout = if self.is_ready() { Duration::ZERO } else { timeout };
        let waited = wait::wait(&mut self.rings, Some(&self.signal), timeout);
        if waited == WaitResult::TimedOut && self.is_ready() { WaitResult::Ready } else { waited }
    }

    /// Whether a poll would make progress without new replies.
    fn is_ready(&self) -> bool {
        let has_more = |reader: &ShardReader| match &reader.deferred {
            Some((_, payload)) => self.replay.has_room(reader.shard(), payload.len()),
            None => reader.tail.has_items(),
        };
        let mut ends = self.rings.iter().zip(&self.are_ends_reported);
        self.due.iter().any(|at| has_more(&self.readers[*at]))
            || ends.any(|(ring, is_reported)| ring.end_reason.is_some() && !is_reported)
    }

    /// Returns a handle that wakes the thread in [`Replica::wait`].
    pub fn waker(&self) -> ThreadWaker {
        self.signal.waker()
    }

    /// Attaches again after the node has restarted, and continues at the same position.
    ///
    /// # Errors
    /// If the node does not answer, or does not know its cluster yet: call it again later. An [`AttachError::System`]
    /// of the kind `InvalidData` is final: the cluster was founded anew or restored, and has other records.
    pub fn reattach(&mut self) -> Result<(), AttachError> {
        let attached = self.reattach_rings();
        self.follows_watermark = false;
        // Even after an error, since the first ring may be new.
        self.signal.set_ring(self.rings.first());
        for (ring, is_reported) in self.rings.iter().zip(&mut self.are_ends_reported) {
            *is_reported &= ring.end_reason.is_some();
        }
        attached
    }

    fn reattach_rings(&mut self) -> Result<(), AttachError> {
        let has_read = self.resumed.is_some() || self.readers.iter().any(|reader| reader.tail.commit > Index::ZERO);
        for ring in &mut self.rings {
            if ring.reattach_if_ended()? {
                ring.require_source(self.history, self.directory.filter(|_| has_read))?;
                if self.history == 0 && !has_read {
                    self.history = ring.greeting().history;
                    self.directory = ring.directory_without_history();
                }
            }
        }
        Ok(())
    }

    /// Whether the node serves every attachment.
    pub fn is_attached(&mut self) -> bool {
        self.rings.iter_mut().all(Attachment::is_attached)
    }

    /// The replay queue: which records were replayed or are dead, and the positions of all streams.
    pub fn replay(&self) -> &ReplayQueue {
        &self.replay
    }

    /// The stamp up to which every registered stream is committed, according to the logs as read here. After
    /// [`Replica::poll`], all live records up to it are replayed, including those of all earlier epochs.
    /// [`Stamp::ZERO`] from [`Replica::resume`] until the next successful poll.
    pub fn watermark(&self) -> Stamp {
        self.watermark
    }
}

/// Calls for a takeover that has the entries of its streams. Reader `n` reads shard `n`.
impl Replica {
    /// Lets each move of the watermark end a wait, or not. Returns the node's watermark while it does.
    pub(crate) fn follow_watermark(&mut self, is_wanted: bool) -> Option<Stamp> {
        let subscribe = if is_wanted { Attachment::subscribe } else { Attachment::subscribe_quietly };
        let mut lanes = self.rings.iter_mut().zip(&self.readers);
        // If a ring is full, the next call retries.
        if is_wanted != self.follows_watermark
            && lanes.all(|(ring, reader)| subscribe(ring.for_shard(reader.shard())).is_ok())
        {
            self.follows_watermark = is_wanted;
        }
        (is_wanted && self.follows_watermark).then_some(self.node_watermark)
    }

    /// Lets the next reply in the first ring wake this listener. Returns false if there is something to poll already.
    pub(crate) fn listen(&mut self, listener: Listener<'_>) -> bool {
        self.send_reads();
        self.rings[0].listen(listener) && !self.is_ready()
    }

    pub(crate) fn shared_word(&self) -> SharedWord {
        self.rings[0].shared_word()
    }

    /// Reads on at `first` in a shard that is no stream.
    pub(crate) fn pass_dropped(&mut self, shard: ShardId, first: Index) {
        self.restart_reader(shard.0 as usize, first);
        self.is_resumed_too_old = false;
    }

    /// Returns a shard whose reader has failed at entries that a restore has lost, and the index after these entries.
    pub(crate) fn index_after_loss(&self) -> Option<(ShardId, Index)> {
        self.readers.iter().find_map(|reader| Some((reader.shard(), reader.tail.cursor.index_after_loss()?)))
    }

    /// Stops reading a shard after [`TailError::Damaged`]. The other shards are read on.
    pub(crate) fn suspend(&mut self, shard: ShardId) {
        let at = shard.0 as usize;
        self.due.retain(|due| *due != at);
        self.suspended.push(at);
    }

    /// Reads the suspended shards again. Returns whether there were any.
    pub(crate) fn retry_suspended(&mut self) -> bool {
        let has_any = !self.suspended.is_empty();
        self.due.append(&mut self.suspended);
        has_any
    }

    pub(crate) fn replay_mut(&mut self) -> &mut ReplayQueue {
        &mut self.replay
    }

    /// Returns the first entry of a shard that the replay queue does not know, and whether none of it was received.
    #[inline]
    pub(crate) fn next_entry(&self, shard: ShardId) -> (Index, bool) {
        self.readers[shard.0 as usize].next_entry()
    }

    /// Skips the next entry of a shard. Ignores the reply to a read that was sent before.
    #[inline]
    pub(crate) fn skip_entry(&mut self, shard: ShardId) {
        let at = shard.0 as usize;
        let reader = &mut self.readers[at];
        self.read[at] = reader.resumes_at;
        if let Some(RequestId(request)) = reader.skip_entry() {
            self.asked.remove(&(at % self.rings.len(), request));
            self.due.push(at);
        }
    }

    #[inline]
    pub(crate) fn set_paused(&mut self, shard: ShardId, is_paused: bool) {
        self.readers[shard.0 as usize].is_paused = is_paused;
    }
}
