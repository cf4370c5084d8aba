//! The engine and the node share one process.

use plimsoll::client::ring::Attachment;
use plimsoll::node::AttachError;
use plimsoll::ring::RingSizes;
use plimsoll::types::{Acks, Epoch, Term, Timestamp};
use plimsoll::wire::attach::AttachRejection;
use plimsoll::wire::client::{Outcome, Reply};

use crate::*;

#[test]
fn concurrent_submits_all_reach_the_log() {
    const RECORDS: u64 = 3000;
    let cluster = one_node("rings");
    let node = cluster.embed(NODE).unwrap();
    std::thread::scope(|scope| {
        for session in 1..=3 {
            let (attach_point, options) = (node.attach_point(), options(&cluster, session));
            scope.spawn(move || {
                let mut attachment = Attachment::embedded(&attach_point, options).unwrap();
                await_leader(&mut attachment);
                submit(&mut attachment, session, RECORDS, 40 + 100 * session as usize);
                // Longer than an entry, so it is split into parts.
                let long = record(session, RECORDS + 1, 3_000_000);
                attachment.submit(&long, Timestamp(1), Epoch(1), Acks::Quorum).unwrap();
                drain(&mut attachment);
                assert_eq!(attachment.outstanding(), 0);
            });
        }
    });
    let log = read_log(&cluster, 3 * (RECORDS + 1));
    (1..=3).for_each(|session| assert_session_complete(&log, session, RECORDS + 1));
    node.stopper().stop();
    node.wait().unwrap();
}

#[test]
fn session_attaches_only_once_at_a_time() {
    let cluster = one_node("rings-twice");
    let node = cluster.embed(NODE).unwrap();
    let attach_point = node.attach_point();
    let join = || Attachment::embedded(&attach_point, options(&cluster, 5));
    let mut first = join().unwrap();
    let rejected = join().unwrap_err();
    assert!(matches!(rejected, AttachError::Rejected(AttachRejection::Held)), "{rejected}");
    assert!(rejected.to_string().contains("already attached to this shard"), "{rejected}");
    await_leader(&mut first);
    submit(&mut first, 5, 10, 64);
    drop(first);
    let mut second = attach(join);
    submit(&mut second, 5, 1, 64);
    for (wrong, why) in [
        (AttachOptions { session: 0, ..options(&cluster, 1) }, AttachRejection::Session),
        (AttachOptions { shard: ShardId(9), ..options(&cluster, 1) }, AttachRejection::Shard { shards: 1 }),
        (
            AttachOptions { sizes: RingSizes { submit_bytes: 4096, ..RingSizes::default() }, ..options(&cluster, 1) },
            AttachRejection::Sizes,
        ),
    ] {
        let rejected = Attachment::embedded(&attach_point, wrong).unwrap_err();
        assert!(matches!(&rejected, AttachError::Rejected(found) if *found == why), "{rejected}");
    }
    // A stopping node ends its attachments, and accepts neither requests nor new attachments.
    node.stopper().stop();
    node.wait().unwrap();
    assert!(
        !second.is_attached() || {
            second.poll(|_| ());
            !second.is_attached()
        }
    );
    assert!(second.reserve(8).is_err());
    let rejected = second.reattach().unwrap_err();
    assert!(matches!(rejected, AttachError::Rejected(AttachRejection::Stopping | AttachRejection::Held)), "{rejected}");
}

/// A record that is no valid request ends its own attachment and affects no other.
#[test]
fn garbage_ends_only_its_own_attachment() {
    let cluster = one_node("rings-garbage");
    let node = cluster.embed(NODE).unwrap();
    let attach_point = node.attach_point();
    let mut neighbour = Attachment::embedded(&attach_point, options(&cluster, 1)).unwrap();
    await_leader(&mut neighbour);
    let mut random = 88_172_645_463_325_252_u64;
    for round in 0..200 {
        let mut raw = attach_point.attach(SHARD, 1000 + round, RingSizes::default()).unwrap();
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let len_bytes = 1 + (random % 300) as usize;
        let mut room = raw.end.submits.reserve(len_bytes).unwrap();
        let mut bytes = (0..len_bytes).map(|at| (random >> (at % 57)) as u8).collect::<Vec<_>>();
        if round % 2 == 0 {
            // The kind of a submit, so that the node reads the other fields.
            bytes[0] = 1;
        }
        room.write(0, &bytes);
        room.publish();
        raw.waker.wake();
        let until = Instant::now() + PATIENCE;
        while !raw.end.is_closed() {
            assert!(Instant::now() < until, "round {round}: garbage was accepted");
            std::thread::yield_now();
        }
        submit(&mut neighbour, 1, 5, 64);
    }
    // Rejects a well-formed submit with a wrong checksum, but keeps its attachment.
    let mut raw = attach_point.attach(SHARD, 7, RingSizes::default()).unwrap();
    let submit = plimsoll::wire::client::SubmitRequest {
        request: 0,
        shard: SHARD,
        acks: Acks::Quorum,
        timestamp: Timestamp(0),
        epoch: Epoch(0),
        session: 7,
        serial: 1,
        payload_crc: 1,
        more_bytes: 0,
        term: Term(0),
        payload: b"torn"[..].into(),
    };
    let row = plimsoll::wire::client::Request::Submit(submit).encode();
    let mut room = raw.end.submits.reserve(60).unwrap();
    room.write(0, &row[..56]);
    room.write(56, b"torn");
    room.publish();
    raw.waker.wake();
    let until = Instant::now() + PATIENCE;
    while !raw.end.completions.has_record() {
        assert!(Instant::now() < until);
        std::thread::yield_now();
    }
    let frame = raw.end.completions.peek().unwrap().unwrap().to_vec();
    let replies: Vec<Reply<'_>> = plimsoll::wire::client::decode_replies(&frame).unwrap().collect();
    assert_eq!(replies, [Reply::Outcome { request: 0, outcome: Outcome::Invalid }]);
    assert_session_complete(&read_log(&cluster, 1000), 1, 1000);
}
