//! Clusters that begin from an existing database, with nodes and engines in processes of their own.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use plimsoll::checkpoint::CheckpointStore;
use plimsoll::engine::Bookmark;
use plimsoll::log::Reclaim;
use plimsoll::node::{ImportError, Node};

use super::fixture::{Member, Observed};
use super::process::{TABLE, TakeoverProcess};
use super::small;
use crate::support::{KillOnDrop, wait_for};
use crate::*;

/// Writes a database whose table has this number.
pub(super) fn database(cluster: &Cluster, name: &str, number: &str) -> PathBuf {
    let directory = cluster.directory().join(name);
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join(TABLE), number).unwrap();
    fs::write(directory.join("an empty file"), "").unwrap();
    directory
}

fn with_sockets(name: &str, nodes: u32) -> Cluster {
    let mut cluster = with_streams(name, ClusterOptions { lanes: 2, ..small(nodes, 3) });
    for id in cluster.ids() {
        cluster.reconfigure(id, |it| it.engine.socket = Some(it.data_dir.with_extension("engines"))).unwrap();
    }
    cluster
}

fn command(cluster: &Cluster, id: u32, words: &[&str]) -> Command {
    let mut command = Command::new(cluster.program());
    command.args(words).arg("--config").arg(cluster.config_path(NodeId(id)));
    command
}

fn import(cluster: &Cluster, id: u32, database: &Path) -> Output {
    command(cluster, id, &["import"]).arg(database).output().unwrap()
}

/// Imports a database, and returns the id that the command prints.
#[track_caller]
fn imported(cluster: &Cluster, id: u32, database: &Path) -> String {
    let output = import(cluster, id, database);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().split(' ').nth(2).unwrap().to_owned()
}

#[track_caller]
fn assert_refused(output: &Output, parts: &[&str]) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(parts.iter().all(|part| error.contains(part)), "{error} lacks one of {parts:?}");
}

fn start_engine(cluster: &Cluster, id: u32) -> TakeoverProcess {
    TakeoverProcess::start(&std::env::current_exe().unwrap(), cluster, id)
}

#[test]
fn every_engine_begins_with_the_database_also_on_an_emptied_node() {
    let mut cluster = with_sockets("import-all", 3);
    let database = database(&cluster, "database", "100");
    imported(&cluster, 2, &database);
    fs::remove_dir_all(&database).unwrap();
    cluster.start_all().unwrap();
    let mut engines = Vec::from([1, 2, 3].map(|id| start_engine(&cluster, id)));
    for engine in &engines {
        assert_eq!(engine.next_line(), "loaded 100");
    }
    assert_eq!(engines[0].ask("count 105"), "at 105");
    assert_eq!(engines[2].ask("await 105"), "at 105");

    // The engine starts before its node is a member, and so before the node has a log or a checkpoint.
    let emptied = NodeId(3);
    engines.pop();
    cluster.kill(emptied).unwrap();
    fs::remove_dir_all(&cluster.config(emptied).data_dir).unwrap();
    cluster.start(emptied).unwrap();
    let mut engine = start_engine(&cluster, 3);
    assert_eq!(engine.ask("await 0"), "at 0");
    let replaced = command(&cluster, 1, &["members", "replace", "3"]).output().unwrap();
    assert!(replaced.status.success(), "{replaced:?}");
    assert_eq!(engine.next_line(), "loaded 100");
    assert_eq!(engine.ask("count 107"), "at 107");
    assert_eq!(engines[1].ask("await 107"), "at 107");
}

#[test]
fn durable_engine_gets_a_bookmark_of_the_new_cluster_without_a_record() {
    let mut cluster = with_sockets("import-bookmark", 1);
    let database = database(&cluster, "database", "100");
    fs::write(database.join("digest"), "100 0").unwrap();
    imported(&cluster, 1, &database);
    cluster.start(NODE).unwrap();
    let mut options = cluster.config(NODE).takeover_options().unwrap();
    options.may_lead = false;
    let member = Member::with_tables(options, Observed { bookmark: Some(Bookmark::default()), ..Observed::default() });
    wait_for("a bookmark", || member.observed().bookmark.is_some_and(|bookmark| bookmark.history != 0));
    assert_eq!(member.digest().records, 100);
}

#[test]
fn engines_load_nothing_after_a_refused_import() {
    let mut cluster = with_sockets("import-refused", 3);
    cluster.skip_create();
    assert_refused(&import(&cluster, 1, &cluster.directory().join("missing")), &["cannot read"]);
    cluster.start_all().unwrap();
    let mut engine = start_engine(&cluster, 2);
    assert_eq!(engine.ask("await 0"), "at 0");

    cluster.kill(NODE).unwrap();
    imported(&cluster, 1, &database(&cluster, "right", "100"));
    cluster.start(NODE).unwrap();
    assert_eq!((engine.next_line().as_str(), engine.ask("count 101").as_str()), ("loaded 100", "at 101"));
}

#[test]
fn engine_waits_for_a_lost_checkpoint_instead_of_beginning_empty() {
    let mut cluster = with_sockets("import-lost", 2);
    let database = database(&cluster, "database", "100");
    imported(&cluster, 1, &database);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    fs::remove_dir_all(cluster.config(NODE).checkpoints()).unwrap();
    cluster.start(NODE).unwrap();
    let mut engine = start_engine(&cluster, 1);
    assert_eq!(engine.ask("await 0"), "at 0");
    cluster.start(NodeId(2)).unwrap();
    assert_eq!(engine.next_line(), "loaded 100");
}

#[test]
fn backup_of_an_imported_cluster_has_the_database() {
    let mut cluster = with_sockets("import-backup", 1);
    imported(&cluster, 1, &database(&cluster, "database", "100"));
    cluster.start(NODE).unwrap();
    let mut engine = start_engine(&cluster, 1);
    assert_eq!((engine.next_line().as_str(), engine.ask("count 101").as_str()), ("loaded 100", "at 101"));
    let backup = cluster.directory().join("backup");
    let output = command(&cluster, 1, &["backup"]).arg(&backup).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let mut restored = with_sockets("import-restored", 1);
    // The engine gets further streams.
    restored.reconfigure(NODE, |config| config.shards += 2).unwrap();
    Node::restore(&backup, restored.config(NODE), false).unwrap();
    restored.start(NODE).unwrap();
    let mut engine = start_engine(&restored, 1);
    assert_eq!((engine.next_line().as_str(), engine.ask("await 101").as_str()), ("loaded 100", "at 101"));
}

#[test]
fn bad_databases_are_refused_before_anything_is_written() {
    type Spoil = fn(&Path) -> std::io::Result<()>;
    let cluster = with_sockets("import-bad", 1);
    let cases: [(&str, Spoil, &str); 7] = [
        ("below", |path| fs::create_dir(path), "is no regular file"),
        ("manifest", |path| fs::write(path, ""), "a name that checkpoints reserve"),
        ("replica", |path| fs::write(path, ""), "a name that checkpoints reserve"),
        ("two\nlines", |path| fs::write(path, ""), "not one line of UTF-8"),
        ("dangling", |path| symlink("nowhere", path), "cannot read"),
        ("missing", |path| fs::remove_dir_all(path.parent().unwrap()), "cannot read"),
        (
            "empty",
            |path| fs::read_dir(path.parent().unwrap())?.try_for_each(|it| fs::remove_file(it?.path())),
            "is empty",
        ),
    ];
    for (at, (name, spoil, what)) in cases.into_iter().enumerate() {
        let database = database(&cluster, &format!("database-{at}"), "1");
        spoil(&database.join(name)).unwrap();
        assert_refused(&import(&cluster, 1, &database), &[database.to_str().unwrap(), what]);
        assert!(!cluster.config(NODE).data_dir.exists(), "{name}");
    }
}

#[test]
fn unfit_configurations_and_used_directories_are_refused() {
    type Change = fn(&mut Config);
    let cluster = with_sockets("import-unfit", 3);
    let database = database(&cluster, "database", "1");
    let changes: [(Change, &str); 3] = [
        (|config| config.engine.streams = false, "engine.streams"),
        (|config| config.log.reclaim = Reclaim::Oldest, "log.reclaim"),
        (|config| config.members[0].role = plimsoll::config::MemberRole::Learner, "a learner"),
    ];
    for (change, key) in changes {
        let mut config = cluster.config(NODE).clone();
        change(&mut config);
        let error = Node::import(&database, &config, false).unwrap_err();
        assert!(matches!(error, ImportError::Config(_)) && error.to_string().contains(key), "{error}");
    }
    drop(cluster.embed(NODE).unwrap());
    imported(&cluster, 2, &database);
    for id in [1, 2] {
        assert_refused(&import(&cluster, id, &database), &["already holds a log; nothing was changed"]);
    }
    let data_dir = &cluster.config(NodeId(3)).data_dir;
    fs::rename(&database, data_dir).unwrap();
    assert_refused(&import(&cluster, 3, data_dir), &["is not empty"]);
    assert_eq!(fs::read_dir(data_dir).unwrap().count(), 2);
}

/// Adds a large file with this name, starts an import, and returns when that has begun to copy the file.
fn long_import(cluster: &Cluster, database: &Path, large: &str) -> KillOnDrop {
    fs::File::create(database.join(large)).unwrap().set_len(4 << 30).unwrap();
    let child = command(cluster, 1, &["import"]).arg(database).stderr(Stdio::piped()).spawn().unwrap();
    let child = KillOnDrop(child);
    let copy = cluster.config(NODE).checkpoints().join("0000000001.unfinished");
    wait_for("the copy", || {
        fs::read_dir(&copy).into_iter().flatten().flatten().any(|it| it.path().join(large).exists())
    });
    child
}

#[test]
fn interrupted_import_starts_no_node_and_can_be_repeated() {
    let cluster = with_sockets("import-killed", 1);
    let database = database(&cluster, "database", "100");
    drop(long_import(&cluster, &database, "first"));
    fs::remove_file(database.join("first")).unwrap();
    assert_refused(&command(&cluster, 1, &["node"]).output().unwrap(), &["has not finished", "`import`"]);

    let mut changed = long_import(&cluster, &database, "second");
    fs::File::options().append(true).open(database.join(TABLE)).unwrap().write_all(b"0").unwrap();
    fs::File::create(database.join("second")).unwrap();
    let error = std::io::read_to_string(changed.stderr.take().unwrap()).unwrap();
    assert!(error.contains("has changed during the import"), "{error}");

    imported(&cluster, 1, &database);
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    assert!(store.directory().join("founding").exists());
    assert_eq!(fs::read_dir(store.directory()).unwrap().count(), 2, "the remains are deleted");
    assert_eq!(fs::read_to_string(store.newest().unwrap().unwrap().path().join(TABLE)).unwrap(), "1000");
    drop(cluster.embed(NODE).unwrap());
}
