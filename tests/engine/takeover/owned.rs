//! Streams that one thread owns.

use std::sync::atomic::{AtomicBool, Ordering};

use plimsoll::engine::{OwnedStream, SubmitFate, SubmitRefusal};
use plimsoll::types::Stamp;
use rustix::process::Signal;

use super::fixture::{Member, assert_equal_tables, commit, leader, start_with_sockets};
use super::{LONG_BYTES, small};
use crate::support::wait_for;
use crate::*;

also_with_bundles!(
    records_of_any_length_arrive_as_written_and_an_open_room_delays_nobody,
    mistakes_of_an_owner_are_named,
    owners_at_different_paces_lose_nothing_through_changes_of_the_leader,
    full_log_and_blocked_engine_delay_an_owner_and_lose_nothing,
    owned_stream_survives_a_kill_of_its_node,
    leader_passes_the_entries_of_other_clients_between_its_own,
    burst_into_a_long_buffer_waits_for_its_node,
);

/// Submits a record until it is safe.
fn commit_owned(members: &[Member], stream: &mut OwnedStream, record: &[u8]) -> Stamp {
    loop {
        let Ok(stamp) = stream.submit(leader(members).1, record) else { continue };
        match members[0].takeover.wait(stamp, PATIENCE) {
            SubmitFate::Safe => return stamp,
            fate => assert_eq!(fate, SubmitFate::Dead),
        }
    }
}

#[test]
fn records_of_any_length_arrive_as_written_and_an_open_room_delays_nobody() {
    let cluster = with_streams("owned-lengths", small(1, 2));
    let members = [Member::start(&cluster, 1, |_| {})];
    let takeover = &members[0].takeover;
    let mut stream = takeover.own_stream(ShardId(0)).unwrap();
    let (_, epoch) = leader(&members);
    let mut room = stream.reserve(epoch, 100).unwrap();
    room.write(2, b"room");
    room.write(0, b"a ");
    room.truncate(6);
    commit(&members, 1, 1, 1);
    room.publish().unwrap();
    stream.reserve(epoch, 5000).unwrap().write(0, &[9; 5000]);
    let records = [vec![1; 3 << 20], vec![2; stream.len_max()], vec![3; stream.len_max() + 1], vec![4]];
    let stamps = records.each_ref().map(|record| stream.submit(epoch, record).unwrap());
    drop(stream);
    commit(&members, 0, 1, 1);
    assert!(stamps.iter().all(|stamp| takeover.fate(*stamp) == SubmitFate::Safe));
    let expected = [&b"\0a room"[..], &records.concat(), b"\0"].concat();
    assert_eq!(members[0].digest().crc, crc32c::crc32c(&expected));
}

#[test]
fn mistakes_of_an_owner_are_named() {
    let cluster = with_streams("owned-mistakes", small(1, 2));
    let members = [Member::start(&cluster, 1, |options| options.buffer_bytes = 1)];
    let takeover = &members[0].takeover;
    let (_, epoch) = leader(&members);
    let mut stream = takeover.own_stream(ShardId(1)).unwrap();
    assert!(takeover.own_stream(ShardId(1)).unwrap_err().to_string().contains("has an owner"));
    assert!(takeover.own_stream(ShardId(2)).unwrap_err().to_string().contains("does not exist"));
    assert_eq!(takeover.submit(ShardId(1), epoch, b"x"), Err(SubmitRefusal::Owned { stream: ShardId(1) }));
    let max = stream.len_max();
    assert_eq!(stream.reserve(epoch, max + 1).unwrap_err(), SubmitRefusal::ExceedsRing { len_bytes: max + 1, max });
    assert!(matches!(stream.submit(epoch, b""), Err(SubmitRefusal::Size { .. })));
    assert_eq!(stream.submit(epoch.next(), b"x"), Err(SubmitRefusal::NotLeading));

    // The handle and its room outlive the takeover, and do not keep the next takeover from the node.
    let room = stream.reserve(epoch, 1).unwrap();
    takeover.stop(PATIENCE).unwrap();
    assert_eq!(room.publish(), Err(SubmitRefusal::NotLeading));
    assert!(takeover.own_stream(ShardId(0)).unwrap_err().to_string().contains("has ended"));
    let next = [Member::beside(members[0].node.as_ref().unwrap().takeover_options())];
    leader(&next);
    commit_owned(&next, &mut next[0].takeover.own_stream(ShardId(1)).unwrap(), b"x");
    assert_eq!(stream.submit(epoch, b"x"), Err(SubmitRefusal::NotLeading));
}

#[test]
fn owners_at_different_paces_lose_nothing_through_changes_of_the_leader() {
    let cluster = with_streams("owned-leaders", ClusterOptions { lanes: 2, ..small(3, 4) });
    let members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, |it| it.buffer_bytes = 1)).collect();
    let has_ended = AtomicBool::new(false);
    let work = |member: &Member, number: u32| {
        let mut stream = member.takeover.own_stream(ShardId(number)).unwrap();
        let mut safe = 0;
        while !has_ended.load(Ordering::Relaxed) {
            let Some(epoch) = member.takeover.wait_until_leading(Duration::from_millis(10)) else { continue };
            // The first streams submit bursts, and the last ones are parked between their records.
            let burst = (0..64 >> (2 * number)).map_while(|at| stream.submit(epoch, &vec![at as u8; 1 + 97 * at]).ok());
            let stamps: Vec<Stamp> = burst.collect();
            safe += stamps.iter().filter(|stamp| member.takeover.wait(**stamp, PATIENCE) == SubmitFate::Safe).count();
            std::thread::sleep(Duration::from_millis(u64::from(number * number)));
        }
        safe as u64
    };
    let safe = std::thread::scope(|scope| {
        let owners = members.iter().flat_map(|member| (0..4).map(move |number| (member, number)));
        let threads: Vec<_> = owners.map(|(member, number)| scope.spawn(move || work(member, number))).collect();
        for next in members.iter().cycle().take(4) {
            let own = next.observed().own;
            wait_for("records of the next leader", || {
                next.takeover.request_lead();
                next.observed().own > own + 500
            });
            next.takeover.cancel_lead_request();
        }
        has_ended.store(true, Ordering::Relaxed);
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_equal_tables(&members, safe);
}

#[test]
fn full_log_and_blocked_engine_delay_an_owner_and_lose_nothing() {
    let cluster = with_streams("owned-full", small(1, 2));
    let members = [Member::start(&cluster, 1, |_| {})];
    let takeover = &members[0].takeover;
    let (_, epoch) = leader(&members);
    let mut stream = takeover.own_stream(ShardId(1)).unwrap();
    // More than the buffer holds must commit while nothing is applied.
    members[0].observed().blocks = Some("apply");
    let mut stamps: Vec<Stamp> = (0..15).map(|at| stream.submit(epoch, &vec![at; LONG_BYTES]).unwrap()).collect();
    assert_eq!(takeover.wait_for_log(stamps[14], PATIENCE), SubmitFate::Safe);
    members[0].observed().postpones_saves = true;
    members[0].observed().blocks = None;
    let mut saves_at_progress = 0;
    while members[0].observed().saves < saves_at_progress + 3 {
        match stream.try_submit(epoch, &vec![stamps.len() as u8; LONG_BYTES]) {
            Ok(stamp) => {
                stamps.push(stamp);
                saves_at_progress = members[0].observed().saves;
            }
            Err(refusal) => {
                assert_eq!(refusal, SubmitRefusal::Busy);
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
    members[0].observed().postpones_saves = false;
    assert_eq!(takeover.stop(PATIENCE), Ok(()));
    let crc = (0..stamps.len()).fold(0, |crc, at| crc32c::crc32c_append(crc, &vec![at as u8; LONG_BYTES]));
    let observed = members[0].observed();
    assert_eq!((&observed.applied, observed.digest.crc), (&stamps, crc));
}

#[test]
fn owned_stream_survives_a_kill_of_its_node() {
    let mut cluster = with_streams("owned-restart", small(1, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let mut stream = members[0].takeover.own_stream(ShardId(1)).unwrap();
    let before = commit_owned(&members, &mut stream, b"before");
    cluster.kill(NODE).unwrap();
    wait_for("the end of the tenure", || !members[0].observed().stops.is_empty());
    cluster.start(NODE).unwrap();
    assert!(commit_owned(&members, &mut stream, b"after").epoch > before.epoch);
    assert_eq!(members[0].digest().crc, crc32c::crc32c(b"beforeafter"));
}

#[test]
fn leader_passes_the_entries_of_other_clients_between_its_own() {
    let mut cluster = with_streams("owned-foreign", small(1, 1));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let takeover = &members[0].takeover;
    let mut stream = takeover.own_stream(SHARD).unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    for _ in 0..20 {
        commit_owned(&members, &mut stream, b"own");
        // A change of the charter appends an entry.
        client.change_charter(SHARD, client::CharterChange::Keep, PATIENCE).unwrap();
        takeover.confirm_read(PATIENCE).unwrap();
    }
    assert_eq!(members[0].digest().crc, crc32c::crc32c(&b"own".repeat(20)));
}

#[test]
fn record_in_the_ring_of_a_killed_node_delays_no_later_tenure() {
    let mut cluster = with_streams("owned-dead-ring", small(1, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let mut stream = members[0].takeover.own_stream(ShardId(1)).unwrap();
    let epoch = commit_owned(&members, &mut stream, b"before").epoch;
    let room = stream.reserve(epoch, 1).unwrap();
    cluster.signal(NODE, Signal::STOP).unwrap();
    room.publish().unwrap();
    cluster.kill(NODE).unwrap();
    wait_for("the end of the tenure", || !members[0].observed().stops.is_empty());
    cluster.start(NODE).unwrap();
    assert!(commit(&members, 0, 1, 1)[0].epoch > epoch);
}

#[test]
fn streams_can_be_owned_again_as_soon_as_they_are_given_back() {
    const STREAMS: u32 = 24;
    let cluster = with_streams("owned-given-back", small(1, STREAMS));
    let members = [Member::start(&cluster, 1, |_| {})];
    let takeover = &members[0].takeover;
    let (_, epoch) = leader(&members);
    for number in (0..STREAMS).flat_map(|number| [number; 2]) {
        takeover.own_stream(ShardId(number)).unwrap().submit(epoch, b"x").unwrap();
    }
    assert_equal_tables(&members, (2 * STREAMS).into());
}

#[test]
fn open_room_and_a_stream_that_shares_its_buffer_do_not_wait_for_each_other() {
    const BUFFER_BYTES: usize = 256 << 10;
    // Stream 64 shares the buffer of stream 0.
    let mut cluster = with_streams("owned-shared", small(1, 65));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |options| {
        options.buffer_bytes = BUFFER_BYTES;
        options.timeout = PATIENCE;
    })];
    let takeover = &members[0].takeover;
    let (_, epoch) = leader(&members);
    let mut stream = takeover.own_stream(ShardId(64)).unwrap();
    let mut room = stream.reserve(epoch, 8).unwrap();
    room.write(0, b"reserved");
    let filling = vec![1; BUFFER_BYTES];
    cluster.signal(NODE, Signal::STOP).unwrap();
    takeover.try_submit(ShardId(0), epoch, &[&filling]).unwrap();
    let stamp = room.publish().unwrap();
    cluster.signal(NODE, Signal::CONT).unwrap();
    assert_eq!(takeover.wait(stamp, PATIENCE), SubmitFate::Safe);
    assert_eq!(members[0].digest().crc, crc32c::crc32c(&[&filling[..], b"reserved"].concat()));
}

#[test]
fn burst_into_a_long_buffer_waits_for_its_node() {
    let mut cluster = with_streams("owned-burst", small(1, 1));
    start_with_sockets(&mut cluster);
    let members =
        [Member::attach(&cluster, 1, |options| (options.buffer_bytes, options.timeout) = (64 << 20, PATIENCE))];
    let mut stream = members[0].takeover.own_stream(SHARD).unwrap();
    let epoch = commit_owned(&members, &mut stream, b"x").epoch;
    cluster.signal(NODE, Signal::STOP).unwrap();
    let stamps: Vec<Stamp> = std::iter::from_fn(|| stream.try_submit(epoch, b"x").ok()).collect();
    cluster.signal(NODE, Signal::CONT).unwrap();
    let expected = if cluster.config(NODE).engine.bundles { 32_768..=65_536 } else { 8192..=16_384 };
    assert!(expected.contains(&stamps.len()), "{}", stamps.len());
    assert_eq!(members[0].takeover.wait(stamps[stamps.len() - 1], PATIENCE), SubmitFate::Safe);
}
