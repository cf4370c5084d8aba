//! The last events of each node, formatted only if somebody reads them.

use std::collections::VecDeque;

use super::plan::Fault;
use crate::lane::EngineEvent;
use crate::raft::{Message, RoleChange};
use crate::types::{Index, NodeId, ShardId, WriteSequence};

const EVENTS_PER_NODE: usize = 48;

#[derive(Clone, Copy, Debug)]
pub(super) enum TraceEvent {
    Sent { to: NodeId, shard: ShardId, message: Message },
    Heartbeat { to: NodeId, is_answer: bool, shards: u64 },
    Lost { to: NodeId },
    RoleChanged { shard: ShardId, change: RoleChange },
    Committed { shard: ShardId, index: Index },
    Written { sequence: WriteSequence },
    Started { generation: u32 },
    Stopped { why: &'static str },
    FaultInjected { fault: Fault },
    Flipped { segment: u64, offset: usize },
    SectorsLost { segment: u64, offset: usize, len_bytes: usize, with: &'static str },
    Phase { name: &'static str },
    Engine { event: EngineEvent },
    Mishap { name: &'static str },
}

pub(super) struct Trace {
    nodes: Vec<VecDeque<(u64, TraceEvent)>>,
    verbose: bool,
}

impl Trace {
    pub(super) fn new(nodes: usize, verbose: bool) -> Trace {
        Trace { nodes: vec![VecDeque::with_capacity(EVENTS_PER_NODE); nodes], verbose }
    }

    pub(super) fn is_verbose(&self) -> bool {
        self.verbose
    }

    pub(super) fn add(&mut self, now_ns: u64, node: usize, note: TraceEvent) {
        if self.verbose {
            println!("{}", format_line(now_ns, node, &note));
        }
        let notes = &mut self.nodes[node];
        if notes.len() == EVENTS_PER_NODE {
            notes.pop_front();
        }
        notes.push_back((now_ns, note));
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let notes = self.nodes.iter().enumerate();
        notes.flat_map(|(node, notes)| notes.iter().map(move |(at, note)| format_line(*at, node, note))).collect()
    }
}

fn format_line(now_ns: u64, node: usize, note: &TraceEvent) -> String {
    let what = match note {
        TraceEvent::Sent { to, shard, message } => format!("shard {shard} to {to}: {message:?}"),
        TraceEvent::Heartbeat { to, is_answer: false, shards } => format!("to {to}: the shards {shards:b} rest"),
        TraceEvent::Heartbeat { to, is_answer: true, shards } => format!("to {to}: the shards {shards:b} do not rest"),
        TraceEvent::Lost { to } => format!("the frame to {to} is lost"),
        TraceEvent::RoleChanged { shard, change } => {
            format!("shard {shard} is {:?} in term {}, leader {:?}", change.role, change.term, change.leader)
        }
        TraceEvent::Committed { shard, index } => format!("shard {shard} has committed {index}"),
        TraceEvent::Written { sequence } => format!("write {sequence} is durable"),
        TraceEvent::Started { generation } => format!("started, generation {generation}"),
        TraceEvent::Stopped { why } => format!("stopped: {why}"),
        TraceEvent::FaultInjected { fault } => format!("fault injected: {fault:?}"),
        TraceEvent::SectorsLost { segment, offset, len_bytes, with } => {
            format!("{len_bytes} bytes of segment {segment} from byte {offset} on are replaced by {with}")
        }
        TraceEvent::Flipped { segment, offset } => format!("a bit flips in segment {segment} at byte {offset}"),
        TraceEvent::Engine { event } => event.to_string(),
        TraceEvent::Mishap { name } => format!("the engine {name}"),
        TraceEvent::Phase { name } => format!("phase: {name}"),
    };
    format!("{:>14.6} s  node {}  {what}", now_ns as f64 / 1e9, node + 1)
}
