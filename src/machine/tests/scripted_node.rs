//! Nodes with one shard, whose common log a script changes between any two requests of a copy.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use super::super::parts;
use super::super::saved::{SavedState, encode};
use super::super::sessions::Sessions;
use super::{CLUSTER, SHARD};
use crate::client::ClientOptions;
use crate::limits::FRAME_HEADER_BYTES;
use crate::log::record::{FLAG_MORE, RecordHeader, RecordKind, STATE_SESSION};
use crate::log::tests::encode_record;
use crate::machine::{KeyValueStore, Replicated, StateMachine as _};
use crate::support::PATIENCE;
use crate::types::{ClusterId, EntryId, FoundingId, Index, NodeId, StoreId, Term};
use crate::wire::client::{HealthReport, Outcome, Reply, Request, ShardStatus, decode_requests};
use crate::wire::founding::Origin;
use crate::wire::frame::{self, FrameBuilder, FrameKind};
use crate::wire::hello::{Extensions, Greeting, Welcome};

/// The committed entries of the shard.
#[derive(Default)]
pub(super) struct ScriptedLog {
    entries: Vec<Vec<u8>>,
    /// The state after all entries.
    store: KeyValueStore,
    last_command: Index,
    last_dropped: Index,
    last_dropped_command: Index,
    /// The commit index of a node that lags. It catches up when a read waits.
    pub(super) lags_at: Option<Index>,
    /// The node that has got the present request.
    pub(super) asked: u32,
}

impl ScriptedLog {
    pub(super) fn last(&self) -> Index {
        Index(self.entries.len() as u64)
    }

    fn append(&mut self, header: RecordHeader, payload: &[u8]) -> Index {
        let index = self.last().next();
        let header = RecordHeader { shard: SHARD.0, term: 1, index: index.0, kind: RecordKind::Data as u8, ..header };
        self.entries.push(encode_record(header, payload));
        index
    }

    /// Appends a command of another process.
    pub(super) fn append_command(&mut self, command: &[u8]) {
        self.append_in_session(0, 0, command);
    }

    fn append_in_session(&mut self, session: u64, serial: u64, command: &[u8]) -> Index {
        self.last_command = self.append(RecordHeader { session, serial, ..RecordHeader::default() }, command);
        self.store.apply(self.last_command, command);
        self.last_command
    }

    /// Replaces an entry by a stand-in.
    #[cfg(feature = "node")]
    pub(super) fn lose(&mut self, index: Index) {
        let header = RecordHeader::stand_in(SHARD, EntryId { term: Term(1), index }, index);
        self.entries[index.0 as usize - 1] = encode_record(header, &[]);
    }

    /// Drops all entries.
    pub(super) fn drop_entries(&mut self) {
        self.last_dropped = self.last();
        self.last_dropped_command = self.last_command;
    }

    /// Drops all entries, and appends a marker and a state. Returns the marker's index.
    pub(super) fn replace_by_state(&mut self) -> Index {
        self.drop_entries();
        self.append_state()
    }

    /// Appends a marker and a state. Returns the marker's index.
    pub(super) fn append_state(&mut self) -> Index {
        let name = KeyValueStore::kind_name();
        let header = RecordHeader { session: STATE_SESSION, flags: FLAG_MORE, ..RecordHeader::default() };
        let marker = self.append(header, &parts::marker(name));
        let state =
            SavedState { founding: None, applied: marker, sessions: Sessions::default(), machine: &self.store.save() };
        let state = encode(ClusterId(0), SHARD, &state);
        self.append(header, &parts::part(name, marker, &state, 0..state.len()));
        marker
    }

    /// Returns the frame that answers a request, or nothing.
    fn answer(&mut self, request: &Request<'_>) -> Vec<u8> {
        match *request {
            Request::Read { request, from, wait, .. } => self.answer_read(request, from, wait),
            Request::ReadIndex { request, .. } => frame_of(&Reply::ReadIndex { request, index: self.last() }, &[]),
            Request::Submit(submit) => {
                let index = self.append_in_session(submit.session, submit.serial, &submit.payload.to_vec());
                let outcome = Outcome::Committed { id: EntryId { term: Term(1), index }, timestamp: submit.timestamp };
                frame_of(&Reply::Outcome { request: submit.request, outcome }, &[])
            }
            Request::Status { request, .. } => {
                frame_of(&Reply::Status { request, status: ShardStatus::of_leader(1, self.last().0) }, &[])
            }
            Request::Health { request, .. } => {
                let reply = Reply::Records { request, next: Index::ZERO, commit: Index::ZERO, records: &[] };
                frame_of(&reply, &HealthReport::default().encode())
            }
            Request::Addresses { .. } | Request::Leadership { .. } => Vec::new(),
            other => unreachable!("no copy sends {other:?}"),
        }
    }

    /// Answers with at most one entry. Like a real node, it passes over dropped entries that were no records.
    fn answer_read(&mut self, request: u64, from: Index, wait: bool) -> Vec<u8> {
        if wait && self.lags_at.is_some_and(|commit| from > commit) {
            self.lags_at = None;
        }
        let first = self.last_dropped.next();
        let commit = self.lags_at.unwrap_or(self.last());
        if from <= self.last_dropped_command {
            return frame_of(&Reply::Outcome { request, outcome: Outcome::Compacted { first } }, &[]);
        }
        if from < first || from > commit {
            return frame_of(&Reply::Records { request, next: from.max(first), commit, records: &[] }, &[]);
        }
        let entry = &self.entries[from.0 as usize - 1];
        frame_of(&Reply::Records { request, next: from.next(), commit, records: &[] }, entry)
    }
}

type Script = dyn FnMut(&mut ScriptedLog, &Request<'_>) + Send;

/// The log, and the script that runs before each read, read index and submit.
type SharedScript = Arc<Mutex<(ScriptedLog, Box<Script>)>>;

#[derive(Clone)]
struct ScriptedNode {
    id: NodeId,
    leader: NodeId,
    /// The addresses of all nodes.
    list: String,
    shared: SharedScript,
}

/// Opens a new copy on a node with this log. The node reports no released index and no stored state.
pub(super) fn open_copy(
    log: ScriptedLog,
    script: impl FnMut(&mut ScriptedLog, &Request<'_>) + Send + 'static,
) -> Replicated<KeyValueStore> {
    open_copy_among(1, NodeId(1), log, script)
}

/// Like [`open_copy`], with this many nodes.
pub(super) fn open_copy_among(
    nodes: u32,
    leader: NodeId,
    log: ScriptedLog,
    script: impl FnMut(&mut ScriptedLog, &Request<'_>) + Send + 'static,
) -> Replicated<KeyValueStore> {
    let listeners = Vec::from_iter((1..=nodes).map(|id| (NodeId(id), TcpListener::bind("127.0.0.1:0").unwrap())));
    let addresses = Vec::from_iter(listeners.iter().map(|(id, listener)| (*id, listener.local_addr().unwrap())));
    let list = Vec::from_iter(addresses.iter().map(|(id, address)| format!("{id}={address}"))).join(",");
    let shared: SharedScript = Arc::new(Mutex::new((log, Box::new(script))));
    for (id, listener) in listeners {
        let node = ScriptedNode { id, leader, list: list.clone(), shared: Arc::clone(&shared) };
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let node = node.clone();
                std::thread::spawn(move || serve(stream.unwrap(), &node));
            }
        });
    }
    let members = addresses.into_iter().map(|(id, address)| (id, address.into())).collect();
    let options =
        ClientOptions { deadline: PATIENCE, connect_timeout: PATIENCE, ..ClientOptions::new(CLUSTER, members) };
    Replicated::open(options, SHARD, KeyValueStore::default(), None).unwrap()
}

/// Answers requests until the connection ends.
fn serve(mut stream: TcpStream, node: &ScriptedNode) -> std::io::Result<()> {
    let ScriptedNode { id, leader, list, shared } = node;
    let Greeting::Hello(hello) = Greeting::decode(&read_frame(&mut stream)?).unwrap() else { panic!("no hello") };
    let origin = Origin { founding: FoundingId::new(1), ..Origin::UNKNOWN };
    let extensions = Extensions { origin, ..Extensions::CLIENT };
    let welcome = Welcome { node: *id, store: StoreId(1), lane: hello.lane, lanes: 1, shards: 4, extensions };
    stream.write_all(&Greeting::Welcome(welcome).encode())?;
    stream.write_all(&frame_of(&Reply::Addresses { request: 0, list }, list.as_bytes()))?;
    loop {
        let frame = read_frame(&mut stream)?;
        for request in decode_requests(&frame).unwrap() {
            let (log, script) = &mut *shared.lock().unwrap();
            log.asked = id.0;
            if let Request::Submit(submit) = &request
                && id != leader
            {
                let outcome = Outcome::NotLeader { leader: Some(*leader) };
                stream.write_all(&frame_of(&Reply::Outcome { request: submit.request, outcome }, &[]))?;
                continue;
            }
            if matches!(request, Request::Read { .. } | Request::ReadIndex { .. } | Request::Submit(_)) {
                script(log, &request);
            }
            stream.write_all(&log.answer(&request))?;
        }
    }
}

fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut bytes)?;
    bytes.resize(frame::frame_len(bytes.first_chunk().unwrap()).unwrap(), 0);
    stream.read_exact(&mut bytes[FRAME_HEADER_BYTES..])?;
    Ok(bytes)
}

fn frame_of(reply: &Reply<'_>, body: &[u8]) -> Vec<u8> {
    let mut builder = FrameBuilder::new(FrameKind::Reply);
    builder.push(&reply.encode(body.len()), body.len());
    [builder.finish(), body].concat()
}
