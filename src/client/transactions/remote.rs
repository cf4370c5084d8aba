//! The logs of the streams, as the nodes serve them over TCP.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::search::has_begun;
use super::{StreamExtent, StreamLogs};
use crate::client::inherited::check_process;
use crate::client::{ClientError, Reader, Records, after};
use crate::log::record::{self, RecordKind};
use crate::types::{Epoch, FoundingId, Index, NodeId, ShardId, Stamp};
use crate::watermark::encoding::{Decoder, RecordBound};
use crate::watermark::epochs::Registry;
use crate::watermark::{REGISTRY_SHARD, StreamBase};
use crate::wire::client::Request;

/// Reads all streams through the connections of one reader.
#[derive(Debug)]
pub(super) struct RemoteLogs {
    reader: Reader,
    /// The end of the caller's wait for new entries.
    until: Instant,
    /// The entries of each shard that are known to be committed.
    committed: BTreeMap<ShardId, Index>,
    /// The timeout of the last confirmation, and the shards whose leaders have answered since it began.
    confirmation: Option<(Duration, BTreeSet<ShardId>)>,
    /// The nodes that have failed during the present call. A search does not wait for them again for each stream.
    failed: BTreeSet<NodeId>,
}

impl RemoteLogs {
    pub(super) fn new(reader: Reader) -> RemoteLogs {
        let until = Instant::now();
        RemoteLogs { reader, until, committed: BTreeMap::new(), confirmation: None, failed: BTreeSet::new() }
    }

    /// Begins a call that waits for new entries up to `until`.
    pub(super) fn begin_call(&mut self, until: Instant) -> Result<(), ClientError> {
        self.until = until;
        self.failed.clear();
        check_process(self.reader.client.generation)
    }

    /// Confirms the end of shard 0 now, and the end of each other shard when it is reached.
    pub(super) fn confirm(&mut self, timeout: Duration) -> Result<(), ClientError> {
        let (_, index) = self.reader.client.read_index(REGISTRY_SHARD, timeout)?;
        self.expect(REGISTRY_SHARD, index);
        self.confirmation = Some((timeout, BTreeSet::from([REGISTRY_SHARD])));
        Ok(())
    }

    /// Returns the cluster's founding, if some node states it within `timeout`.
    pub(super) fn founding(&mut self, timeout: Duration) -> Result<FoundingId, ClientError> {
        self.reader.client.await_founding(timeout)
    }

    /// The time for which a request waits.
    pub(super) fn deadline(&self) -> Duration {
        self.reader.client.options.deadline
    }

    /// Whether the cluster has reached an epoch. Asks the leader of shard 0 before it returns false.
    pub(super) fn has_epoch(&mut self, epoch: Epoch) -> Result<bool, ClientError> {
        match has_begun(self, epoch) {
            Ok(false) | Err(ClientError::Compacted { .. }) => {}
            known => return known,
        }
        let timeout = self.deadline();
        let (_, index) = self.reader.client.read_index(REGISTRY_SHARD, timeout)?;
        self.expect(REGISTRY_SHARD, index);
        has_begun(self, epoch)
    }

    /// Asks a shard's leader for the end of its log, if a confirmation still lacks it. Returns whether it did.
    fn confirm_shard(&mut self, shard: ShardId) -> Result<bool, ClientError> {
        let Some((timeout, confirmed)) = self.confirmation.as_mut().filter(|(_, done)| !done.contains(&shard)) else {
            return Ok(false);
        };
        let (_, index) = self.reader.client.read_index(shard, *timeout)?;
        confirmed.insert(shard);
        self.expect(shard, index);
        Ok(true)
    }

    fn expect(&mut self, shard: ShardId, index: Index) {
        let committed = self.committed.entry(shard).or_default();
        *committed = index.max(*committed);
    }

    fn ask(
        &mut self,
        node: NodeId,
        shard: ShardId,
        timeout: Duration,
        make: impl FnOnce(u64) -> Request<'static>,
    ) -> Result<Records, ClientError> {
        self.reader.client.request(node, shard, after(timeout), make)?.into_records(node)
    }

    fn extent_on(&mut self, node: NodeId, shard: ShardId, timeout: Duration) -> Result<StreamExtent, ClientError> {
        let Records { next, commit, bytes } =
            self.ask(node, shard, timeout, |request| Request::Base { request, shard })?;
        let base = if next <= Index(1) { Some(StreamBase::default()) } else { decode_base(&bytes, shard) };
        let malformed = || ClientError::malformed(node, format!("the base of shard {shard} is no stream's"));
        let base = base.ok_or_else(malformed)?;
        let mut extent = StreamExtent { first: next.max(Index(1)), commit, base, last_dropped: None };
        if extent.first > Index(1) {
            let answer = self.ask(node, shard, timeout, |request| Request::DroppedRecords { request, shard })?;
            let bound = RecordBound::decode(&mut Decoder(&answer.bytes));
            extent.last_dropped = bound.filter(|bound| bound.through.next() >= extent.first).map(|bound| bound.stamp);
        }
        Ok(extent)
    }

    /// Returns the nodes in the order in which they are asked.
    fn nodes(&mut self) -> Vec<NodeId> {
        let mut nodes = self.reader.nodes_in_turn();
        nodes.sort_by_key(|node| self.failed.contains(node));
        nodes
    }
}

/// Orders the logs of a shard by what they may have dropped.
fn loss_of(extent: &StreamExtent) -> (Index, Stamp) {
    (extent.first, extent.last_dropped.unwrap_or(Stamp::MAX))
}

fn decode_base(bytes: &[u8], shard: ShardId) -> Option<StreamBase> {
    let (record, _) = record::decode(bytes).ok()?;
    let is_base = record.header.kind() == Some(RecordKind::Base) && record.header.shard == shard.0;
    if is_base { StreamBase::decode(record.base_content().ok()?.state) } else { None }
}

impl StreamLogs for RemoteLogs {
    fn registry(&mut self) -> Result<(Registry, Index), ClientError> {
        let shard = REGISTRY_SHARD;
        let timeout = self.reader.client.options.deadline;
        let mut errors = Vec::new();
        for node in self.nodes() {
            let answer = self.ask(node, shard, timeout, |request| Request::Registry { request, shard });
            match answer.map(|records| (Registry::decode(&mut Decoder(&records.bytes)), records.next)) {
                Ok((Some(registry), next)) => return Ok((registry, Index(next.0.saturating_sub(1)))),
                Ok((None, _)) => errors.push(ClientError::malformed(node, "an invalid registry")),
                Err(error) => errors.push(error),
            }
            self.failed.insert(node);
        }
        Err(ClientError::combine(errors))
    }

    fn extent(&mut self, shard: ShardId) -> Result<StreamExtent, ClientError> {
        let options = &self.reader.client.options;
        let deadline = options.deadline;
        let patience = options.connect_timeout.min(deadline);
        let mut longest: Option<StreamExtent> = None;
        let mut errors = Vec::new();
        for node in self.nodes() {
            if longest.as_ref().is_some_and(|found| found.first == Index(1) || self.failed.contains(&node)) {
                break;
            }
            match self.extent_on(node, shard, if longest.is_some() { patience } else { deadline }) {
                Ok(extent) => {
                    self.expect(shard, extent.commit);
                    if longest.as_ref().is_none_or(|found| loss_of(&extent) < loss_of(found)) {
                        self.reader.turn_to(node);
                        longest = Some(extent);
                    }
                }
                Err(error) => {
                    self.failed.insert(node);
                    errors.push(error);
                }
            }
        }
        let extent = longest.ok_or_else(|| ClientError::combine(errors))?;
        // A node that has just started may not know that the entries in its base are committed.
        self.expect(shard, extent.base.scanned);
        Ok(StreamExtent { commit: self.committed[&shard], ..extent })
    }

    fn read(&mut self, shard: ShardId, from: Index, bytes_max: u32) -> Result<Option<(Index, Vec<u8>)>, ClientError> {
        loop {
            let committed = self.committed.get(&shard).copied().unwrap_or_default();
            let entries = self.reader.read_entries((shard, from), bytes_max, committed, self.until)?;
            if entries.is_some() || !self.confirm_shard(shard)? {
                return Ok(entries);
            }
        }
    }
}
