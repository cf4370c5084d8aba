//! Three lanes that are connected to each other, on one clock.

use super::*;
use crate::io::{Full, PeerEvent};
use crate::raft::{Input, Message, Role};
use crate::wire;
use crate::wire::client::ShardStatus;

pub(super) const HEARTBEAT: Duration = Duration::from_millis(30);
pub(super) const TIMEOUT: Duration = Duration::from_millis(150);

pub(super) struct TrioPlatform;

impl Platform for TrioPlatform {
    type Disk = MemDisk;
    type PeerTransport = TrioLink;
    type ClientTransport = MockClientTransport;
    type Clock = MockClock;
    type Parker = MockParker;
    type Observer = TrioObserver;
}

#[derive(Default)]
pub(super) struct TrioLink {
    connecting: Vec<NodeId>,
    pub(super) frames: MockLink,
}

impl PeerTransport for TrioLink {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        self.connecting.drain(..).for_each(|peer| sink(PeerEvent::Up(peer)));
        self.frames.poll(now, sink)
    }
    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        self.frames.send(to, parts)
    }
    fn next_wake(&self) -> Time {
        Time::NEVER
    }
}

pub(super) struct TrioObserver(pub(super) FixedHost);

impl Observer for TrioObserver {
    fn host(&self) -> &dyn LaneHost {
        &self.0
    }

    fn host_mut(&mut self) -> &mut dyn LaneHost {
        &mut self.0
    }

    fn malformed_frame(&mut self, peer: NodeId, what: &dyn core::fmt::Display) {
        panic!("node {peer} sent a malformed frame: {what}");
    }
}

/// A frame that has arrived. Nodes are counted from 0.
pub(super) struct Arrival {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) len_bytes: usize,
    /// Empty for a heartbeat of the lane.
    pub(super) messages: Vec<(ShardId, Message)>,
    pub(super) is_level_note: bool,
}

/// Node 0 leads all shards at first.
pub(super) struct Trio {
    pub(super) lanes: Vec<Lane<TrioPlatform>>,
    pub(super) shards: u32,
    pub(super) clients: MockClientTransport,
    clock: MockClock,
    /// The time between two turns of a lane.
    pub(super) step: Duration,
    /// Directed links that lose all frames.
    pub(super) cuts: Vec<(usize, usize)>,
    /// A shard whose appends with entries are lost.
    pub(super) drops_entries_of: Option<ShardId>,
    pub(super) arrivals: Vec<Arrival>,
    /// Bytes that node 0 has read from its disk.
    pub(super) read_bytes: usize,
    /// The most reads that node 0 has had in flight.
    pub(super) most_reads: usize,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

impl Trio {
    /// Opens three lanes on empty disks. `prepare` may change the host of a node, and returns the mark of its last
    /// stop.
    pub(super) fn open(shards: u32, prepare: impl Fn(usize, &mut FixedHost) -> log::ClosingMark) -> Trio {
        Trio::with_segments(shards, SEGMENT_BYTES, prepare)
    }

    pub(super) fn with_segments(
        shards: u32,
        segment_bytes: u64,
        prepare: impl Fn(usize, &mut FixedHost) -> log::ClosingMark,
    ) -> Trio {
        Trio::with_memory(shards, (segment_bytes, log::POOL_CHUNKS_MIN), prepare)
    }

    /// Returns lanes with as many buffers as a node has by default.
    pub(super) fn roomy(shards: u32) -> Trio {
        Trio::with_memory(shards, (SEGMENT_BYTES, 16), |_, _| log::ClosingMark::default()).led_by_first()
    }

    fn with_memory(
        shards: u32,
        (segment_bytes, chunks): (u64, usize),
        prepare: impl Fn(usize, &mut FixedHost) -> log::ClosingMark,
    ) -> Trio {
        let clients = MockClientTransport::default();
        let clock = MockClock::default();
        clients.0.borrow_mut().inbox.push_back(MockEvent::Opened(ALICE));
        let transports = [clients.clone(), MockClientTransport::default(), MockClientTransport::default()];
        let open_empty =
            |(node, it)| open((node, MemDisk::new(512, segment_bytes), chunks), shards, &prepare, it, &clock);
        let lanes = (0..3).zip(transports).map(open_empty).collect();
        let step = Duration::from_millis(1);
        Trio {
            lanes,
            shards,
            clients,
            clock,
            step,
            cuts: Vec::new(),
            drops_entries_of: None,
            arrivals: Vec::new(),
            read_bytes: 0,
            most_reads: 0,
        }
    }

    pub(super) fn new(shards: u32) -> Trio {
        Trio::open(shards, |_, _| log::ClosingMark::default()).led_by_first()
    }

    /// Returns lanes with one shard that stay at the last level, because one node has a hold.
    pub(super) fn held_by(holder: usize) -> Trio {
        let trio = Trio::open(1, |node, host| {
            host.founding.saved.level.is_held = node == holder;
            log::ClosingMark::default()
        });
        trio.led_by_first()
    }

    pub(super) fn led_by_first(mut self) -> Trio {
        let Lane { shards: own, context: cx, .. } = &mut self.lanes[0];
        for shard in own {
            shard.step(cx, Input::Peer { from: id(1), message: Message::TimeoutNow { term: Term(0) } }, &[]);
        }
        self.run_until(TIMEOUT, |trio| trio.statuses(2).all(|status| status.commit == Index(1)));
        assert!(self.leads_all(0));
        self
    }

    /// Makes the shards streams of an engine.
    pub(super) fn serve_engines(&mut self) {
        for lane in &mut self.lanes {
            lane.serve_engine(alloc::sync::Arc::new(crate::watermark::table::WatermarkTable::new(self.shards)));
            lane.link_mut().connecting = lane.context.options.peers.clone();
        }
        self.turn();
    }

    /// Starts a node again after a crash, from this disk. It keeps a journal if the disk has one.
    #[cfg(feature = "node")]
    pub(super) fn restart(&mut self, node: usize, disk: MemDisk) {
        let prepare = |_, _: &mut FixedHost| log::ClosingMark::default();
        let clients = if node == 0 { self.clients.clone() } else { MockClientTransport::default() };
        clients.0.borrow_mut().inbox.push_back(MockEvent::Opened(ALICE));
        self.lanes[node] = open((node, disk, log::POOL_CHUNKS_MIN), self.shards, prepare, clients, &self.clock);
        for peer in (0..3).filter(|peer| *peer != node) {
            self.lanes[peer].link_mut().connecting.push(id(node));
        }
    }

    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Runs one turn of each lane.
    pub(super) fn turn(&mut self) {
        self.clock.0.set(self.now().plus(self.step).0);
        for from in 0..3 {
            self.lanes[from].turn().unwrap();
            for (to, bytes) in core::mem::take(&mut self.lanes[from].link_mut().frames.outbox) {
                let to = to.0 as usize - 1;
                if !self.cuts.contains(&(from, to))
                    && let Some(bytes) = self.filter(bytes)
                {
                    let decoded = wire::peer::decode(&bytes).into_iter().flatten();
                    let messages = decoded.map(|(shard, message, _)| (shard, message)).collect();
                    let is_level_note = wire::level::LevelNote::decode(&bytes).is_ok();
                    self.arrivals.push(Arrival { from, to, len_bytes: bytes.len(), messages, is_level_note });
                    self.lanes[to].link_mut().frames.inbox.push_back((id(from), bytes));
                }
            }
        }
        let disk = self.lanes[0].context.log.disk();
        self.most_reads = self.most_reads.max(disk.reads.len());
        self.read_bytes += disk.reads.iter().map(|read| read.len_bytes).sum::<usize>();
    }

    /// Returns the frame without the appends that are lost, or `None` if nothing remains.
    fn filter(&self, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let (Some(lost), Ok(messages)) = (self.drops_entries_of, wire::peer::decode(&bytes)) else {
            return Some(bytes);
        };
        let mut head = FrameBuilder::new(FrameKind::Peer);
        let mut body = Vec::new();
        for (shard, message, records) in messages.filter(|(shard, _, records)| *shard != lost || records.is_empty()) {
            head.push(&wire::peer::encode(shard, &message, records.len()), records.len());
            body.extend_from_slice(records);
        }
        (!head.is_empty()).then(|| [head.finish(), &body].concat())
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let until = self.now().plus(time);
        self.run_until(time + self.step, |trio| trio.now() >= until);
    }

    /// Runs turns until `is_done`, which must be within `bound`. Returns the simulated time that has passed.
    #[track_caller]
    pub(super) fn run_until(&mut self, bound: Duration, mut is_done: impl FnMut(&mut Trio) -> bool) -> Duration {
        let began = self.now();
        while !is_done(self) {
            assert!(self.now().since(began) < bound, "not done after {bound:?}");
            self.turn();
        }
        self.now().since(began)
    }

    /// Cuts all links of one node, and repairs the others.
    pub(super) fn isolate(&mut self, node: usize) {
        self.cuts = (0..3).flat_map(|other| [(node, other), (other, node)]).collect();
    }

    /// Sends a request to node 0.
    pub(super) fn request(&self, request: &Request<'_>, payload: &[u8]) {
        self.clients.0.borrow_mut().inbox.push_back(MockEvent::Request(ALICE, request.encode(), payload.to_vec()));
    }

    pub(super) fn submit(&self, shard: u32, payload: &[u8]) {
        self.request(&Request::Submit(SubmitRequest { shard: ShardId(shard), ..submit(1, payload) }), payload);
    }

    /// Returns the frames of replies of node 0 since the last call.
    pub(super) fn take_replies(&self) -> Vec<Vec<u8>> {
        self.clients.0.borrow_mut().outbox.drain(..).map(|(_, frame)| frame).collect()
    }

    pub(super) fn statuses(&self, node: usize) -> impl Iterator<Item = ShardStatus> + '_ {
        (0..self.shards).map(move |shard| self.lanes[node].status(ShardId(shard)).unwrap())
    }

    pub(super) fn leads_all(&self, node: usize) -> bool {
        self.statuses(node).all(|status| status.role == Role::Leader)
    }

    /// Returns how many entries of node 0 are not known to be committed on this node.
    pub(super) fn lag(&self, node: usize) -> u64 {
        self.statuses(0).zip(self.statuses(node)).map(|(leader, own)| leader.last.index.0 - own.commit.0).sum()
    }
}

fn open(
    (node, disk, chunks): (usize, MemDisk, usize),
    shards: u32,
    prepare: impl Fn(usize, &mut FixedHost) -> log::ClosingMark,
    clients: MockClientTransport,
    clock: &MockClock,
) -> Lane<TrioPlatform> {
    let mut host = FixedHost::default();
    let closed = prepare(node, &mut host);
    let peers: Vec<NodeId> = (0..3).filter(|other| *other != node).map(id).collect();
    let log_options = log::LogOptions { node: id(node), ..log_options(shards, 64) };
    let journal = disk.journal.clone();
    let mut log = Log::open_as(disk, BufferPool::new(chunks), log_options, true, closed).unwrap();
    if !journal.is_empty() {
        log.0.open_journal([&journal; 2], &mut log.1).unwrap();
    }
    let options = LaneOptions {
        node: id(node),
        members: Members::of_voters((0..3).map(id)),
        peers: peers.clone(),
        balance_leaders: false,
        election_timeout: TIMEOUT,
        heartbeat: HEARTBEAT,
        ..Bench::with_voters(3, 16).lane.context.options.clone()
    };
    let link = TrioLink { connecting: peers, frames: MockLink::default() };
    Lane::new(options, log, link, clients, clock.clone(), MockParker, TrioObserver(host))
}
