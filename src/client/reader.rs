//! Reader of the committed records of one shard.

use core::time::Duration;
use std::time::Instant;

use super::connection_end::CloseCause;
use super::lookout::Lookout;
use super::records::{CommittedItem, CommittedRecord, Cursor};
use super::{Client, ClientError, ClientOptions, Retention, SharedView};
use crate::client::after;
use crate::limits::ENTRY_BYTES_MAX;
use crate::log::record;
use crate::types::{Index, NodeId, ShardId};
use crate::wire::client::{BusyReason, Outcome};

const READ_BYTES: u32 = 1 << 20;
const _: () = assert!(READ_BYTES as usize >= ENTRY_BYTES_MAX, "an answer has room for every entry");

/// Silence of a node after which a reader asks whether the others have more records.
const IDLE_PERIOD: Duration = Duration::from_millis(500);

/// The same, if the reader knows that more records are committed.
const BEHIND_PERIOD: Duration = Duration::from_millis(100);

/// Reads the committed records of one shard, from an index to the end and beyond.
///
/// A node that was down or disconnected may lack committed records. Call [`Reader::confirm`] first to miss none:
///
/// ```no_run
/// # use core::time::Duration;
/// # use plimsoll::{ClientError, ClientOptions, Index, Reader, ShardId};
/// # fn backup(options: ClientOptions) -> Result<(), ClientError> {
/// let mut reader = Reader::open_any(options, ShardId(0), Index(1))?;
/// reader.confirm(Duration::from_secs(5))?;
/// while let Some(record) = reader.next_record(Duration::ZERO)? {
///     println!("{} bytes at {}", record.payload.len(), record.id);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Reader {
    pub(crate) client: Client,
    /// The nodes to read from, of which `current` is in use.
    pub(super) nodes: Vec<NodeId>,
    /// Whether `nodes` are all members, also those that the client learns of later.
    uses_all: bool,
    current: usize,
    /// Errors of the nodes that failed since the last successful read.
    errors: Vec<(NodeId, Option<CloseCause>, ClientError)>,
    /// Whether all nodes have had a second attempt since their last answer.
    has_redialled: bool,
    lookout: Lookout,
    shard: ShardId,
    commit: Index,
    /// Everything up to this index is certainly committed. A node that lacks some of it is behind.
    confirmed: Index,
    /// Number of times that the reader has passed over dropped entries.
    gaps: u64,
    /// Whether the next record is the oldest one that a node still has.
    seeks_oldest: bool,
    /// The entry at which a read has failed because its copies are damaged.
    damaged: Option<Index>,
    /// The length of the replies that the reader asks for.
    read_bytes: u32,
    cursor: Cursor,
}

impl Client {
    /// Opens a reader like [`Reader::open_any`]. It has connections of its own, and shares this client's knowledge of
    /// the members and leaders. So it finds the cluster even if all members were replaced while it was idle.
    pub fn reader(&self, shard: ShardId, from: Index) -> Result<Reader, ClientError> {
        Reader::of_any(self.handle()?, shard, from)
    }
}

impl Reader {
    /// Creates a reader of `node` alone. Fails if the node cannot be reached, or the node or the shard does not exist.
    pub fn open(options: ClientOptions, node: NodeId, shard: ShardId, from: Index) -> Result<Reader, ClientError> {
        let options = options.discover()?;
        if !options.members.iter().any(|(id, _)| *id == node) {
            return Err(ClientError::NoSuchMember(node));
        }
        let client = Client::join(SharedView::new(options)?, Some(node))?;
        Reader::new(client, vec![node], shard, from)
    }

    /// Creates a reader that may use any node. It switches to the next one when a node fails or sends damaged data.
    /// It leaves a node that lacks records of the others after about a second, for example a node that is removed or
    /// cut off. Fails if no node can be reached, or the shard does not exist.
    pub fn open_any(options: ClientOptions, shard: ShardId, from: Index) -> Result<Reader, ClientError> {
        Reader::of_any(Client::connect(options)?, shard, from)
    }

    /// Turns a handle into a reader that may use any node.
    pub(crate) fn of_any(client: Client, shard: ShardId, from: Index) -> Result<Reader, ClientError> {
        let mut nodes: Vec<NodeId> = client.options.members.iter().map(|(node, _)| *node).collect();
        // The node that has answered first comes first.
        nodes.sort_by_key(|node| !client.is_connected(*node, ShardId(0)));
        Ok(Reader { uses_all: true, ..Reader::new(client, nodes, shard, from)? })
    }

    fn new(client: Client, nodes: Vec<NodeId>, shard: ShardId, from: Index) -> Result<Reader, ClientError> {
        if shard.0 >= client.shards() {
            return Err(ClientError::NoSuchShard { shard, shards: client.shards() });
        }
        let (commit, confirmed, cursor) = (Index::ZERO, Index::ZERO, Cursor::at_record(shard, from.max(Index(1))));
        let (errors, lookout) = (Vec::new(), Lookout::default());
        Ok(Reader {
            client,
            nodes,
            uses_all: false,
            current: 0,
            errors,
            has_redialled: false,
            lookout,
            shard,
            commit,
            confirmed,
            gaps: 0,
            seeks_oldest: false,
            damaged: None,
            read_bytes: READ_BYTES,
            cursor,
        })
    }

    /// Requests the current commit index from the shard's leader, which confirms it with a majority.
    /// [`Reader::next_record`] then does not return `None` before it has returned all records up to that index. Fails
    /// if no leader answers within `timeout`. The reader stays usable without confirmation.
    pub fn confirm(&mut self, timeout: Duration) -> Result<Index, ClientError> {
        let (_, index) = self.client.read_index(self.shard, timeout)?;
        self.expect(index);
        Ok(index)
    }

    /// Returns the next record. `None` if the node's committed records were read and none arrived within `wait`.
    ///
    /// A reader that starts inside a record in parts begins with that record. It passes over dropped entries that were
    /// no records, such as releases.
    ///
    /// # Errors
    /// If the node fails, is silent for about two deadlines ([`ClientOptions::deadline`]), sends damaged data, or lacks
    /// confirmed records for a deadline. A reader of any node fails only if all nodes do, one after another. An error
    /// skips no record: the next call requests the same record again.
    pub fn next_record(&mut self, wait: Duration) -> Result<Option<CommittedRecord<'_>>, ClientError> {
        super::inherited::check_process(self.client.generation)?;
        let until = after(wait);
        loop {
            if self.cursor.is_empty() {
                match self.fill(until) {
                    Ok(true) => {}
                    Ok(false) => return Ok(None),
                    Err(ClientError::Compacted { first, .. }) if self.cursor.passes_gap_before(first) => continue,
                    Err(error) => {
                        self.cursor.seek(error.first_index().filter(|_| self.seeks_oldest).ok_or(error)?);
                        continue;
                    }
                }
            }
            match self.cursor.advance() {
                Ok(found) => {
                    self.errors.clear();
                    if let Some(found) = found.filter(|found| found.is_record()) {
                        self.seeks_oldest = false;
                        let CommittedItem::Record(record) = self.cursor.item(found) else {
                            unreachable!("the item is a record")
                        };
                        return Ok(Some(record));
                    }
                }
                Err(what) => {
                    self.cursor.discard();
                    let node = self.node();
                    self.switch_node(match self.index_after_loss() {
                        Some(_) => ClientError::Malformed { node, what },
                        None => ClientError::malformed(node, what),
                    })?;
                }
            }
        }
    }

    /// Continues at `from`, for example after [`ClientError::Compacted`].
    pub fn seek(&mut self, from: Index) {
        self.cursor.seek(from.max(Index(1)));
        self.seeks_oldest = false;
    }

    /// Returns the index for [`Reader::seek`] if the last read has failed at entries that a restore has lost.
    pub fn index_after_loss(&self) -> Option<Index> {
        self.cursor.index_after_loss()
    }

    /// Gives up the next record if the last read has failed because no reachable node has a whole copy of it. Returns
    /// whether it did.
    pub fn skip_damaged(&mut self) -> bool {
        let Some(damaged) = self.damaged.take().filter(|damaged| *damaged == self.position()) else { return false };
        self.cursor = Cursor::new(self.shard, damaged.next());
        true
    }

    /// Continues at the oldest record that any of its nodes still has.
    pub fn seek_oldest(&mut self) {
        self.seek(Index(1));
        self.seeks_oldest = true;
    }

    /// The node that it currently reads from.
    pub fn node(&self) -> NodeId {
        self.nodes[self.current]
    }

    /// The node's commit index, as of its last answer.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The index of the next entry.
    pub fn position(&self) -> Index {
        self.cursor.position()
    }

    /// Whether the cluster's shards are the streams of an engine. The records are then raw entries, which include dead
    /// transactions and bundles. A [`TransactionReader`](super::TransactionReader) returns the safe transactions.
    pub fn has_streams(&self) -> bool {
        self.client.has_streams()
    }

    /// Returns one reply of about `bytes_max` with entries of any shard, and the index of its first entry. That index
    /// is after `from` if the node has dropped entries that were no records. Waits and changes nodes like
    /// [`Reader::next_record`], for a shard that is known to be committed up to `confirmed`.
    pub(super) fn read_entries(
        &mut self,
        (shard, from): (ShardId, Index),
        bytes_max: u32,
        confirmed: Index,
        until: Instant,
    ) -> Result<Option<(Index, Vec<u8>)>, ClientError> {
        if core::mem::replace(&mut self.shard, shard) != shard {
            self.lookout.reset(&mut self.client);
            self.commit = Index::ZERO;
            self.confirmed = Index::ZERO;
        }
        self.expect(confirmed);
        self.read_bytes = bytes_max;
        self.cursor = Cursor::new(shard, from);
        while self.fill(until)? {
            let first = self.position();
            let entries = self.cursor.take_reply();
            match check_entries(&entries, shard, first) {
                Ok(()) => {
                    self.errors.clear();
                    return Ok(Some((first, entries)));
                }
                Err(what) => self.switch_node(ClientError::malformed(self.node(), what))?,
            }
        }
        Ok(None)
    }

    /// Returns the nodes to read from, beginning with the present node.
    pub(super) fn nodes_in_turn(&mut self) -> Vec<NodeId> {
        self.add_members();
        let (earlier, later) = self.nodes.split_at(self.current);
        [later, earlier].concat()
    }

    /// Reads from this node next, if it is one of the reader's nodes.
    pub(crate) fn turn_to(&mut self, node: NodeId) {
        self.current = self.nodes.iter().position(|known| *known == node).unwrap_or(self.current);
    }

    /// Makes the parts of stored states, and stand-ins, count as records: see [`CommittedRecord::is_state_part`].
    pub(crate) fn with_state_parts(mut self) -> Reader {
        self.cursor.has_state_parts = true;
        self.cursor.seek(self.position());
        self
    }

    /// Like [`Reader::confirm`], for an index that the caller knows to be committed.
    pub(crate) fn expect(&mut self, committed: Index) {
        self.confirmed = self.confirmed.max(committed);
    }

    /// Returns the last index that is known to be committed.
    pub(crate) fn known_commit(&self) -> Index {
        self.commit.max(self.confirmed)
    }

    /// Returns how often the reader has passed over dropped entries. They were no records, but may have been parts of a
    /// stored state.
    pub(crate) fn gaps(&self) -> u64 {
        self.gaps
    }

    /// Returns the last entry that was read. `None` within a record in parts.
    pub(crate) fn last_read(&self) -> Option<Index> {
        (!self.cursor.is_within_record()).then(|| self.position().previous())
    }

    /// Returns the entries that the present node keeps. Fails if the node lags, and so may have an old charter.
    pub(crate) fn retention(&mut self) -> Result<Retention, ClientError> {
        let until = Instant::now() + self.client.options.deadline / 4;
        let node = self.node();
        let status = self.client.status(node, self.shard, until.saturating_duration_since(Instant::now()))?;
        if status.commit < self.confirmed {
            return Err(self.behind_error());
        }
        self.client.retention(node, self.shard, until)
    }

    /// Waits until a node sends entries, or lets the reader skip some. Returns false if there are none at `until`. The
    /// wait for confirmed entries lasts a deadline at each node instead.
    fn fill(&mut self, until: Instant) -> Result<bool, ClientError> {
        let (from, deadline) = (self.position(), self.client.options.deadline);
        let mut asked_at = Instant::now();
        loop {
            let (now, is_behind) = (Instant::now(), from <= self.confirmed);
            let end = if is_behind { asked_at + deadline } else { until };
            let period = if is_behind { BEHIND_PERIOD } else { IDLE_PERIOD }.min(deadline / 4);
            let wait = end.saturating_duration_since(now);
            self.lookout.begin_silence(now);
            match self.fetch(if self.uses_all { wait.min(period) } else { wait }) {
                Err(error) => self.switch_node(error)?,
                Ok(_) if !self.cursor.is_empty() || self.position() > from => {
                    self.lookout.end_silence();
                    return Ok(true);
                }
                Ok(_) if self.follow_others(period) => {}
                Ok(false) if Instant::now() < end => continue,
                Ok(_) if is_behind => self.switch_node(self.behind_error())?,
                Ok(_) if from <= self.confirmed => {}
                Ok(_) => {
                    if self.client.is_connected(self.node(), self.shard) {
                        self.errors.clear();
                        self.has_redialled = false;
                    }
                    return Ok(false);
                }
            }
            asked_at = Instant::now();
        }
    }

    /// Requests the next records. Waits for them if `wait` is not zero. Returns whether the node has answered.
    fn fetch(&mut self, wait: Duration) -> Result<bool, ClientError> {
        let next = self.cursor.position();
        let wait = (!wait.is_zero()).then_some(wait);
        let Some(records) = self.client.read(self.node(), self.shard, next, self.read_bytes, wait)? else {
            return Ok(false);
        };
        self.has_redialled = false;
        self.commit = self.commit.max(records.commit);
        self.cursor.refill(&records.bytes, records.next.min(records.commit.next()));
        self.gaps += u64::from(self.position() > next);
        Ok(true)
    }

    /// Switches to a node that has reported the next entry as committed, if there is one. Returns whether it did.
    fn follow_others(&mut self, period: Duration) -> bool {
        self.add_members();
        let (own, next) = (self.node(), self.position());
        let others = self.nodes.iter().copied().filter(|node| *node != own);
        let mut ahead = self.lookout.poll(&mut self.client, self.shard, others, period);
        ahead.retain(|(node, commit)| *node != own && *commit >= next);
        if !ahead.is_empty() {
            // The reader must report an error, and no silence, if those nodes cannot send the entry.
            self.expect(next);
        }
        let best = ahead.into_iter().filter(|(node, _)| !self.has_failed(*node)).max_by_key(|(_, commit)| *commit);
        let Some(at) = best.and_then(|(best, _)| self.nodes.iter().position(|node| *node == best)) else {
            return false;
        };
        self.current = at;
        self.lookout.end_silence();
        true
    }

    /// Adds the members that the client has learnt of.
    fn add_members(&mut self) {
        if self.uses_all {
            let members = self.client.options.members.iter().map(|(node, _)| *node);
            let added: Vec<NodeId> = members.filter(|node| !self.nodes.contains(node)).collect();
            self.nodes.extend(added);
        }
    }

    fn has_failed(&self, node: NodeId) -> bool {
        self.errors.iter().any(|(failed, ..)| *failed == node)
    }

    /// Switches to the next node that has not failed. Fails once every node has.
    fn switch_node(&mut self, error: ClientError) -> Result<(), ClientError> {
        self.errors.push((self.node(), self.client.cause_of(&error, self.shard), error));
        self.add_members();
        self.lookout.end_silence();
        let count = self.nodes.len();
        let next = (1..count).map(|step| (self.current + step) % count).find(|at| !self.has_failed(self.nodes[*at]));
        self.current = next.unwrap_or((self.current + 1) % count);
        if next.is_some() {
            return Ok(());
        }
        let has_lost_connection = self.errors.iter().any(|(_, cause, _)| *cause == Some(CloseCause::Lost));
        let errors: Vec<ClientError> = self.errors.drain(..).map(|(.., error)| error).collect();
        // Running nodes also end connections, as after the withdrawal of a certificate that has been replaced.
        if has_lost_connection && !std::mem::replace(&mut self.has_redialled, true) {
            return Ok(());
        }
        let is_damaged = errors.iter().any(is_damage);
        self.damaged = is_damaged.then(|| self.position());
        match ClientError::combine(errors) {
            error @ (ClientError::AllFailed(_) | ClientError::Rejected { .. }) if is_damaged => {
                let each = if let ClientError::AllFailed(each) = error { each } else { error.to_string() };
                Err(ClientError::AllFailed(format!(
                    "entry {} of shard {} is damaged: {each}",
                    self.position(),
                    self.shard
                )))
            }
            error => Err(error),
        }
    }

    fn behind_error(&self) -> ClientError {
        let (node, shard, confirmed) = (self.node(), self.shard, self.confirmed);
        ClientError::Behind { node, shard, last: self.position().previous(), confirmed }
    }
}

/// Checks that the bytes are whole entries of the shard, in their order from `next` on.
fn check_entries(entries: &[u8], shard: ShardId, mut next: Index) -> Result<(), String> {
    for found in record::records(entries) {
        let header = found.map_err(|malformed| format!("record {next}: {malformed:?}"))?.header;
        if !header.is_entry() || header.shard != shard.0 || header.index != next.0 {
            return Err(format!("record {} of shard {} instead of {next} of {shard}", header.index, header.shard));
        }
        next = next.next();
    }
    Ok(())
}

/// Returns whether a node has answered that its copy of the next entry is damaged.
fn is_damage(error: &ClientError) -> bool {
    matches!(error, ClientError::Rejected { outcome, .. } if *outcome == Outcome::Busy(BusyReason::Damaged).into())
}
