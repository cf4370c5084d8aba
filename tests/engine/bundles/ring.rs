//! A ring that carries bundles without an engine's library, so that a test chooses every byte.

use plimsoll::log::record::payload_crc;
use plimsoll::node::Node;
use plimsoll::ring::RingSizes;
use plimsoll::ring::attach::AttachedRings;
use plimsoll::types::{Acks, Epoch, ShardId, Term, Timestamp};
use plimsoll::wire::client::{Outcome, Reply, Request, SubmitRequest, decode_replies};

use crate::support::{wait_for, wait_for_some};

/// The session of bundles, as `src/log/format.md` states it.
pub(crate) const BUNDLE_SESSION: u64 = 0x4c44_4e55_424c_5000;

/// The length of a request in a ring, without its payload.
const ROW_BYTES: usize = 56;

pub(crate) struct BundleRing(pub(crate) AttachedRings);

/// Packs transactions, each with its stream.
pub(crate) fn pack(transactions: &[(u32, &[u8])]) -> Vec<u8> {
    let mut payload = Vec::new();
    for (stream, bytes) in transactions {
        payload.extend((bytes.len() as u32).to_le_bytes());
        payload.extend(stream.to_le_bytes());
        payload.extend(*bytes);
        payload.resize(payload.len().next_multiple_of(8), 0);
    }
    payload
}

/// Returns the submit of `count` packed transactions of epoch 0, of which the last has the timestamp `last`.
pub(crate) fn packed(last: u64, count: u64, payload: &[u8]) -> SubmitRequest<'_> {
    SubmitRequest {
        request: last,
        shard: ShardId(0),
        acks: Acks::Quorum,
        timestamp: Timestamp(last),
        epoch: Epoch(0),
        session: BUNDLE_SESSION,
        serial: count << 32,
        payload_crc: payload_crc(payload),
        more_bytes: 0,
        term: Term(0),
        payload: payload.into(),
    }
}

impl BundleRing {
    /// Attaches once the session's previous attachment has ended.
    pub(crate) fn attach(node: &Node) -> BundleRing {
        let sizes = RingSizes { submit_bytes: 4 << 20, ..RingSizes::default() };
        BundleRing(wait_for_some("a ring", || node.attach_point().attach(ShardId(0), BUNDLE_SESSION, sizes).ok()))
    }

    /// Attaches to the only node of a cluster, and declares 8 streams once that node leads.
    pub(crate) fn declare(node: &Node) -> BundleRing {
        let mut ring = BundleRing::attach(node);
        wait_for("the declaration", || {
            ring.send(Request::Declare { request: 1, shard: ShardId(0), streams: 8 }, &[]);
            matches!(ring.outcome(), Outcome::Committed { .. })
        });
        ring
    }

    pub(crate) fn send(&mut self, request: Request<'_>, payload: &[u8]) {
        let mut room = self.0.end.submits.reserve(ROW_BYTES + payload.len()).unwrap();
        room.write(0, &request.encode()[..ROW_BYTES]);
        room.write(ROW_BYTES, payload);
        room.publish();
        self.0.waker.wake();
    }

    pub(crate) fn outcome(&mut self) -> Outcome {
        let completions = &mut self.0.end.completions;
        wait_for("an outcome", || completions.has_record());
        let frame = completions.peek().unwrap().unwrap().to_vec();
        completions.advance();
        let replies: Vec<Reply<'_>> = decode_replies(&frame).unwrap().collect();
        let [Reply::Outcome { outcome, .. }] = replies[..] else { panic!("{replies:?}") };
        outcome
    }

    pub(crate) fn submit(&mut self, submit: SubmitRequest<'_>) -> Outcome {
        self.send(Request::Submit(submit), &submit.payload.to_vec());
        self.outcome()
    }

    /// Submits a bundle until it commits. A new stream is busy until it has opened.
    pub(crate) fn commit(&mut self, submit: SubmitRequest<'_>) {
        wait_for("the commit of a bundle", || match self.submit(submit) {
            Outcome::Committed { .. } => true,
            Outcome::Busy(_) => false,
            other => panic!("{other:?}"),
        });
    }
}
