//! Bundles and their own rules. The tests that `also_with_bundles` names show that all other guarantees stay.

use plimsoll::client::ring::Replica;
use plimsoll::engine::{SubmitFate, SubmitRefusal, Takeover, TakeoverOptions};
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::types::Stamp;
use rustix::process::Signal;

use super::fixture::{Member, assert_equal_tables, commit, leader, start_with_sockets};
use super::many_streams::entries;
use super::reads::is_stopped;
use super::{LONG_BYTES, small};
use crate::support::{wait_for, wait_for_some};
use crate::*;

fn with_bundles(name: &str, shape: ClusterOptions) -> Cluster {
    HAS_BUNDLES.set(true);
    with_streams(name, shape)
}

/// Stops the only node, so that nothing commits.
fn stop_node(cluster: &mut Cluster) {
    cluster.signal(NODE, Signal::STOP).unwrap();
    wait_for("a stopped node", || is_stopped(cluster.pid(NODE).unwrap()));
}

#[test]
fn waiting_transactions_of_all_streams_share_an_entry() {
    const STREAMS: u32 = 1024;
    let mut cluster = with_bundles("bundles-share", small(1, 1));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |options| (options.streams, options.timeout) = (STREAMS, PATIENCE))];
    let takeover = &members[0].takeover;
    let epoch = commit(&members, STREAMS - 1, 1, 1)[0].epoch;
    let before = entries(&cluster, 1);
    for stream in 0..100 {
        commit(&members, 10 * stream, 1, 64);
    }
    assert_eq!(entries(&cluster, 1) - before, 100, "a lone transaction is one entry, whatever its stream");

    stop_node(&mut cluster);
    let stamps: Vec<Stamp> = (0..STREAMS).map(|it| takeover.submit(ShardId(it), epoch, &[7; 64]).unwrap()).collect();
    cluster.signal(NODE, Signal::CONT).unwrap();
    assert!(stamps.iter().all(|stamp| takeover.wait(*stamp, PATIENCE) == SubmitFate::Safe));
    let used = entries(&cluster, 1) - before - 100;
    assert!((2..=10).contains(&used), "{used} entries");
    let observed = members[0].observed();
    assert_eq!(observed.applied[101..], stamps);
    assert!(observed.streams[101..].iter().map(|stream| stream.0).eq(0..STREAMS));
}

#[test]
fn each_stream_has_its_own_limits() {
    const BUFFER_BYTES: usize = 200_000;
    let mut cluster = with_bundles("bundles-limits", small(1, 1));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |options| {
        options.streams = 100;
        options.buffer_bytes = BUFFER_BYTES;
        options.timeout = PATIENCE;
    })];
    let takeover = &members[0].takeover;
    let epoch = commit(&members, 0, 1, 1)[0].epoch;
    stop_node(&mut cluster);
    let fill = |stream: u32, len_bytes: usize| {
        let bytes = vec![1; len_bytes];
        let count = std::iter::from_fn(|| takeover.try_submit(ShardId(stream), epoch, &[&bytes]).ok()).count();
        assert_eq!(takeover.try_submit(ShardId(stream), epoch, &[&bytes]), Err(SubmitRefusal::Busy));
        count
    };
    assert_eq!([fill(0, 1), fill(64, 1)], [8192; 2]);
    assert_eq!([fill(1, 1000), fill(65, 50_000), fill(2, BUFFER_BYTES + 1)], [200, 4, 1]);
    cluster.signal(NODE, Signal::CONT).unwrap();
    commit(&members, 0, 1, 1);
    assert_eq!(members[0].digest().records, 2 * 8192 + 205 + 2);
}

#[test]
fn longest_record_travels_between_short_ones() {
    let cluster = with_bundles("bundles-longest", ClusterOptions { capacity_mib: 160, ..small(2, 1) });
    let members = [1, 2].map(|id| Member::start(&cluster, id, |options| options.streams = 9));
    let (at, epoch) = leader(&members);
    let takeover = &members[at].takeover;
    let records = [vec![1; 5], vec![2; RECORD_BYTES_MAX], vec![3; 2 << 20], vec![4; 3], vec![5; 40_000]];
    let submit = |(stream, bytes): (u32, &Vec<u8>)| takeover.submit(ShardId(stream), epoch, bytes).unwrap();
    let stamps: Vec<Stamp> = (4..).zip(&records).map(submit).collect();
    assert_equal_tables(&members, 5);
    let observed = members[1 - at].observed();
    assert_eq!((&observed.applied, observed.digest.crc), (&stamps, crc32c::crc32c(&records.concat())));
    assert!(observed.streams.iter().map(|stream| stream.0).eq(4..9));
}

#[test]
fn hundred_threads_lose_nothing_through_changes_of_the_leader() {
    const THREADS: u32 = 100;
    let cluster = with_bundles("bundles-threads", small(3, 1));
    let members = [1, 2, 3].map(|id| Member::start(&cluster, id, |options| options.streams = THREADS / 2));
    let safe = std::thread::scope(|scope| {
        let work = |number: u32| {
            let members = &members;
            scope.spawn(move || (0..40).map(|_| commit(members, number / 2, 5, 1 + 37 * number as usize).len()).sum())
        };
        let threads: Vec<_> = (0..THREADS).map(work).collect();
        for next in members.iter().cycle().take_while(|_| threads.iter().any(|thread| !thread.is_finished())) {
            let own = next.observed().own;
            wait_for("records of the next leader", || {
                next.takeover.request_lead();
                next.observed().own > own + 500 || threads.iter().all(|thread| thread.is_finished())
            });
            next.takeover.cancel_lead_request();
        }
        threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<usize>>()
    });
    assert_equal_tables(&members, safe.iter().sum::<usize>() as u64);
}

#[test]
fn log_remembers_the_number_of_streams_after_it_has_wrapped_around() {
    let mut cluster = with_bundles("bundles-declared", small(1, 1));
    start_with_sockets(&mut cluster);
    let attach = |cluster: &Cluster, streams| Member::attach(cluster, 1, |options| options.streams = streams);
    commit(&[attach(&cluster, 3)], 2, 1, 1);
    // The number can grow.
    commit(&[attach(&cluster, 5)], 0, 200, LONG_BYTES);
    cluster.kill(NODE).unwrap();
    cluster.start(NODE).unwrap();
    let narrow = attach(&cluster, 4);
    let failure = wait_for_some("the failure", || narrow.takeover.failure()).to_string();
    assert!(failure.starts_with("the log has a stream 4, but the engine has only 4 streams"), "{failure}");
    drop(narrow);
    let members = [attach(&cluster, 5)];
    commit(&members, 4, 1, 1);
    assert_eq!((members[0].digest().records, members[0].observed().loads), (202, 1));
}

#[test]
fn contradicting_engines_and_raw_replicas_are_refused() {
    let mut cluster = with_bundles("bundles-refused", small(1, 1));
    start_with_sockets(&mut cluster);
    let refusal = |has_bundles: bool, change: fn(&mut TakeoverOptions)| {
        let mut config = cluster.config(NODE).clone();
        config.engine.bundles = has_bundles;
        let mut options = config.takeover_options().unwrap();
        change(&mut options);
        Takeover::new(options).unwrap_err().to_string()
    };
    assert_eq!(refusal(true, |it| it.streams = 65_537), "`streams` is 65537; give 1 to 65536");
    let other = refusal(false, |_| {});
    assert!(
        other.starts_with("the engine's configuration has engine.bundles = false, but node 1 runs with"),
        "{other}"
    );

    commit(&[Member::attach(&cluster, 1, |_| {})], 0, 1, 1);
    let ring = Attachment::connect(socket(&cluster), options(&cluster, 5)).unwrap();
    let mut replica = Replica::new([ring], 1 << 20);
    let error = wait_for_some("an error", || replica.poll(|_, _, _| panic!("a bundle is no record")).err());
    assert!(error.to_string().contains("it is a bundle"), "{error}");
}
