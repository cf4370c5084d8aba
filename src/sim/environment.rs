//! State shared by the whole simulation: the time, the scheduled events, the environment of every node, and the oracle.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::rc::Rc;

use super::clock::ClockState;
use super::datagrams::ExpectedFrames;
use super::disk::DiskState;
use super::lifelines::SimLifelines;
use super::net::{NetEvent, SimNetwork, node_index};
use super::oracle::Oracle;
use super::plan::Plan;
use super::strikes::Strike;
use super::trace::{Trace, TraceEvent};
use crate::identity::FoundingState;
use crate::identity::PeerRecords;
use crate::io::{ClientId, LifelineEvent};
use crate::link::datagram::DatagramSession;
use crate::log::DoubtfulStarts;
use crate::log::record::RecordHeader;
use crate::types::random::{Random, mix};
use crate::types::{ClientKind, EntryId, Incarnation, NodeSet, ShardId, StoreId, StoreTags};

/// Shared by everything that a lane is given.
pub(super) type SharedEnvironment = Rc<RefCell<Environment>>;

#[derive(Debug)]
pub(super) enum SimEvent {
    /// A node's lane runs a turn. Ignored unless it is the node's latest wake-up.
    Wake {
        node: usize,
    },
    /// A frame or a change of a connection reaches a node.
    Net {
        to: usize,
        event: NetEvent,
    },
    /// A handshake for datagrams ends. Ignored if a node has restarted since. The generations are those of both ends.
    Keys {
        dialler: (usize, u32),
        acceptor: (usize, u32),
    },
    /// A disk operation finishes. Ignored if the node has restarted since.
    Disk {
        node: usize,
        generation: u32,
        op: u64,
    },
    ToNode {
        node: usize,
        generation: u32,
        event: NodeInput,
    },
    ToClient {
        client: usize,
        event: ClientInput,
    },
    /// A client's timer expires.
    Client {
        client: usize,
    },
    Fault,
    ChangeMembers,
    /// A bit flips on a disk, or a node scrubs its log.
    Rot,
    Strike(Strike),
    AttackLeader {
        node: usize,
    },
    Start {
        node: usize,
    },
    Recover {
        node: usize,
        what: TemporaryFault,
    },
    /// The engine on a node may save a checkpoint, or the node may fetch one.
    Checkpoint {
        node: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TemporaryFault {
    Paused,
    Slow,
    HungDisk,
    SlowDisk,
}

/// An event for a node's client transport.
#[derive(Debug)]
pub(super) enum NodeInput {
    Lifeline(ClientId, LifelineEvent),
    Opened(ClientId),
    Frame(ClientId, Vec<u8>),
    Closed(ClientId),
}

#[derive(Debug)]
pub(super) enum ClientInput {
    Frame(ClientId, Vec<u8>),
    Closed(ClientId),
}

pub(super) struct NodeState {
    /// The number of process starts. Events for earlier processes are ignored.
    pub(super) generation: u32,
    pub(super) up: bool,
    /// The data directory of each peer at its last connection, if the network carries frames.
    pub(super) connected_stores: StoreTags,
    /// The number of the data directory.
    pub(super) number: u32,
    /// The number when the present process started.
    pub(super) number_at_start: u32,
    pub(super) doubtful_starts: DoubtfulStarts,
    /// The node's records of its peers' data directories.
    pub(super) registry: Rc<RefCell<PeerRecords>>,
    /// The node's knowledge of its cluster's founding.
    pub(super) founding: Rc<RefCell<FoundingState>>,
    /// Whether the node has formatted an empty disk without joining.
    pub(super) is_formatted_again: bool,
    /// Whether a second command has founded a cluster on this node. The oracle ignores that cluster.
    pub(super) is_second_founder: bool,
    /// Whether the node has ever been the only voter of a shard.
    pub(super) was_only_voter: bool,
    /// An older copy of the data directory, with its number.
    pub(super) backup: Option<(DiskState, u32)>,
    /// The first number after such a copy was restored.
    pub(super) backup_number: Option<u32>,
    /// The number of times that the disk was replaced by an empty one.
    pub(super) replacements: u32,
    /// Whether the node runs on an old copy or with other members. No peer may accept it.
    pub(super) excluded: bool,
    /// Whether the log can never be opened again, because corruption hit data that it needs.
    pub(super) unrecoverable: bool,
    pub(super) clock: ClockState,
    pub(super) disk: DiskState,
    pub(super) inbox: Vec<NetEvent>,
    /// Keys of finished handshakes, for the link.
    pub(super) sessions: VecDeque<DatagramSession>,
    pub(super) client_inbox: Vec<NodeInput>,
    /// Open connections and their clients.
    pub(super) connections: Vec<(ClientId, usize)>,
    pub(super) paused: bool,
    /// How many times as long a turn takes.
    pub(super) slowness: u64,
    /// The time of the next turn.
    pub(super) wake_ns: u64,
    pub(super) busy_until_ns: u64,
}

/// Everything in the simulation except the lanes.
pub(super) struct Environment {
    pub(super) plan: Rc<Plan>,
    pub(super) now_ns: u64,
    pub(super) random: Random,
    queue: BinaryHeap<Reverse<(u64, u64, u32)>>,
    events: Vec<Option<SimEvent>>,
    free: Vec<u32>,
    sequence: u64,
    pub(super) nodes: Vec<NodeState>,
    pub(super) net: SimNetwork,
    pub(super) oracle: Oracle,
    /// Frames that the datagram links may still deliver.
    pub(super) deliveries: ExpectedFrames,
    /// The header of every entry that a node with an engine has begun to write. Logs may drop an entry unread.
    pub(super) written: BTreeMap<(ShardId, EntryId), RecordHeader>,
    pub(super) trace: Trace,
    /// The last arrival on each connection, per direction.
    pub(super) last_arrival_ns: Vec<u64>,
    pub(super) next_connection: u64,
    /// The clients that share memory with their node.
    pub(super) attached_clients: core::ops::Range<usize>,
    /// The client that may change the reserved shard.
    pub(super) gateway_client: Option<usize>,
    /// The clients that state their kind.
    pub(super) marked_clients: Vec<(usize, ClientKind)>,
    pub(super) lifelines: Vec<SimLifelines>,
    /// Whether the network has no more random faults. Cut links stay cut.
    pub(super) calm: bool,
    /// A leader that will be isolated, and the number of frames that it may still send.
    pub(super) pending_isolation: Option<(usize, u32)>,
    /// All voters that the operator has named for a shard.
    pub(super) requested_voters: Vec<(ShardId, NodeSet)>,
    /// The bytes that clients have submitted to the quiet shard.
    pub(super) quiet_bytes: u64,
    hash: u64,
}

impl Environment {
    pub(super) fn new(plan: Rc<Plan>, verbose: bool) -> Environment {
        let mut random = Random::new(plan.seed);
        let nodes = (0..plan.nodes).map(|node| NodeState::new(&plan, node, &mut random)).collect();
        Environment {
            now_ns: 0,
            net: SimNetwork::new(&plan, &mut random),
            oracle: Oracle::new(&plan),
            deliveries: ExpectedFrames::default(),
            written: BTreeMap::new(),
            trace: Trace::new(plan.nodes, verbose),
            queue: BinaryHeap::new(),
            events: Vec::new(),
            free: Vec::new(),
            sequence: 0,
            last_arrival_ns: Vec::new(),
            next_connection: 1,
            attached_clients: 0..0,
            gateway_client: None,
            marked_clients: Vec::new(),
            lifelines: Vec::new(),
            calm: false,
            pending_isolation: None,
            requested_voters: Vec::new(),
            quiet_bytes: 0,
            hash: mix(plan.seed),
            random,
            nodes,
            plan,
        }
    }

    pub(super) fn schedule(&mut self, at_ns: u64, event: SimEvent) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            (self.events.len() - 1) as u32
        });
        self.events[slot as usize] = Some(event);
        self.sequence += 1;
        self.queue.push(Reverse((at_ns.max(self.now_ns), self.sequence, slot)));
    }

    /// Loses all frames and datagrams that are on their way.
    pub(super) fn empty_network(&mut self) {
        self.queue.retain(|Reverse((_, _, slot))| {
            let event = &mut self.events[*slot as usize];
            let Some(SimEvent::Net { to, event: NetEvent::Frame { from, .. } | NetEvent::Datagram { from, .. } }) =
                *event
            else {
                return true;
            };
            *event = None;
            self.free.push(*slot);
            self.net.on_arrival(node_index(from), to);
            false
        });
    }

    pub(super) fn next_event_ns(&self) -> u64 {
        self.queue.peek().map_or(u64::MAX, |Reverse((at_ns, ..))| *at_ns)
    }

    /// Returns the next event up to `until_ns`, and moves the time to it, or to `until_ns` if there is none.
    pub(super) fn next_event(&mut self, until_ns: u64) -> Option<SimEvent> {
        match self.queue.peek() {
            Some(&Reverse((at_ns, _, slot))) if at_ns <= until_ns => {
                self.queue.pop();
                self.now_ns = at_ns;
                self.free.push(slot);
                Some(self.events[slot as usize].take().expect("a slot in the queue has its event"))
            }
            _ => {
                self.now_ns = until_ns;
                None
            }
        }
    }

    /// Schedules a turn of the node at `at_ns`, unless an earlier one is scheduled.
    pub(super) fn wake(&mut self, node: usize, at_ns: u64) {
        let at_ns = at_ns.max(self.now_ns).max(self.nodes[node].busy_until_ns);
        if self.nodes[node].up && at_ns < self.nodes[node].wake_ns {
            self.nodes[node].wake_ns = at_ns;
            self.schedule(at_ns, SimEvent::Wake { node });
        }
    }

    pub(super) fn record_hash(&mut self, what: u64) {
        self.hash = mix(self.hash ^ what).wrapping_add(self.now_ns);
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    pub(super) fn record_event(&mut self, node: usize, note: TraceEvent) {
        self.trace.add(self.now_ns, node, note);
    }
}

impl NodeState {
    fn new(plan: &Plan, node: usize, random: &mut Random) -> NodeState {
        let mut state = NodeState {
            generation: 0,
            up: false,
            connected_stores: StoreTags::default(),
            number: plan.age.incarnation,
            number_at_start: plan.age.incarnation,
            doubtful_starts: DoubtfulStarts::default(),
            registry: Rc::default(),
            founding: Rc::default(),
            is_formatted_again: false,
            is_second_founder: false,
            replacements: 0,
            was_only_voter: false,
            backup: None,
            backup_number: None,
            excluded: plan.misconfigured == Some(node),
            unrecoverable: false,
            clock: ClockState::new(plan.drift_ppm[node], plan.age.clock_ns + random.below(1 << 50)),
            disk: DiskState::new(plan),
            inbox: Vec::new(),
            sessions: VecDeque::new(),
            client_inbox: Vec::new(),
            connections: Vec::new(),
            paused: false,
            slowness: 1,
            wake_ns: u64::MAX,
            busy_until_ns: 0,
        };
        // No peer accepts this replica, so it counts among the minority that may be lost.
        state.disk.corrupted = state.excluded;
        state
    }

    /// The id of the data directory of this node, which is number `node`.
    pub(super) fn store(&self, node: usize) -> StoreId {
        match self.replacements {
            0 => StoreId(node as u64 + 2 + (u64::from(self.is_formatted_again) << 8)),
            count => StoreId::joining(count << 8 | node as u32),
        }
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        Incarnation { number: self.number_at_start, run: self.generation.into() }
    }
}
