//! Client requests: decoding, bounds per turn, and the dispatch to shards.
//!
//! A lasting shortage is an answer (`Busy`, `LogFull`). A shortage that usually ends within a write or two defers the
//! submit: no free buffer, or the next segment is not ready. The transport keeps a deferred submit and offers it again
//! in the next turn. Only later requests of the same client wait behind it.

use alloc::vec::Vec;

use super::Platform;
use super::context::clients::ClientRef;
use super::context::{Admission, Context};
use super::peers::Peers;
use super::shard::reads::{LogRead, ReadContent};
use super::shard::{Shard, large_records, position_of, release};
use super::streams::engines;
use crate::io::{ClientEvent, ClientId, ClientTransport, Flow};
use crate::limits::{SUBMIT_BYTES_PER_TURN_MAX, SUBMITS_PER_TURN_MAX};
use crate::log::RecordClass;
use crate::log::record::WRITER_SESSION;
use crate::types::{Acks, ChangeStatus, ShardId, SharedBytes};
use crate::wire;
use crate::wire::client::{Outcome, Reply, Request, ShardStatus, SubmitRequest};

#[derive(Default)]
pub(super) struct Requests {
    /// Clients that sent malformed requests in this turn.
    malformed: Vec<(ClientId, wire::DecodeError)>,
}

impl Requests {
    /// Processes at most [`SUBMITS_PER_TURN_MAX`] requests or [`SUBMIT_BYTES_PER_TURN_MAX`], and the rest of a frame.
    #[inline]
    pub(super) fn poll<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        peers: &mut Peers,
        transport: &mut P::ClientTransport,
    ) -> usize {
        cx.admission.is_log_busy = false;
        let mut work = large_records::continue_append(shards, cx);
        if !cx.releasing.is_empty() {
            release::continue_all(shards, cx);
        }
        let (mut requests, mut len_bytes, mut partial) = (0, 0, 0);
        work += transport.poll(cx.now, &mut |event| {
            let (accepted, admission, event_bytes) = match event {
                ClientEvent::Opened(client) => {
                    cx.clients.open(client);
                    (0, Admission::Done, 0)
                }
                ClientEvent::Restricted(client, access) => {
                    cx.clients.restrict(client, access);
                    (0, Admission::Done, 0)
                }
                ClientEvent::Marked(client, kind) => {
                    cx.clients.mark(client, kind);
                    (0, Admission::Done, 0)
                }
                ClientEvent::Closed(client) => {
                    remove_client(shards, cx, client);
                    (0, Admission::Done, 0)
                }
                ClientEvent::Writable => {
                    let waiting = shards.iter().filter(|shard| shard.reads.has_ready());
                    waiting.for_each(|shard| cx.active.insert(shard.position));
                    (0, Admission::Done, 0)
                }
                ClientEvent::Lifeline(id, event) => return peers.lifelines.on_event(shards, cx, id, event),
                ClientEvent::EvictIdle(client) => {
                    return if cx.clients.send_go_away_if_idle(client) { Flow::Continue } else { Flow::Retry };
                }
                // The client has been sent a go-away. Its requests are read only so that the connection closes cleanly.
                ClientEvent::Frame { bytes, .. } if cx.drain.is_disconnecting() => (1, Admission::Done, bytes.len()),
                ClientEvent::Request { payload, .. } if cx.drain.is_disconnecting() => {
                    (1, Admission::Done, payload.len())
                }
                ClientEvent::Frame { from, bytes } => {
                    let (accepted, admission) = self.on_frame(shards, cx, peers, from, bytes);
                    (accepted, admission, bytes.len())
                }
                ClientEvent::Request { from, row, payload } => {
                    let admission = self.on_ring_request(shards, cx, peers, from, row, payload);
                    (usize::from(admission == Admission::Done), admission, payload.len())
                }
            };
            requests += accepted;
            if admission == Admission::Deferred {
                partial += accepted;
                return Flow::Retry;
            }
            len_bytes += event_bytes;
            let is_enough = requests >= SUBMITS_PER_TURN_MAX || len_bytes >= SUBMIT_BYTES_PER_TURN_MAX;
            if is_enough { Flow::Stop } else { Flow::Continue }
        });
        self.end_poll(cx, transport);
        work + partial
    }

    /// Takes the trace of an engine that has ended, and disconnects the clients that have sent malformed requests.
    #[inline(always)]
    fn end_poll<P: Platform>(&mut self, cx: &mut Context<P>, transport: &mut P::ClientTransport) {
        // The transport keeps one trace, and a later poll may find the end of the next engine.
        if let Some(words) = transport.take_unfinished_apply() {
            cx.engines.unfinished.on_end(bytemuck::cast(words));
        }
        while let Some((client, malformed)) = self.malformed.pop() {
            transport.close(client, &alloc::format!("{malformed}"));
        }
    }

    /// Processes the requests of a frame, without those accepted when it was offered before. Returns how many it
    /// accepted, and whether the rest is deferred.
    fn on_frame<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        peers: &mut Peers,
        from: ClientId,
        frame: &[u8],
    ) -> (usize, Admission) {
        let client = cx.clients.find(from).expect("a transport opens a client before it gives its frames");
        if cx.clients.has_sent_go_away(client) {
            return (1, Admission::Done);
        }
        let requests = match wire::client::decode_requests(frame) {
            Ok(requests) => requests,
            Err(malformed) => {
                self.malformed.push((from, malformed));
                return (0, Admission::Done);
            }
        };
        let before = core::mem::take(cx.clients.accepted_requests(client));
        let mut accepted = 0;
        for request in requests.skip(before) {
            if on_request(shards, cx, peers, client, &request) == Admission::Deferred {
                *cx.clients.accepted_requests(client) = before + accepted;
                return (accepted, Admission::Deferred);
            }
            accepted += 1;
        }
        (accepted, Admission::Done)
    }

    /// Processes a request in shared memory. A deferred request stays there.
    fn on_ring_request<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        peers: &mut Peers,
        from: ClientId,
        row: &[u8; 64],
        payload: SharedBytes<'_>,
    ) -> Admission {
        let client = cx.clients.find(from).expect("a transport opens a client before it gives its requests");
        match wire::client::decode_request(row, payload) {
            Ok(request) => on_request(shards, cx, peers, client, &request),
            Err(malformed) => {
                self.malformed.push((from, malformed));
                Admission::Done
            }
        }
    }
}

fn remove_client<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, client: ClientId) {
    let gone = cx.clients.find(client);
    if let Some(gone) = gone {
        engines::on_client_closed(cx, gone);
        cx.large_records.remove_client(gone);
    }
    for shard in shards {
        shard.reads.remove_client(gone);
        shard.watchers.remove_client(gone);
        // The client may look the record up over another connection, and submit it again if it is not there.
        if shard.large_record.as_ref().is_some_and(|record| Some(record.parts().client) == gone) {
            shard.abandon_large_record(cx, None);
        }
    }
    cx.clients.close(client);
}

/// Returns the client's number of a request, and the shard that it is for.
fn number_and_shard(request: &Request<'_>) -> (u64, ShardId) {
    match *request {
        Request::Submit(SubmitRequest { request, shard, .. })
        | Request::Shrink(SubmitRequest { request, shard, .. })
        | Request::Numbered(SubmitRequest { request, shard, .. })
        | Request::OpenWriter { request, shard, .. }
        | Request::Read { request, shard, .. }
        | Request::Status { request, shard }
        | Request::Transfer { request, shard, .. }
        | Request::ReadIndex { request, shard }
        | Request::Stream { request, shard, .. }
        | Request::Idle { request, shard, .. }
        | Request::Relay { request, shard, .. }
        | Request::Inbox { request, shard }
        | Request::Subscribe { request, shard }
        | Request::SubscribeQuietly { request, shard }
        | Request::LaneStatus { request, shard }
        | Request::Release { request, shard, .. }
        | Request::Base { request, shard }
        | Request::Members { request, shard }
        | Request::SetMembers { request, shard, .. }
        | Request::Addresses { request, shard }
        | Request::Latencies { request, shard }
        | Request::Change { request, shard, .. }
        | Request::GuardedChange { request, shard, .. }
        | Request::Founding { request, shard }
        | Request::Leadership { request, shard, .. }
        | Request::Lease { request, shard, .. }
        | Request::Declare { request, shard, .. }
        | Request::Checkpoint { request, shard }
        | Request::Resync { request, shard, .. }
        | Request::Figures { request, shard }
        | Request::Chain { request, shard }
        | Request::Charter { request, shard, .. }
        | Request::AcceptLoss { request, shard, .. }
        | Request::Backups { request, shard, .. }
        | Request::Registry { request, shard }
        | Request::DroppedRecords { request, shard }
        | Request::Confirm { request, shard, .. }
        | Request::Health { request, shard } => (request, shard),
    }
}

fn on_request<P: Platform>(
    shards: &mut [Shard],
    cx: &mut Context<P>,
    peers: &mut Peers,
    client: ClientRef,
    request: &Request<'_>,
) -> Admission {
    let (number, id) = number_and_shard(request);
    if !cx.clients.may_make(client, request) {
        cx.clients.answer(client, number, Outcome::Forbidden);
        return Admission::Done;
    }
    if cx.contradicts_bundles(client, request) {
        cx.reject_for_bundles(client, number);
        return Admission::Done;
    }
    let Some(at) = position_of(shards, id) else {
        cx.clients.answer(client, number, Outcome::Invalid);
        return Admission::Done;
    };
    if let Err(outcome) = shards[at].check_purpose(cx, client, request) {
        if matches!(request, Request::Submit(_) | Request::Shrink(_) | Request::Numbered(_)) {
            cx.clients.reject_submit(client, id, number, outcome);
        } else {
            cx.clients.answer(client, number, outcome);
        }
        return Admission::Done;
    }
    if shards[at].large_record.is_some() && awaits_large_record(cx, client, request) {
        if matches!(request, Request::Submit(_) | Request::Numbered(_)) {
            cx.clients.deferred_at(client).get_or_insert(cx.now);
        }
        return cx.large_records.defer(client, cx.now);
    }
    let admission = dispatch(shards, at, cx, peers, (client, number), request);
    if admission == Admission::Done {
        cx.large_records.end_wait(client);
    }
    admission
}

/// Returns whether a request waits while its shard appends a large record. Parts and releases wait by themselves.
#[cold]
fn awaits_large_record<P: Platform>(cx: &Context<P>, client: ClientRef, request: &Request<'_>) -> bool {
    match request {
        Request::Submit(submit) | Request::Numbered(submit) => submit.more_bytes == 0,
        // The renewals of a lease must not wait. Its engine repeats a request that is rejected as busy.
        Request::Stream { .. } | Request::Idle { .. } | Request::Declare { .. } => {
            cx.engines.lease.is_none_or(|lease| lease.client != client)
        }
        Request::Shrink(_)
        | Request::OpenWriter { .. }
        | Request::SetMembers { .. }
        | Request::GuardedChange { .. }
        | Request::Change { change: Some(_), .. } => true,
        _ => false,
    }
}

/// Passes an allowed request to the shard at position `at`.
fn dispatch<P: Platform>(
    shards: &mut [Shard],
    at: usize,
    cx: &mut Context<P>,
    peers: &mut Peers,
    (client, number): (ClientRef, u64),
    request: &Request<'_>,
) -> Admission {
    let shard = &mut shards[at];
    match *request {
        Request::Submit(SubmitRequest { session: WRITER_SESSION, .. })
        | Request::Shrink(SubmitRequest { session: WRITER_SESSION, .. }) => {
            cx.clients.reject_submit(client, shard.id, number, Outcome::Invalid);
        }
        Request::Submit(ref submit) => return on_submit(shards, at, cx, client, submit),
        Request::Numbered(submit) => return on_submit(shards, at, cx, client, &as_numbered(submit)),
        Request::OpenWriter { request, generation, .. } => return shard.open_writer(cx, client, request, generation),
        Request::Chain { .. } => cx.clients.begin_chain(client, shard.id),
        Request::Shrink(ref submit) => return on_shrink(shard, cx, client, submit),
        Request::Read { request, from, bytes_max, wait, .. } => {
            let (bytes_max, content) = (bytes_max as usize, ReadContent::Records);
            shard.read(cx, LogRead { client, request, from, bytes_max, wait, content });
        }
        Request::Addresses { request, .. } => shard.report_addresses(cx, client, request),
        Request::Latencies { request, .. } => shard.read(cx, LogRead::whole(client, request, ReadContent::Latencies)),
        Request::Health { request, .. } => shard.read(cx, LogRead::whole(client, request, ReadContent::Health)),
        Request::DroppedRecords { .. } => cx.clients.reply_with_body(client, number, &shard.stream.dropped().encode()),
        Request::Status { request, .. } => report_status(shard, cx, client, request),
        Request::Transfer { to, .. } => answer(shard.transfer(cx, to), cx, client, number),
        Request::Base { .. } | Request::Registry { .. } | Request::ReadIndex { .. } => {
            on_readers_request(shard, cx, (client, number), request);
        }
        Request::Backups { request, change, backup, .. } => cx.change_backups(client, request, change, backup),
        Request::Lease { request, lease, report, .. } => shard.lease(cx, client, request, lease, report),
        Request::Resync { request, step, .. } => engines::request_resync(cx, client, request, step),
        Request::Figures { request, .. } => engines::report_figures(cx, client, request),
        Request::Checkpoint { request, .. } => engines::request_checkpoint(cx, client, request),
        Request::Confirm { request, token, .. } => shard.confirm(cx, client, request, token),
        Request::Stream { request, command, .. } => shard.on_stream_request(cx, client, request, command),
        Request::Declare { request, streams, .. } => shard.on_declare(cx, client, request, streams),
        Request::Idle { request, stamp, .. } => shard.on_idle(cx, client, request, stamp),
        Request::Relay { request, message, .. } => {
            let answer = peers.relay.post(shards, at, cx, message);
            cx.clients.reply_with_body(client, request, &answer);
        }
        Request::Inbox { request, .. } => peers.relay.await_messages(&mut cx.clients, client, request),
        Request::Subscribe { request, .. } => shard.subscribe(cx, client, request, false),
        Request::SubscribeQuietly { request, .. } => shard.subscribe(cx, client, request, true),
        Request::LaneStatus { request, .. } => report_lane_status(shard, cx, client, request),
        Request::Release { request, through, .. } => shard.release(cx, client, request, through),
        Request::Charter { request, change, .. } => shard.change_charter(cx, client, request, change),
        Request::AcceptLoss { name, .. } => accept_loss(shard, cx, peers, (client, number), name),
        Request::Members { request, .. } => report_members(shard, cx, client, request),
        Request::Change { change, .. } => answer_change(shard.change_members(cx, change), cx, client, number),
        Request::GuardedChange { voters, learners, .. } => {
            answer_change(shard.change_keeping_engine(cx, voters, learners), cx, client, number);
        }
        Request::Leadership { request, after, .. } => {
            shard.watchers.watch(shard.public_status(cx), &mut cx.clients, client, request, after);
        }
        Request::Founding { request, .. } => peers.founding.on_request(&mut cx.clients, client, request),
        Request::SetMembers { voters, learners, .. } => {
            answer(shard.set_target(cx, voters, learners), cx, client, number)
        }
    }
    Admission::Done
}

fn answer<P: Platform>(outcome: Outcome, cx: &mut Context<P>, client: ClientRef, request: u64) {
    cx.clients.answer(client, request, outcome);
}

/// Answers one of the requests that tell a backup of the last release from other readers.
fn on_readers_request<P: Platform>(
    shard: &mut Shard,
    cx: &mut Context<P>,
    (client, number): (ClientRef, u64),
    request: &Request<'_>,
) {
    cx.watch_earlier_backups(client, request);
    match request {
        Request::Base { .. } => shard.read(cx, LogRead::whole(client, number, ReadContent::Base)),
        Request::Registry { .. } => shard.read(cx, LogRead::whole(client, number, ReadContent::Registry)),
        _ => shard.read_index(cx, client, number),
    }
}

fn accept_loss<P: Platform>(
    shard: &mut Shard,
    cx: &mut Context<P>,
    peers: &mut Peers,
    (client, request): (ClientRef, u64),
    name: u64,
) {
    let is_accepted = peers.repairs.surveys.accept_loss(shard, cx, name);
    cx.clients.answer(client, request, if is_accepted { Outcome::Accepted } else { Outcome::Invalid });
}

fn answer_change<P: Platform>(
    result: Result<ChangeStatus, Outcome>,
    cx: &mut Context<P>,
    client: ClientRef,
    request: u64,
) {
    match result {
        Ok(status) => cx.clients.reply_with_body(client, request, &status.encode()),
        Err(outcome) => cx.clients.answer(client, request, outcome),
    }
}

/// Returns a writer's record as the shard appends it.
fn as_numbered(submit: SubmitRequest<'_>) -> SubmitRequest<'_> {
    SubmitRequest { session: WRITER_SESSION, acks: Acks::Quorum, ..submit }
}

fn report_status<P: Platform>(shard: &Shard, cx: &mut Context<P>, client: ClientRef, request: u64) {
    cx.clients.reply(client, &Reply::Status { request, status: shard.public_status(cx) });
}

/// Answers with the shard's status, and with the use of the log by all shards.
fn report_lane_status<P: Platform>(shard: &Shard, cx: &mut Context<P>, client: ClientRef, request: u64) {
    let status = ShardStatus { log_used_permille: cx.streams_used_permille(None), ..shard.public_status(cx) };
    cx.clients.reply(client, &Reply::Status { request, status });
}

fn report_members<P: Platform>(shard: &Shard, cx: &mut Context<P>, client: ClientRef, request: u64) {
    match shard.members(cx) {
        Ok(members) => cx.clients.reply(client, &Reply::Members { request, members }),
        Err(outcome) => cx.clients.answer(client, request, outcome),
    }
}

/// Offers a command that makes the state of a machine shorter.
fn on_shrink<P: Platform>(
    shard: &mut Shard,
    cx: &mut Context<P>,
    client: ClientRef,
    submit: &SubmitRequest<'_>,
) -> Admission {
    let class = match cx.class_of(submit) {
        RecordClass::Record if !shard.is_left_to_engine(cx) => RecordClass::Shrink,
        class => class,
    };
    shard.submit(cx, client, submit, class)
}

/// Offers a submit to the shard at position `at`, and measures for how long it is deferred.
fn on_submit<P: Platform>(
    shards: &mut [Shard],
    at: usize,
    cx: &mut Context<P>,
    client: ClientRef,
    submit: &SubmitRequest<'_>,
) -> Admission {
    let admission = if submit.more_bytes == 0 && cx.clients.large_request(client).is_none() {
        shards[at].submit(cx, client, submit, cx.class_of(submit))
    } else {
        large_records::submit_part(shards, at, cx, client, submit)
    };
    let deferred_at = cx.clients.deferred_at(client);
    if admission == Admission::Deferred {
        deferred_at.get_or_insert(cx.now);
    } else if let Some(since) = deferred_at.take() {
        cx.latencies.watch_deferred(since);
    }
    admission
}
