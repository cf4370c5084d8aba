//! Tables of cases for [`decide`]. Node 1 decides, as one of three voters.

use super::super::recall::CharterWitnesses;
use super::*;
use crate::types::KeepRule::{self, Checkpointed, Oldest, Released};

fn nodes(ids: &[u32]) -> NodeSet {
    ids.iter().copied().map(NodeId).collect()
}

/// Returns the files of the nodes 1, 2 and so on: `o` says "oldest", `s` says "saved", `k` says "oldest" and reserves
/// the shard for Kafka, and `?` is unknown.
fn files(letters: &str) -> MemberFiles {
    let mut files = MemberFiles::default();
    for (id, letter) in (1..).zip(letters.chars()).filter(|(_, letter)| *letter != '?') {
        files.note(NodeId(id), letter == 's', letter == 'k');
    }
    files
}

fn leader() -> KeepFacts {
    KeepFacts {
        node: NodeId(1),
        leads: true,
        leader: Some(NodeId(1)),
        term: Term(7),
        level: ClusterLevel::Own,
        stated_level: ClusterLevel::Own,
        last: Index(100),
        members: nodes(&[1, 2, 3]),
        voters: nodes(&[1, 2, 3]),
        connected: nodes(&[2, 3]),
        is_registry: false,
        kafka_purpose: Purpose::Partition,
        has_records: true,
        has_probes: false,
        has_writer: false,
        last_state_part: None,
        serves_engine: false,
        has_takeover: false,
        has_bundles: false,
        has_had_checkpoint: false,
        is_registered: false,
        is_stream_open: false,
    }
}

fn follower() -> KeepFacts {
    KeepFacts { leads: false, leader: None, ..leader() }
}

/// Returns a first version on which all files have agreed.
fn declared(keeps: bool) -> Charter {
    Charter { revision: 1, keeps, files_keep: keeps, ..Charter::default() }
}

/// A name, the held charter, the files, the other facts, and the expected rule and revision.
type RuleCase = (&'static str, Charter, &'static str, KeepFacts, KeepRule, u32);

fn check(is_saved: bool, cases: &[RuleCase]) {
    for (name, held, letters, facts, rule, revision) in cases {
        let next = decide(*held, &files(letters), facts, || is_saved);
        assert_eq!((next.in_force.rule(), next.held.revision), (*rule, *revision), "{name}");
        let again = decide(next.held, &files(letters), facts, || is_saved);
        assert_eq!((again.held, again.in_force), (next.held, next.in_force), "{name}: a second review changes it");
    }
}

#[test]
fn records_of_the_last_release_beside_a_takeover_are_kept_at_the_new_level() {
    let beside = KeepFacts { serves_engine: true, has_takeover: true, ..leader() };
    let open = declared(true);
    #[rustfmt::skip]
    check(false, &[
        ("plain records",   open, "sss", beside,                                             Released,     2),
        ("last level",      open, "sss", KeepFacts { level: ClusterLevel::Last, ..beside },  Checkpointed, 1),
        ("no records",      open, "sss", KeepFacts { has_records: false, ..beside },         Checkpointed, 1),
        ("engine's stream", open, "sss", KeepFacts { is_stream_open: true, ..beside },       Checkpointed, 1),
        ("raw streams",     open, "sss", KeepFacts { has_takeover: false, ..beside },        Checkpointed, 1),
    ]);
}

#[test]
fn first_charter_drops_records_only_if_two_files_or_a_majority_say_so() {
    let none = Charter::default();
    let alone = KeepFacts { members: nodes(&[1]), voters: nodes(&[1]), ..leader() };
    #[rustfmt::skip]
    check(false, &[
        ("own file alone",       none, "o??",  follower(), Checkpointed, 0),
        ("leader's file alone",  none, "o??",  leader(),   Checkpointed, 0),
        ("confirmed",            none, "oo?",  follower(), Oldest,       0),
        ("contradicted",         none, "os?",  follower(), Checkpointed, 0),
        ("majority",             none, "oo?",  leader(),   Oldest,       1),
        ("one file keeps",       none, "oos",  leader(),   Checkpointed, 1),
        ("a stranger's file",    none, "ooos", leader(),   Oldest,       1),
        ("only voter",           none, "o",    alone,      Oldest,       1),
    ]);
}

#[test]
fn one_file_can_only_make_a_shard_keep_more() {
    let [oldest, saved] = [false, true].map(declared);
    let disputed = Charter { is_disputed: true, ..oldest };
    let pinned = Charter { is_pinned: true, ..saved };
    let cut_off = KeepFacts { connected: nodes(&[2]), ..leader() };
    #[rustfmt::skip]
    check(false, &[
        ("all drop",             oldest,   "ooo", leader(),   Oldest,       1),
        ("own file keeps",       oldest,   "soo", follower(), Checkpointed, 1),
        ("own file reserves",    oldest,   "koo", follower(), Released,     1),
        ("a peer's file keeps",  oldest,   "oso", leader(),   Checkpointed, 2),
        ("only a leader amends", oldest,   "oso", follower(), Oldest,       1),
        ("dispute lasts",        disputed, "oo?", leader(),   Checkpointed, 1),
        ("dispute ends",         disputed, "ooo", leader(),   Oldest,       2),
        ("own file drops",       saved,    "oss", leader(),   Checkpointed, 1),
        ("a file is unknown",    saved,    "oo?", leader(),   Checkpointed, 1),
        ("a member is away",     saved,    "ooo", cut_off,    Checkpointed, 1),
        ("a follower waits",     saved,    "ooo", follower(), Checkpointed, 1),
        ("all files change",     saved,    "ooo", leader(),   Oldest,       2),
        ("pinned",               pinned,   "ooo", leader(),   Checkpointed, 2),
    ]);
}

#[test]
fn use_of_a_shard_changes_its_rule() {
    let [oldest, saved] = [false, true].map(declared);
    let topic = Charter { purpose: Purpose::Partition, ..oldest };
    let machine = Charter { purpose: Purpose::Machine, ..saved };
    let plain = Charter { purpose: Purpose::Plain, ..saved };
    let given_up = Charter { given_up: Index(50), ..saved };
    let state = KeepFacts { last_state_part: Some(Index(50)), ..leader() };
    let engine = KeepFacts { serves_engine: true, ..leader() };
    let opened = KeepFacts { is_stream_open: true, ..engine };
    #[rustfmt::skip]
    check(false, &[
        ("earlier topic",        oldest,   "kk?", leader(), Released,     2),
        ("topic without files",  topic,    "ooo", leader(), Released,     1),
        ("stored state",         saved,    "sss", state,    Released,     2),
        ("state given up",       given_up, "sss", state,    Checkpointed, 1),
        ("machine has no state", machine,  "sss", leader(), Released,     1),
        ("plain beside engine",  plain,    "sss", engine,   Released,     1),
        ("machine has claimed",  machine,  "sss", engine,   Released,     1),
        ("stream was opened",    machine,  "sss", opened,   Checkpointed, 2),
    ]);
}

#[test]
fn first_checkpoint_of_a_takeover_makes_its_streams_keep_records() {
    let oldest = declared(false);
    let raw = KeepFacts { serves_engine: true, is_registered: true, ..leader() };
    let takeover = KeepFacts { has_takeover: true, ..raw };
    let beside = KeepFacts { is_registered: false, has_records: false, ..takeover };
    check(false, &[("not saved", oldest, "ooo", takeover, Oldest, 2)]);
    #[rustfmt::skip]
    check(true, &[
        ("saved",      oldest, "ooo", takeover, Checkpointed, 2),
        ("raw stream", oldest, "ooo", raw,      Oldest,       2),
        ("no stream",  oldest, "ooo", beside,   Oldest,       1),
    ]);
}

#[test]
fn no_file_and_no_checkpoint_lets_records_go_under_a_lost_charter() {
    let lost = declared(false).lost();
    let engine = KeepFacts { serves_engine: true, ..leader() };
    let stream = KeepFacts { is_registered: true, ..engine };
    #[rustfmt::skip]
    check(true, &[
        ("not yet declared", Charter::default().lost(), "ooo", follower(), Released,     0),
        ("all files drop",   lost,                      "ooo", leader(),   Released,     1),
        ("beside an engine", lost,                      "sss", engine,     Released,     1),
        ("a stream",         lost,                      "ooo", stream,     Checkpointed, 2),
    ]);
}

#[test]
fn lost_charter_returns_from_the_leader_or_from_voters_in_every_majority() {
    let unknown = Charter::default().lost();
    let outdated = declared(false);
    let pinned = Charter { keeps: true, is_pinned: true, ..outdated }.next_version(Term(5));
    let led = KeepFacts { leader: Some(NodeId(2)), ..follower() };
    let recall = |stated: [Charter; 2], facts: &KeepFacts| {
        let mut witnesses = CharterWitnesses::default();
        for (node, charter) in [2, 3].map(NodeId).into_iter().zip(stated) {
            witnesses.note(node, charter);
        }
        witnesses.recall(unknown, facts)
    };
    assert_eq!(recall([pinned, unknown], &led), pinned);
    assert_eq!(recall([pinned, outdated], &follower()), pinned);
    assert_eq!(recall([outdated, pinned], &leader()), pinned);
    assert_eq!(recall([unknown, outdated], &follower()), unknown);
    assert_eq!(recall([unknown, outdated], &led), unknown);
    for stated in [[unknown, outdated], [unknown, unknown]] {
        let declared = recall(stated, &leader());
        assert!(declared.is_lost() && declared > pinned, "{declared:?}");
    }
}
