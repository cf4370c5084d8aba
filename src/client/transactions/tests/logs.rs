//! Logs in memory, written as leaders write them. The replicas' own state of the epochs says which records are safe.

use crate::client::ClientError;
use crate::client::transactions::{StreamExtent, StreamLogs};
use crate::log::bundle::{BUNDLE_SESSION, BundleHead, BundleShape, pack};
use crate::log::record::{self, FLAG_BUNDLE, FLAG_CONTINUES, FLAG_MORE, RecordHeader, RecordKind};
use crate::types::random::Random;
use crate::types::{Epoch, Index, NodeId, ShardId, Stamp, Timestamp};
use crate::watermark::epochs::{Registry, last_live};
use crate::watermark::{ControlRecord, EpochState, StreamBase, Visibility};

/// A transaction's stamp, stream and bytes.
pub(super) type Row = (Stamp, u32, Vec<u8>);

pub(super) fn at(epoch: u32, timestamp: u64) -> Stamp {
    Stamp::new(Epoch(epoch), Timestamp(timestamp))
}

#[derive(Default)]
struct ShardLog {
    entries: Vec<(RecordHeader, Vec<u8>)>,
    dropped: usize,
    base: StreamBase,
}

#[derive(Default)]
pub(super) struct MemoryLogs {
    shards: [ShardLog; 8],
    pub(super) epochs: EpochState,
    written: Vec<Row>,
    /// Whether the node has restarted, and so knows no stamp of the dropped entries.
    pub(super) has_restarted: bool,
    pub(super) read_bytes: usize,
}

pub(super) fn header(kind: RecordKind, stamp: Stamp, flags: u8) -> RecordHeader {
    RecordHeader { kind: kind as u8, flags, epoch: stamp.epoch.0, timestamp: stamp.timestamp.0, ..Default::default() }
}

impl MemoryLogs {
    /// Returns logs with this number of open streams.
    pub(super) fn with_streams(streams: u32) -> MemoryLogs {
        let mut logs = MemoryLogs::default();
        for stream in 0..streams {
            logs.control(0, ControlRecord::Register { stream: ShardId(stream) });
            logs.open(stream);
        }
        logs
    }

    /// Returns logs that have declared bundles with this number of streams.
    pub(super) fn with_bundles(streams: u64) -> MemoryLogs {
        let mut logs = MemoryLogs::default();
        let (_, session, _) = ControlRecord::Register { stream: ShardId(0) }.encode();
        let declaration = header(RecordKind::Control, Stamp::ZERO, FLAG_BUNDLE);
        logs.push(0, RecordHeader { session, serial: streams, ..declaration }, &[]);
        logs.open(0);
        logs
    }

    pub(super) fn push(&mut self, shard: u32, header: RecordHeader, payload: &[u8]) {
        let entries = &mut self.shards[shard as usize].entries;
        let header = RecordHeader {
            shard,
            term: 1,
            index: entries.len() as u64 + 1,
            len_bytes: payload.len() as u32,
            payload_crc: record::payload_crc(payload),
            ..header
        };
        let mut bytes = vec![0; record::span_bytes(payload.len())];
        record::encode(header, payload, &mut bytes);
        entries.push((header, bytes));
        if let Some(control) = ControlRecord::decode(&header).unwrap() {
            self.epochs.apply(ShardId(shard), &control);
        }
    }

    pub(super) fn control(&mut self, shard: u32, control: ControlRecord) {
        let (stamp, session, serial) = control.encode();
        self.push(shard, RecordHeader { session, serial, ..header(RecordKind::Control, stamp, 0) }, &[]);
    }

    fn open(&mut self, shard: u32) {
        self.control(shard, ControlRecord::Open { floor: self.epochs.registry().floor(ShardId(shard)).unwrap() });
    }

    fn push_parts(&mut self, shard: u32, header: RecordHeader, parts: &[&[u8]]) {
        for (at, part) in parts.iter().enumerate() {
            let flags = if at > 0 { FLAG_CONTINUES } else { 0 } | if at + 1 < parts.len() { FLAG_MORE } else { 0 };
            self.push(shard, RecordHeader { flags: header.flags | flags, ..header }, part);
        }
    }

    pub(super) fn data(&mut self, shard: u32, stamp: Stamp, parts: &[&[u8]]) {
        self.push_parts(shard, header(RecordKind::Data, stamp, 0), parts);
        self.written.push((stamp, shard, parts.concat()));
    }

    pub(super) fn bundle(&mut self, last: Stamp, transactions: &[(u32, &[u8])]) {
        let head = BundleHead { last, shape: BundleShape::Packed(transactions.len() as u32) };
        self.push_bundle(head, &[&pack(transactions)]);
        for ((stream, bytes), timestamp) in transactions.iter().zip(head.first().timestamp.0..) {
            self.written.push((at(last.epoch.0, timestamp), *stream, bytes.to_vec()));
        }
    }

    pub(super) fn lone_bundle(&mut self, last: Stamp, stream: u32, parts: &[&[u8]]) {
        self.push_bundle(BundleHead { last, shape: BundleShape::Alone(ShardId(stream)) }, parts);
        self.written.push((last, stream, parts.concat()));
    }

    pub(super) fn push_bundle(&mut self, head: BundleHead, parts: &[&[u8]]) {
        let header = header(RecordKind::Data, head.last, FLAG_BUNDLE);
        self.push_parts(0, RecordHeader { session: BUNDLE_SESSION, serial: head.serial(), ..header }, parts);
    }

    /// Ends the open epoch in every stream, and closes it. `is_complete` is asked for each open stream.
    pub(super) fn close_epoch(&mut self, mut is_complete: impl FnMut() -> bool) {
        let epoch = self.epochs.registry().open_epoch();
        for stream in self.epochs.registry().streams().collect::<Vec<_>>() {
            let position = self.epochs.position(stream);
            if !position.has_ended() {
                let complete = !position.is_open() || is_complete();
                self.control(stream.0, ControlRecord::EndOfEpoch { epoch, complete });
            }
        }
        let last = last_live(epoch, self.epochs.progress()).unwrap();
        self.control(0, ControlRecord::EpochClosed { epoch, last });
    }

    /// Appends some random entry. Streams register late, open late, share stamps, abandon records and end for good.
    pub(super) fn write_randomly(&mut self, random: &mut Random, clock: &mut u64) {
        let streams = self.epochs.registry().streams().count() as u32;
        let shard = random.below(streams.into()) as u32;
        let position = self.epochs.position(ShardId(shard)).clone();
        let epoch = self.epochs.registry().open_epoch().0;
        *clock += random.below(3);
        let stamp = at(epoch, *clock);
        let may_write = position.is_open() && stamp > position.last() && stamp.is_submittable();
        match random.below(100) {
            0..3 => {
                self.close_epoch(|| random.below(3) == 0);
                *clock = 0;
            }
            3 if streams < 5 => self.control(0, ControlRecord::Register { stream: ShardId(streams) }),
            4 if shard > 2 && may_write => self.control(shard, ControlRecord::EndOfStream),
            5..10 => self.push(shard, header(RecordKind::Noop, Stamp::ZERO, 0), &[]),
            10..15 => self.push(shard, header(RecordKind::Data, Stamp::ZERO, 0), b"no stamp"),
            15..30 if !position.is_open() && !position.has_ended() => self.open(shard),
            _ if !may_write => {}
            30..35 => self.push(shard, header(RecordKind::Data, stamp, FLAG_MORE), b"abandoned"),
            35..42 => self.control(shard, ControlRecord::Advance(at(epoch, *clock + 20))),
            42..50 => self.control(shard, ControlRecord::Advance(stamp)),
            50..60 => self.data(shard, stamp, &[b"in ", b"three parts at ", stamp.to_string().as_bytes()]),
            _ => self.data(shard, stamp, &[format!("{stamp} in {shard}").as_bytes()]),
        }
    }

    pub(super) fn len(&self, shard: u32) -> usize {
        self.shards[shard as usize].entries.len()
    }

    /// Drops a shard's entries up to `through`, with a base that has the state at the entry `scanned`.
    pub(super) fn drop_through(&mut self, shard: u32, through: usize, scanned: usize) {
        let base = self.state_at(shard, scanned);
        let log = &mut self.shards[shard as usize];
        if through > log.dropped {
            log.dropped = through;
            log.base = base;
        }
    }

    /// Returns the state that a node has after it has scanned this number of entries.
    fn state_at(&self, shard: u32, scanned: usize) -> StreamBase {
        let mut base = StreamBase { scanned: Index(scanned as u64), ..StreamBase::default() };
        let mut registry = Registry::default();
        for (header, _) in &self.shards[shard as usize].entries[..scanned] {
            if let Some(control) = ControlRecord::decode(header).unwrap() {
                registry.declare_bundles(header.declared_streams().unwrap_or(0));
                registry.apply(&control, &base.position);
                base.position.apply(&control);
                registry.forget_before(registry.open_epoch());
                base.position.discard_ends_before(registry.open_epoch());
            }
        }
        StreamBase { registry: (shard == 0).then_some(registry), ..base }
    }

    /// Whether each log is whole, or still has a record before `from`.
    pub(super) fn reaches_before(&self, from: Stamp) -> bool {
        let is_earlier = |(header, _): &(RecordHeader, _)| matches!(ControlRecord::decode(header), Ok(Some(ControlRecord::Data(stamp))) if stamp < from);
        self.shards.iter().all(|log| log.dropped == 0 || log.entries[log.dropped..].iter().any(is_earlier))
    }

    /// Returns the transactions from a stamp on that a replica applies, also those that the logs have dropped.
    pub(super) fn safe_from(&self, from: Stamp) -> Vec<Row> {
        let is_safe = |row: &&Row| row.0 >= from && self.epochs.visibility(row.0) == Visibility::Live;
        let mut safe: Vec<Row> = self.written.iter().filter(is_safe).cloned().collect();
        safe.sort();
        safe
    }

    pub(super) fn count_dead(&self) -> usize {
        self.written.iter().filter(|row| self.epochs.visibility(row.0) == Visibility::Dead).count()
    }
}

impl StreamLogs for MemoryLogs {
    fn registry(&mut self) -> Result<(Registry, Index), ClientError> {
        let StreamBase { registry, scanned, .. } = self.state_at(0, self.len(0));
        Ok((registry.unwrap_or_default(), scanned))
    }

    fn extent(&mut self, shard: ShardId) -> Result<StreamExtent, ClientError> {
        let ShardLog { entries, dropped, base } = &self.shards[shard.0 as usize];
        let stamps = entries[..base.scanned.0 as usize].iter().map(|(header, _)| match ControlRecord::decode(header) {
            Ok(Some(ControlRecord::Data(stamp))) => stamp,
            _ => Stamp::ZERO,
        });
        Ok(StreamExtent {
            first: Index(*dropped as u64 + 1),
            commit: Index(entries.len() as u64),
            base: base.clone(),
            last_dropped: stamps.max().filter(|_| !self.has_restarted),
        })
    }

    fn read(&mut self, shard: ShardId, from: Index, bytes_max: u32) -> Result<Option<(Index, Vec<u8>)>, ClientError> {
        let ShardLog { entries, dropped, .. } = &self.shards[shard.0 as usize];
        if from.0 <= *dropped as u64 {
            return Err(ClientError::Compacted { node: NodeId(1), first: Index(*dropped as u64 + 1) });
        }
        let mut reply = Vec::new();
        // Short replies end at many different places.
        for (_, bytes) in entries[from.0 as usize - 1..].iter().take(7) {
            if !reply.is_empty() && reply.len() + bytes.len() > bytes_max as usize {
                break;
            }
            reply.extend_from_slice(bytes);
        }
        self.read_bytes += reply.len();
        Ok((!reply.is_empty()).then_some((from, reply)))
    }
}
