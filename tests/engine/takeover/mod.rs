//! The takeover with real nodes. The simulator tests it under faults.

/// Runs tests of the calling module a second time, on clusters with bundles.
macro_rules! also_with_bundles {
    ($($test:ident),+ $(,)?) => {
        mod with_bundles {
            $(
                #[test]
                fn $test() {
                    crate::HAS_BUNDLES.set(true);
                    super::$test();
                }
            )+
        }
    };
}

mod batches;
mod bundled_nodes;
mod bundles;
mod callers;
mod charters;
mod checkpoints;
mod cores;
mod digests;
mod documented;
mod events;
mod evidence;
mod failures;
mod figures;
mod fixture;
mod host;
mod import;
mod lost_logs;
mod many_streams;
mod marks;
mod moments;
mod origins;
mod owned;
mod pages;
mod process;
mod reads;
mod repairs;
mod saves;
mod succession;
mod tables;
mod transactions;
mod users;
mod wrong_transactions;

use plimsoll::engine::{StopCause, SubmitFate, SubmitRefusal, Takeover, TakeoverErrorKind, TakeoverOptions};
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::types::Stamp;

use self::fixture::{Counter, Member, POISON, assert_equal_tables, commit, leader};
use crate::support::{wait_for, wait_for_some};
use crate::*;

also_with_bundles!(
    engines_take_turns_and_end_with_equal_tables,
    late_engine_starts_from_a_peers_checkpoint,
    full_log_delays_records_and_loses_none,
    failed_engine_is_replaced_while_its_node_runs,
    engine_and_node_in_separate_processes_survive_each_other,
);

/// The length of records that fill a small log quickly.
const LONG_BYTES: usize = 400_000;

fn small(nodes: u32, shards: u32) -> ClusterOptions {
    ClusterOptions { nodes, shards, segment_mib: 8, capacity_mib: 48, ..ClusterOptions::default() }
}

#[test]
fn engines_take_turns_and_end_with_equal_tables() {
    let cluster = with_streams("takeover-turns", small(3, 3));
    let prefer_2 = |options: &mut TakeoverOptions| {
        options.first_leader = Some(NodeId(2));
        options.first_leader_wait = 10 * PATIENCE;
    };
    // The other nodes elect their leaders first.
    let mut members = vec![Member::start(&cluster, 1, prefer_2), Member::start(&cluster, 3, prefer_2)];
    wait_for_some("an election", || members[0].takeover.leader());
    members.push(Member::start(&cluster, 2, prefer_2));
    let (first, epoch) = leader(&members);
    assert!(first == 2 || members[2].observed().led.first().is_some_and(|led| *led < epoch));

    // Stream 2 is idle, and two threads share stream 1.
    std::thread::scope(|scope| {
        for stream in [0, 1, 1] {
            let members = &members;
            scope.spawn(move || commit(members, stream, 200, 100));
        }
    });
    commit(&members, 0, 1, 5 << 20);
    assert_equal_tables(&members, 601);
    assert_eq!(members.iter().map(|member| member.observed().own).sum::<u64>(), 601);

    let (former, old_epoch) = leader(&members);
    let next = &members[(former + 1) % 3].takeover;
    wait_for("an engine that has caught up", || next.is_caught_up());
    wait_for_some("the requested lead", || {
        next.request_lead();
        next.leading().filter(|epoch| *epoch > old_epoch)
    });
    wait_for("the end of the tenure", || members[former].observed().stops.contains(&StopCause::Lost));
    assert_eq!(members[former].takeover.submit(SHARD, old_epoch, b"late"), Err(SubmitRefusal::NotLeading));
    commit(&members, 2, 10, 100);
    assert_equal_tables(&members, 611);

    drop(members.remove(leader(&members).0));
    let stamps = commit(&members, 1, 10, 100);
    assert_equal_tables(&members, 621);
    let ends = [0, 1].map(|at| members[at].observed().ends[..stamps[9].epoch.0 as usize].to_vec());
    assert_eq!(ends[0], ends[1]);
}

#[test]
fn late_engine_starts_from_a_peers_checkpoint() {
    let cluster = with_streams("takeover-late", small(3, 3));
    // The third shard is no stream. It must not keep the log from wrapping around.
    let two_streams = |options: &mut TakeoverOptions| options.streams = 2;
    let mut members = Vec::from([1, 2, 3].map(|id| Member::start(&cluster, id, two_streams)));
    wait_for("a leading engine", || members.iter().any(|member| member.takeover.leading().is_some()));
    members.pop();
    commit(&members, 1, 200, LONG_BYTES);
    members.push(Member::start(&cluster, 3, two_streams));
    assert_equal_tables(&members, 200);
    assert!(members[2].observed().loads > 0 && members[2].observed().applied.len() < 200);
    wait_for_some("the requested lead", || {
        members[2].takeover.request_lead();
        members[2].takeover.leading()
    });
    commit(&members, 0, 5, 100);
    assert_equal_tables(&members, 205);
}

#[test]
fn full_log_delays_records_and_loses_none() {
    let cluster = with_streams("takeover-full", small(1, 2));
    let members = [Member::start(&cluster, 1, |_| {})];
    let takeover = &members[0].takeover;
    members[0].observed().postpones_saves = true;
    let (_, epoch) = leader(&members);
    let bytes = vec![7; LONG_BYTES];
    let mut stamps: Vec<Stamp> = Vec::new();
    // The log is full when the engine was asked to save, and has postponed that, several times without any progress.
    let mut saves_at_progress = 0;
    while members[0].observed().saves < saves_at_progress + 3 {
        match takeover.try_submit(ShardId(stamps.len() as u32 % 2), epoch, &[b"head", &bytes]) {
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
    assert!(stamps.iter().all(|stamp| takeover.fate(*stamp) == SubmitFate::Safe));
    let observed = members[0].observed();
    assert_eq!((&observed.applied, &observed.stops[..]), (&stamps, &[StopCause::Stopping][..]));
}

#[test]
fn failed_engine_is_replaced_while_its_node_runs() {
    let cluster = with_streams("takeover-failed", small(3, 2));
    let mut members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, |_| {})).collect();
    let (at, stamp) = wait_for_some("a safe record", || {
        let (at, epoch) = leader(&members);
        let stamp = members[at].takeover.submit(SHARD, epoch, POISON).ok()?;
        (members[at].takeover.wait(stamp, PATIENCE) != SubmitFate::Dead).then_some((at, stamp))
    });
    let failed = members.remove(at);
    let failure = failed.takeover.failure().unwrap().to_string();
    assert_eq!(failure, format!("the engine's `apply` has failed: poisoned (record {stamp} of stream 0)"));
    assert_eq!(failed.takeover.fate(stamp), SubmitFate::Unknown);
    assert_eq!(failed.takeover.submit(SHARD, stamp.epoch, b"later"), Err(SubmitRefusal::NotLeading));
    commit(&members, 1, 3, 10);
    assert_equal_tables(&members, 4);
    assert_eq!(failed.takeover.stop(PATIENCE).unwrap_err().to_string(), failure);
}

#[test]
fn engine_and_node_in_separate_processes_survive_each_other() {
    let mut cluster = with_streams("takeover-socket", small(1, 2));
    assert!(cluster.config(NODE).takeover_options().unwrap_err().to_string().contains("engine.socket"));
    cluster.reconfigure(NODE, |it| it.engine.socket = Some(it.data_dir.with_extension("engines"))).unwrap();
    cluster.start(NODE).unwrap();
    cluster.await_leaders().unwrap();
    let options = cluster.config(NODE).takeover_options().unwrap();
    let members = [Member::beside(options.clone())];
    let before = commit(&members, 1, 5, 10);
    cluster.kill(NODE).unwrap();
    wait_for_some("the end of the tenure", || members[0].observed().stops.first().copied());
    cluster.start(NODE).unwrap();
    assert!(commit(&members, 1, 5, 10)[0].epoch > before[0].epoch);
    let digest = members[0].digest();
    drop(members);

    let members = [Member::beside(options)];
    leader(&members);
    assert_eq!((members[0].digest(), digest.records), (digest, 10));
}

#[test]
fn mistakes_are_named() {
    let cluster = with_streams("takeover-mistakes", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let refusal = |change: fn(&mut TakeoverOptions)| {
        let mut options = node.takeover_options();
        change(&mut options);
        let error = Takeover::new(options).unwrap_err();
        assert_eq!(error.kind(), TakeoverErrorKind::Invalid);
        error.to_string()
    };
    assert_eq!(refusal(|it| it.streams = 3), "`streams` is 3; give 1 to 2, the number of shards");
    assert!(refusal(|it| it.buffer_bytes = 0).starts_with("`buffer_bytes` is 0"));
    assert!(refusal(|it| it.patience = Duration::ZERO).starts_with("`patience` is 0ns"));
    assert!(refusal(|it| it.timeout = Duration::ZERO).starts_with("`timeout` is 0ns"));
    assert!(refusal(|it| it.spare_within = Some(Duration::ZERO)).starts_with("`spare_within` is 0ns"));
    assert!(refusal(|it| it.yield_after = Some(Duration::ZERO)).starts_with("`yield_after` is 0ns"));
    assert!(refusal(|it| it.first_leader = Some(NodeId(9))).starts_with("`first_leader` is node 9"));

    let members = [Member::beside(node.takeover_options())];
    let takeover = &members[0].takeover;
    let (_, epoch) = leader(&members);
    assert_eq!(takeover.submit(SHARD, epoch, b""), Err(SubmitRefusal::Size { len_bytes: 0, max: RECORD_BYTES_MAX }));
    let no_stream = SubmitRefusal::NoStream { stream: ShardId(2), streams: 2 };
    assert_eq!(takeover.submit(ShardId(2), epoch, b"x"), Err(no_stream));
    assert_eq!(takeover.submit(SHARD, epoch.next(), b"x"), Err(SubmitRefusal::NotLeading));
    assert_eq!(takeover.fate(Stamp::new(epoch.next(), Timestamp(2))), SubmitFate::Unknown);
    assert_eq!(takeover.start(Counter(Default::default())).unwrap_err().kind(), TakeoverErrorKind::Ended);
    assert_eq!(Takeover::new(node.takeover_options()).unwrap_err().kind(), TakeoverErrorKind::Occupied);
    assert_eq!(takeover.stop(PATIENCE), Ok(()));

    let mut options = node.takeover_options();
    options.streams = 1;
    let narrow = Member::beside(options);
    let failure = wait_for_some("the failure", || narrow.takeover.failure()).to_string();
    assert!(failure.starts_with("the log has a stream 1, but the engine has only 1 streams"), "{failure}");
    assert_eq!(narrow.takeover.wait_until_leading(PATIENCE), None);

    let orphan = Member::beside(node.takeover_options());
    drop(node);
    assert!(wait_for_some("the failure", || orphan.takeover.failure()).to_string().starts_with("the node has stopped"));
    assert_eq!(orphan.takeover.failure().unwrap().kind(), TakeoverErrorKind::NodeAway);
}

#[test]
fn documented_example_runs() {
    let source = include_str!("documented.rs").replace("pub(crate) ", "");
    assert!(include_str!("../../../docs/engines.md").contains(&format!("```rust,no_run\n{source}```")));
    let cluster = with_streams("takeover-documented", small(1, 1));
    cluster.create().unwrap();
    std::fs::copy(cluster.config_path(NODE), cluster.directory().join("node.toml")).unwrap();
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["takeover::documented_example", "--exact", "--nocapture", "--ignored"])
        .current_dir(cluster.directory())
        .output()
        .unwrap();
    assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("Safe\n"), "{output:?}");
}

#[test]
#[ignore = "the child process of the test above"]
fn documented_example() {
    if Path::new("node.toml").exists() {
        documented::main().unwrap();
    }
}
