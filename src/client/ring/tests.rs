//! Attachments to a lane that the test controls.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::io::{ClientEvent, ClientId, ClientTransport, Flow};
use crate::limits::{RING_BYTES_MAX, RING_BYTES_MIN, RING_MEMORY_BYTES_MAX};
use crate::os::reactor::{Reactor, ReactorKind};
use crate::ring::transport::RingClientTransport;
use crate::types::Time;

const CLUSTER: ClusterId = ClusterId(7);

/// A lane without shards, and its attach point.
fn lane() -> (RingClientTransport, AttachPoint, Reactor) {
    let reactor = Reactor::new(ReactorKind::Epoll).unwrap();
    let (transport, queue) = RingClientTransport::new(reactor.waker(), true);
    (transport, AttachPoint::for_one_lane(queue, CLUSTER), reactor)
}

/// Runs a turn of the lane. Returns the clients that attached in it.
fn turn(transport: &mut RingClientTransport) -> Vec<ClientId> {
    let mut opened = Vec::new();
    transport.poll(Time(0), &mut |event| {
        if let ClientEvent::Opened(client) = event {
            opened.push(client);
        }
        Flow::Continue
    });
    opened
}

/// An attachment that has ended because of an invalid reply.
fn attachment_after_invalid_reply(transport: &mut RingClientTransport, attach_point: &AttachPoint) -> Attachment {
    let mut attachment = Attachment::embedded(attach_point, AttachOptions::new(CLUSTER, ShardId(0), 1)).unwrap();
    let [client] = turn(transport)[..] else { panic!("no client has attached") };
    let asked = attachment.status().unwrap();
    transport.send(client, &[&[0xa5; 96]]);
    let mut replies = Vec::new();
    attachment.poll(|reply| replies.push(format!("{reply:?}")));
    assert_eq!(replies, [format!("{:?}", Reply::Outcome { request: asked.0, outcome: Outcome::Unknown })]);
    assert!(!attachment.is_attached());
    attachment
}

#[test]
fn reattach_after_invalid_reply() {
    let (mut transport, attach_point, _reactor) = lane();
    let mut attachment = attachment_after_invalid_reply(&mut transport, &attach_point);
    let attached = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !attached.load(Ordering::Acquire) {
                turn(&mut transport);
                std::thread::yield_now();
            }
        });
        let again = attachment.reattach();
        attached.store(true, Ordering::Release);
        again.unwrap();
    });
    assert!(attachment.is_attached());
    // The next id: the earlier request has ended.
    assert_eq!(attachment.status().unwrap(), RequestId(1));
}

#[test]
fn reattach_gives_up_on_a_held_session() {
    let (mut transport, attach_point, _reactor) = lane();
    let mut attachment = attachment_after_invalid_reply(&mut transport, &attach_point);
    let begun = Instant::now();
    let held = attachment.reattach().unwrap_err();
    assert!(matches!(held, AttachError::Rejected(AttachRejection::Held)), "{held}");
    assert!(begun.elapsed() >= REATTACH_TIMEOUT && !attachment.is_attached());
    // The lane reads the requests published before, then releases the session. The next attempt succeeds.
    turn(&mut transport);
    turn(&mut transport);
    attachment.reattach().unwrap();
    assert!(attachment.is_attached());
}

#[test]
fn serials_wrap_to_zero() {
    let (mut transport, attach_point, _reactor) = lane();
    let options = AttachOptions { first_serial: u64::MAX, ..AttachOptions::new(CLUSTER, ShardId(0), 1) };
    let mut attachment = Attachment::embedded(&attach_point, options).unwrap();
    turn(&mut transport);
    attachment.submit(b"a record", Timestamp(0), Epoch(0), Acks::Quorum).unwrap();
    assert_eq!(attachment.next_serial(), 0);
}

/// The lane gets its own copy of the engine's bytes, which no engine can change after the lane has checked it.
#[test]
fn a_record_written_in_pieces_carries_the_checksum_of_the_whole() {
    let (mut transport, attach_point, _reactor) = lane();
    let mut attachment = Attachment::embedded(&attach_point, AttachOptions::new(CLUSTER, ShardId(0), 1)).unwrap();
    turn(&mut transport);
    let record = (0..10_000_u32).map(|at| (at % 253) as u8).collect::<Vec<_>>();
    let mut room = attachment.reserve(record.len()).unwrap();
    room.write(4000, &record[4000..]);
    room.write(0, &record[..4000]);
    room.publish(Timestamp(0), Epoch(0), Acks::Quorum);
    attachment.submit(&record, Timestamp(0), Epoch(0), Acks::Quorum).unwrap();
    let mut sums = Vec::new();
    transport.poll(Time(0), &mut |event| {
        if let ClientEvent::Request { row, payload, .. } = event {
            let Ok(Request::Submit(submit)) = wire::decode_request(row, payload) else { panic!("{row:?}") };
            assert_eq!(payload.to_vec(), record);
            sums.push(submit.payload_crc);
        }
        Flow::Continue
    });
    assert_eq!(sums, [payload_crc(&record); 2]);
}

/// Regression: the next record got the same request id, and counted as more of the same record.
#[test]
fn missing_room_for_a_later_part_ends_the_attachment() {
    let (mut transport, attach_point, _reactor) = lane();
    let sizes = RingSizes { submit_bytes: RING_BYTES_MIN, completion_bytes: RING_BYTES_MIN };
    let options = AttachOptions { sizes, ..AttachOptions::new(CLUSTER, ShardId(0), 1) };
    let mut attachment = Attachment::embedded(&attach_point, options).unwrap();
    turn(&mut transport);
    let asked = attachment.status().unwrap();
    // The lane reads nothing.
    let record = vec![7; 2 * RING_BYTES_MIN];
    let given_up = attachment.submit(&record, Timestamp(0), Epoch(0), Acks::Quorum);
    assert!(matches!(given_up, Err(RingError::Ended(_))), "{given_up:?}");
    assert!(!attachment.is_attached());
    let mut replies = Vec::new();
    attachment.poll(|reply| replies.push(format!("{reply:?}")));
    assert_eq!(replies, [format!("{:?}", Reply::Outcome { request: asked.0, outcome: Outcome::Unknown })]);
    assert_eq!(attachment.outstanding(), 0);
}

#[test]
fn rings_share_a_memory_limit() {
    let (mut transport, attach_point, _reactor) = lane();
    let sizes = RingSizes { submit_bytes: RING_BYTES_MAX, completion_bytes: RING_BYTES_MAX };
    let attach = |session| {
        Attachment::embedded(&attach_point, AttachOptions { sizes, ..AttachOptions::new(CLUSTER, ShardId(0), session) })
    };
    let mut attached: Vec<_> = (1..8).map(|session| attach(session).unwrap()).collect();
    let rejected = attach(8).unwrap_err();
    let expected = AttachRejection::Memory { used_mib: 7 * 128, max_mib: (RING_MEMORY_BYTES_MAX >> 20) as u32 };
    assert!(matches!(&rejected, AttachError::Rejected(found) if *found == expected), "{rejected}");
    assert!(rejected.to_string().contains("896 MiB of at most 1024"), "{rejected}");
    turn(&mut transport);
    attached.pop();
    turn(&mut transport);
    attach(8).expect("a detached thread frees its memory");
}
