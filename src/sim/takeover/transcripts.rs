//! Golden transcripts of the takeover, one per rule: `tests/transcripts/takeover/*.txt`. One takeover runs beside a
//! scripted node, which commits and rejects only on command. After each command all threads of the takeover run.
//!
//! ```text
//! streams N / bundles N   starts a takeover with N streams. A bundle has 128 bytes, and a stream 4 transactions.
//! elect / depose          lets the node lead all shards in a new term / lets node 2 do that, and cut the epoch
//! lead                    does elect, and commits until the engine leads; prints only the result
//! commit [N]              commits the N oldest requests, or all that wait now
//! reject / lose           answers all waiting entries with a full log / with an unknown outcome
//! submit STREAM TEXT..    submits each text
//! preempt STREAM TEXT     begins a submit whose thread stops after it has got its stamp
//! resume                  lets the thread that has stopped first go on
//! hang / return           stops / continues the apply thread
//! read                    begins a confirmed read
//! tick                    lets a tick pass
//! stop                    stops the takeover in order
//! ```
#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;
use std::time::Duration;

use super::checker::{EngineCall, RecordingEngine};
use super::connection::SimPort;
use crate::engine::SubmitFate;
use crate::engine::applier::{Applier, TakeoverState};
use crate::engine::bundles::{BundleOptions, Bundler, PaceOptions, StampedTransaction, StreamLimit};
use crate::engine::leadership::{Leadership, LeadershipRequest};
use crate::engine::locks::lock;
use crate::engine::options::LeadershipOptions;
use crate::engine::port::{Burst, RecordLimits, SubmittingThread};
use crate::engine::streams::{StreamOptions, StreamSet};
use crate::engine::submits::SubmitPath;
use crate::golden::{self, Scripted};
use crate::log::bundle::{Bundle, BundleHead, BundleShape};
use crate::raft::Role;
use crate::types::{EntryId, Epoch, Index, NodeId, ShardId, Stamp, Term, Time, Timestamp};
use crate::watermark::replay::ReplayQueue;
use crate::watermark::{ControlRecord, epochs};
use crate::wire::client::{Outcome, Reply, StreamRequest, StreamStatus};

const TICK: Duration = Duration::from_millis(5);
const FIRST: ShardId = ShardId(0);

#[test]
fn transcripts_of_the_takeover_match_the_golden_files() {
    golden::check::<Option<Script>>("tests/transcripts/takeover", 10);
}

#[test]
fn engine_without_digests_saves_without_waiting_for_a_comparison() {
    let mut script: Option<Script> = None;
    script.run("streams 1").unwrap();
    let Script { mut applier, state, now, .. } = script.unwrap();
    lock(&state.ledger).wants_checkpoint = true;
    lock(&state.ledger).audit.has_partner = true;
    assert!((0..2).any(|_| applier.due_save(now, &state, crate::engine::Engine::prepare_save).is_some()));
}

/// A request that the node has not answered.
enum WaitingRequest {
    Leadership(LeadershipRequest),
    Entry(u64, ShardId, Stamp, Vec<u8>),
    Bundle(u64, BundleHead, Vec<u8>),
}

struct Script {
    options: LeadershipOptions,
    state: TakeoverState<SimPort>,
    leadership: Leadership,
    applier: Applier<RecordingEngine>,
    is_hung: bool,
    /// The committed entries that the applier has not applied, and the state of all streams.
    replay: ReplayQueue,
    bundles: Vec<(BundleHead, Vec<u8>)>,
    last: Index,
    waiting: VecDeque<WaitingRequest>,
    leader: Option<NodeId>,
    term: Term,
    now: Time,
    epoch: Epoch,
    pending: Vec<Stamp>,
    reads: Vec<u64>,
    preempted: VecDeque<(StampedTransaction, String)>,
    output: Vec<String>,
}

impl Scripted for Option<Script> {
    fn new() -> Self {
        None
    }

    fn run(&mut self, command: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = command.split(' ').collect();
        if let [kind @ ("streams" | "bundles"), count] = words[..] {
            *self = Some(Script::new(kind == "bundles", number(count)?));
        }
        let script = self.as_mut().ok_or("no takeover has started")?;
        script.command(&words)?;
        script.run_threads()?;
        Ok(core::mem::take(&mut script.output))
    }
}

fn number(word: &str) -> Result<u32, String> {
    word.parse().map_err(|_| format!("{word} is no number"))
}

fn submit_path(has_bundles: bool, streams: u32) -> SubmitPath<SimPort> {
    let log_room_bytes = usize::MAX;
    if !has_bundles {
        let options = StreamOptions { streams, buffer_bytes: 1000, owned_bytes: 0, log_room_bytes, parking_span: 1000 };
        return SubmitPath::Streams(StreamSet::new([SimPort::default()], options));
    }
    let limit = StreamLimit { bytes: 1000, transactions: 4 };
    let options = BundleOptions {
        records: RecordLimits { streams, log_room_bytes },
        bundle_bytes: 128,
        pace: PaceOptions { few: 1, many: 4 },
        shared_limit: limit,
        owned_limit: limit,
    };
    SubmitPath::Bundles(Bundler::new(SimPort::default(), options))
}

impl Script {
    fn new(has_bundles: bool, streams: u32) -> Script {
        let long = Duration::from_secs(3600);
        let options = LeadershipOptions {
            node: NodeId(1),
            streams: if has_bundles { 1 } else { streams },
            bundled_streams: has_bundles.then_some(streams),
            lanes: 1,
            may_lead: true,
            first_leader: None,
            first_leader_wait: long,
            patience: long,
            timeout: long,
            spare_within: None,
            yield_after: None,
            digest_every: None,
            batch_records: 100,
            first_token: 0,
            tick: TICK,
        };
        let state = TakeoverState::new(submit_path(has_bundles, streams));
        Script {
            options,
            state,
            leadership: Leadership::new(options, Time(0)),
            applier: Applier::new(RecordingEngine::default(), &options),
            is_hung: false,
            replay: ReplayQueue::new(usize::MAX),
            bundles: Vec::new(),
            last: Index(1),
            waiting: VecDeque::new(),
            leader: None,
            term: Term(0),
            now: Time(0),
            epoch: Epoch(0),
            pending: Vec::new(),
            reads: Vec::new(),
            preempted: VecDeque::new(),
            output: Vec::new(),
        }
    }

    fn command(&mut self, words: &[&str]) -> Result<(), String> {
        match *words {
            ["streams" | "bundles", _] => self.applier.load(None, self.replay.epochs(), &self.state)?,
            ["elect"] => self.elect(NodeId(1)),
            ["depose"] => self.elect(NodeId(2)),
            ["lead"] => self.lead()?,
            ["commit"] => self.commit(self.waiting.len()),
            ["commit", count] => self.commit(number(count)? as usize),
            ["reject"] => self.answer_entries(Outcome::LogFull),
            ["lose"] => self.answer_entries(Outcome::Unknown),
            ["submit", stream, ref texts @ ..] => {
                for text in texts {
                    self.submit(ShardId(number(stream)?), text);
                }
            }
            ["preempt", stream, text] => self.preempt(ShardId(number(stream)?), text)?,
            ["resume"] => {
                let (transaction, text) = self.preempted.pop_front().ok_or("no thread has stopped")?;
                self.state.streams.bundled().unwrap().write(transaction, &[text.as_bytes()], Burst::MayEnd);
            }
            ["hang"] => self.is_hung = true,
            ["return"] => self.is_hung = false,
            ["read"] => self.reads.push(lock(&self.state.ledger).reads.request_for_reader()),
            ["tick"] => self.now = self.now.plus(TICK),
            ["stop"] => lock(&self.state.ledger).is_stopping = true,
            _ => return Err("no such command".to_owned()),
        }
        Ok(())
    }

    fn submit(&mut self, stream: ShardId, text: &str) {
        let submitted = self.state.streams.submit(
            SubmittingThread::AnyThread,
            stream,
            self.epoch,
            &[text.as_bytes()],
            Burst::MayEnd,
        );
        self.pending.extend(submitted);
        self.output.push(match submitted {
            Ok(stamp) => format!("{text} gets {stamp}"),
            Err(refusal) => format!("{text} is refused: {refusal:?}"),
        });
        self.take_entries();
    }

    fn preempt(&mut self, stream: ShardId, text: &str) -> Result<(), String> {
        let bundler = self.state.streams.bundled().ok_or("the takeover has no bundles")?;
        bundler.admit(SubmittingThread::AnyThread, stream, self.epoch, text.len()).unwrap();
        let transaction = bundler.stamp(stream, self.epoch, text.len()).unwrap();
        self.output.push(format!("{text} gets {}", transaction.stamp()));
        self.pending.push(transaction.stamp());
        self.preempted.push_back((transaction, text.to_owned()));
        Ok(())
    }

    fn lead(&mut self) -> Result<(), String> {
        self.elect(NodeId(1));
        for _ in 0..20 {
            self.run_threads()?;
            self.commit(self.waiting.len());
        }
        self.output.retain(|line| line.contains("leads"));
        Ok(())
    }

    /// Runs the sealer if it was woken, the applier and the leadership, and prints what has changed.
    fn run_threads(&mut self) -> Result<(), String> {
        for _ in 0..3 {
            if let Some(bundler) = self.state.streams.bundled().filter(|it| it.with_port(SimPort::take_wake)) {
                bundler.step_as_sealer(|_| ());
            }
            self.take_entries();
            self.run_leadership();
            if !self.is_hung {
                self.run_applier()?;
            }
        }
        let board = &self.state.board;
        for stamp in self.pending.extract_if(.., |stamp| board.fate(*stamp) != SubmitFate::Pending) {
            self.output.push(format!("{stamp} is {:?}", board.fate(stamp)));
        }
        let confirmed = lock(&self.state.ledger).reads.confirmed();
        for round in self.reads.extract_if(.., |round| *round <= confirmed) {
            self.output.push(format!("read {round} is confirmed"));
        }
        Ok(())
    }

    fn run_leadership(&mut self) {
        let mut ledger = lock(&self.state.ledger);
        for shard in (0..self.options.streams).map(ShardId) {
            let reply = Reply::Stream { request: 0, status: self.status(shard) };
            self.leadership.on_reply(self.now, shard, &reply, &mut ledger);
        }
        let mut requests = Vec::new();
        self.leadership.step(self.now, &mut ledger, &self.state, &mut requests);
        drop(ledger);
        self.leadership.serve(self.now, &self.state.streams);
        for request in requests {
            let text = match request {
                LeadershipRequest::Control(_, StreamRequest::Register(stream)) => format!("register stream {stream}"),
                LeadershipRequest::Control(_, StreamRequest::Advance(claim)) => format!("claim {claim}"),
                LeadershipRequest::Control(shard, StreamRequest::CutEpoch(epoch)) => {
                    format!("cut epoch {epoch} in shard {shard}")
                }
                LeadershipRequest::Declare(streams) => format!("declare bundles with {streams} streams"),
                LeadershipRequest::Confirm(..) => "ask for a read index".to_owned(),
                _ => continue,
            };
            self.output.push(format!("  -> {text}"));
            self.waiting.push_back(WaitingRequest::Leadership(request));
        }
    }

    fn run_applier(&mut self) -> Result<(), String> {
        let bundles = core::mem::take(&mut self.bundles);
        let bundles = bundles.iter().map(|(head, payload)| Bundle::trusted(*head, payload));
        if let Some(bundler) = self.state.streams.bundled() {
            bundler.take_committed(&mut Vec::new(), |_, _| crate::engine::bundles::BundleUse::Discard);
        }
        self.applier.apply(&mut self.replay, &[self.last], bundles, &self.state)?;
        self.applier.announce(&self.state)?;
        for call in self.applier.engine.calls.drain(..) {
            self.output.push(match call {
                EngineCall::Apply { stream, stamp, .. } => format!("the engine applies {stamp} of stream {stream}"),
                EngineCall::Load => "the engine loads empty tables".to_owned(),
                EngineCall::StoreBookmark(_) => continue,
                EngineCall::StartLeading(epoch) => format!("the engine leads in epoch {epoch}"),
                EngineCall::StopLeading => "the engine stops leading".to_owned(),
                EngineCall::EpochEnded(last) => format!("the engine sees its epoch end with {last}"),
            });
        }
        self.epoch = self.state.board.leading().unwrap_or(self.epoch);
        Ok(())
    }
}

/// The scripted node.
impl Script {
    fn status(&self, shard: ShardId) -> StreamStatus {
        let state = self.replay.epochs();
        let epoch = state.registry().open_epoch();
        let position = state.position(shard);
        let open = position.is_open() && !position.has_ended_epoch(epoch);
        let closing = state.progress().any(|stream| stream.epoch_ended);
        let leads = self.leader == Some(NodeId(1));
        StreamStatus {
            shard,
            role: if leads { Role::Leader } else { Role::Follower },
            term: self.term,
            leader: self.leader,
            epoch,
            open,
            takes_records: leads && open && !closing,
            closing,
            release_due: false,
            watermark: state.watermark(),
            stands_at: position.stamp_in(epoch).max(Stamp::epoch_start(epoch)).timestamp,
        }
    }

    fn elect(&mut self, leader: NodeId) {
        self.leader = Some(leader);
        self.term = Term(self.term.0 + 1);
        self.answer_entries(Outcome::NotLeader { leader: self.leader });
        let streams: Vec<ShardId> = self.replay.epochs().registry().streams().collect();
        for stream in streams {
            self.cut(stream);
        }
    }

    fn take_entries(&mut self) {
        self.state.streams.for_each_port(|port| {
            for (request, shard, stamp, bytes) in port.unsent.drain(..) {
                let what = if bytes.is_empty() { "notice" } else { "record" };
                self.output.push(format!("  -> {what} {stamp} for shard {shard}"));
                self.waiting.push_back(WaitingRequest::Entry(request, shard, stamp, bytes));
            }
            for (request, head, payload) in port.unsent_bundles.drain(..) {
                let kind = if let BundleShape::Alone(_) = head.shape { "alone" } else { "bundle" };
                let mut line = format!("  -> {kind}");
                for transaction in Bundle::trusted(head, &payload).transactions() {
                    line += &format!(" {}={}", transaction.stamp, String::from_utf8_lossy(transaction.bytes));
                }
                self.output.push(line);
                self.waiting.push_back(WaitingRequest::Bundle(request, head, payload));
            }
        });
    }

    fn answer_entries(&mut self, outcome: Outcome) {
        self.waiting.retain(|waiting| {
            let (WaitingRequest::Entry(request, ..) | WaitingRequest::Bundle(request, ..)) = waiting else {
                return true;
            };
            self.state.streams.for_each_port(|port| port.on_outcome(*request, outcome));
            false
        });
    }

    fn commit(&mut self, count: usize) {
        for _ in 0..count {
            let id = EntryId { term: self.term, index: self.last.next() };
            let outcome = Outcome::Committed { id, timestamp: Timestamp(0) };
            let request = match self.waiting.pop_front().expect("a request waits") {
                WaitingRequest::Leadership(request) => {
                    self.commit_control(request, outcome);
                    continue;
                }
                WaitingRequest::Entry(request, shard, stamp, bytes) => {
                    let kind = if bytes.is_empty() { ControlRecord::Advance } else { ControlRecord::Data };
                    self.replay.push(shard, &kind(stamp), &bytes).unwrap();
                    request
                }
                WaitingRequest::Bundle(request, head, payload) => {
                    assert!(self.replay.pass_bundle(head), "the stamps of bundles ascend");
                    self.bundles.push((head, payload));
                    request
                }
            };
            self.last = id.index;
            self.state.streams.for_each_port(|port| port.on_outcome(request, outcome));
        }
    }

    fn commit_control(&mut self, request: LeadershipRequest, outcome: Outcome) {
        let mut reply = Reply::Outcome { request: 0, outcome };
        let mut shard = FIRST;
        match request {
            LeadershipRequest::Control(_, StreamRequest::Register(stream)) => self.register(stream),
            LeadershipRequest::Control(_, StreamRequest::Advance(claim)) => {
                self.push(FIRST, ControlRecord::Advance(claim));
            }
            LeadershipRequest::Control(stream, _) => {
                shard = stream;
                self.cut(stream);
            }
            LeadershipRequest::Declare(streams) => {
                self.replay.declare_bundles(streams);
                self.register(FIRST);
            }
            LeadershipRequest::Confirm(_, token) => reply = Reply::confirmation(0, token, Some(self.last)),
            _ => unreachable!("no other request waits"),
        }
        self.leadership.on_reply(self.now, shard, &reply, &mut lock(&self.state.ledger));
    }

    fn register(&mut self, stream: ShardId) {
        self.push(FIRST, ControlRecord::Register { stream });
        let floor = self.replay.epochs().registry().floor(stream).unwrap();
        self.push(stream, ControlRecord::Open { floor });
    }

    /// Ends the open epoch in a stream, and closes it if all streams have done that.
    fn cut(&mut self, stream: ShardId) {
        let epoch = self.replay.epochs().registry().open_epoch();
        self.push(stream, ControlRecord::EndOfEpoch { epoch, complete: false });
        if let Some(last) = epochs::last_live(epoch, self.replay.epochs().progress()) {
            self.push(FIRST, ControlRecord::EpochClosed { epoch, last });
            let reply = Reply::EpochClosed { request: 0, shard: FIRST, last: Stamp::new(epoch, last) };
            self.leadership.on_reply(self.now, FIRST, &reply, &mut lock(&self.state.ledger));
        }
    }

    fn push(&mut self, stream: ShardId, control: ControlRecord) {
        self.last = self.last.next();
        self.replay.push(stream, &control, &[]).unwrap();
    }
}
