//! A node and its engine as two users, with the modes that the shipped units give. Needs root.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;
use std::process::{Command, Output};

use plimsoll::checkpoint::CheckpointStore;
use plimsoll::config::LinkKind;

use super::process::{TABLE, TakeoverProcess};
use super::small;
use crate::support::{require_success, wait_for};
use crate::*;

const NODE_UNIT: &str = include_str!("../../../deploy/plimsoll.service");
const ENGINE_UNIT: &str = include_str!("../../../deploy/plimsoll-engine.service");

/// The ids of the two users, and of their own groups.
const NODE_USER: u32 = 64_901;
const ENGINE_USER: u32 = 64_902;

fn mode_in(unit: &str, key: &str) -> u32 {
    let value = unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap();
    u32::from_str_radix(value, 8).unwrap()
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Nodes that run as [`NODE_USER`].
struct Deployment {
    cluster: Cluster,
    /// Runs this test program as [`ENGINE_USER`].
    engine: PathBuf,
}

impl Deployment {
    /// Starts no node. Skips the test if this process cannot change users.
    fn new(name: &str, nodes: u32) -> Option<Deployment> {
        let ids = [format!("--reuid={NODE_USER}"), format!("--regid={NODE_USER}")];
        require_success("root and setpriv", Command::new("setpriv").args(ids).args(["--clear-groups", "true"]))?;
        let mut cluster =
            with_streams(name, ClusterOptions { sealed: false, links: vec![LinkKind::Tcp], ..small(nodes, 2) });
        set_mode(cluster.directory(), 0o755);
        for id in cluster.ids() {
            let data_dir = cluster.config(id).data_dir.clone();
            let runtime = data_dir.with_extension("run");
            for (directory, key) in [(&data_dir, "StateDirectoryMode"), (&runtime, "RuntimeDirectoryMode")] {
                fs::create_dir(directory).unwrap();
                chown(directory, Some(NODE_USER), Some(NODE_USER)).unwrap();
                set_mode(directory, mode_in(NODE_UNIT, key));
            }
            cluster.reconfigure(id, |config| config.engine.socket = Some(runtime.join("engine"))).unwrap();
            set_mode(cluster.config_path(id), 0o644);
        }
        let node = script(&cluster, cluster.program(), NODE_USER, NODE_UNIT);
        cluster.set_program(&node);
        cluster.skip_create();
        let engine = script(&cluster, &std::env::current_exe().unwrap(), ENGINE_USER, ENGINE_UNIT);
        Some(Deployment { cluster, engine })
    }

    fn start_engine(&self, id: u32) -> TakeoverProcess {
        TakeoverProcess::start(&self.engine, &self.cluster, id)
    }

    /// Runs `plimsoll create` as the node's user.
    fn create(&self) {
        let mut create = Command::new(self.cluster.program());
        assert!(
            create
                .args(["create", "--empty", "--config"])
                .arg(self.cluster.config_path(NODE))
                .status()
                .unwrap()
                .success()
        );
    }

    /// Runs `plimsoll import` as the node's user.
    fn import(&self, id: NodeId, database: &Path) -> Output {
        let mut import = Command::new(self.cluster.program());
        import.arg("import").arg(database).arg("--config").arg(self.cluster.config_path(id)).output().unwrap()
    }

    fn checkpoints(&self, id: u32) -> PathBuf {
        self.cluster.config(NodeId(id)).checkpoints()
    }

    /// Lets the engine of node 1 count to a number, and waits for a checkpoint with it. Returns its directory.
    fn save_at(&self, engine: &mut TakeoverProcess, number: u64) -> PathBuf {
        assert_eq!(engine.ask(&format!("count {number}")), format!("at {number}"));
        engine.ask("save");
        let store = CheckpointStore::new(self.checkpoints(1));
        support::wait_for_some("the checkpoint", || {
            let newest = store.newest().unwrap()?;
            let saved = fs::read_to_string(newest.path().join(TABLE)).unwrap();
            (saved == number.to_string()).then(|| newest.path().to_owned())
        })
    }
}

/// Writes a script that runs a program as a user of the node's group, with the umask of a unit. The program is passed
/// as a descriptor, because the user may be unable to reach its directory.
fn script(cluster: &Cluster, program: &Path, user: u32, unit: &str) -> PathBuf {
    let path = cluster.directory().join(format!("as-{user}"));
    let text = format!(
        "#!/bin/sh\numask {:o}\nexec setpriv --reuid={user} --regid={user} --groups={NODE_USER} --pdeathsig=keep \
         /proc/self/fd/9 \"$@\" 9<'{}'\n",
        mode_in(unit, "UMask"),
        program.display()
    );
    // A script that this process has had open for writing can be busy in a child of another test.
    let written =
        Command::new("sh").args(["-c", r#"printf %s "$1" >"$0" && chmod 755 "$0""#]).arg(&path).arg(text).status();
    assert!(written.unwrap().success());
    path
}

#[test]
fn node_deletes_checkpoints_of_another_user_who_cannot_read_the_log() {
    let Some(mut deployment) = Deployment::new("users-delete", 1) else { return };
    deployment.create();
    deployment.cluster.start(NODE).unwrap();
    let mut engine = deployment.start_engine(1);
    assert_eq!(engine.next_line(), "loaded nothing");
    let saved = [1, 2, 3].map(|number| deployment.save_at(&mut engine, number));
    wait_for("the deletion of the oldest checkpoint", || !saved[0].exists());

    let lane = deployment.cluster.lane_directories(NODE).remove(0);
    let segment = fs::read_dir(&lane).unwrap().next().unwrap().unwrap().path();
    let data_dir = &deployment.cluster.config(NODE).data_dir;
    for private in [data_dir, &data_dir.join("identity.toml"), &lane, &segment] {
        assert_eq!(engine.ask(&format!("read {}", private.display())), "Err(PermissionDenied)", "{private:?}");
    }

    assert_eq!(engine.ask("crash"), "crashes");
    drop(engine);
    let mut engine = deployment.start_engine(1);
    assert_eq!(engine.next_line(), "loaded 3");
    deployment.save_at(&mut engine, 4);
    wait_for("only two checkpoints and their label", || fs::read_dir(deployment.checkpoints(1)).unwrap().count() == 3);
}

#[test]
fn closed_data_directory_refuses_the_takeover_with_a_remedy() {
    let Some(mut deployment) = Deployment::new("users-closed", 1) else { return };
    let data_dir = deployment.cluster.config(NODE).data_dir.clone();
    set_mode(&data_dir, 0o700);
    deployment.create();
    deployment.cluster.start(NODE).unwrap();
    let refusal = deployment.start_engine(1).next_line();
    assert!(
        refusal.starts_with(&format!("refused: cannot use the checkpoints in {}/", data_dir.display())),
        "{refusal}"
    );
    assert!(refusal.contains(&format!("`chmod g+x {}`", data_dir.display())), "{refusal}");
    set_mode(&data_dir, 0o710);
    assert_eq!(deployment.start_engine(1).next_line(), "loaded nothing");
}

#[test]
fn node_opens_a_data_directory_that_it_creates() {
    let Some(mut deployment) = Deployment::new("users-created", 1) else { return };
    deployment.cluster.reconfigure(NODE, |config| config.data_dir.push("below/data")).unwrap();
    deployment.create();
    deployment.cluster.start(NODE).unwrap();
    let mut engine = deployment.start_engine(1);
    assert_eq!(engine.next_line(), "loaded nothing");
    deployment.save_at(&mut engine, 1);
}

/// The node reads a checkpoint of its engine, and the peer's engine reads the fetched copy.
#[test]
fn checkpoints_pass_between_users_and_nodes() {
    let Some(mut deployment) = Deployment::new("users-fetch", 2) else { return };
    let database = super::import::database(&deployment.cluster, "database", "100");
    set_mode(&database.join(TABLE), 0o600);
    let refusal = String::from_utf8(deployment.import(NODE, &database).stderr).unwrap();
    assert!(refusal.contains(&format!("cannot read {}/{TABLE}: Permission denied", database.display())), "{refusal}");
    let owner = format!("{NODE_USER}:{NODE_USER}");
    assert!(Command::new("chown").args(["--recursive", &owner]).arg(&database).status().unwrap().success());
    let output = deployment.import(NODE, &database);
    assert!(output.status.success(), "{output:?}");
    deployment.cluster.start_all().unwrap();
    let mut engine = deployment.start_engine(1);
    assert_eq!(engine.next_line(), "loaded 100");
    deployment.save_at(&mut engine, 102);

    // A removal fails if the running node adds a file meanwhile.
    wait_for("the removal of the checkpoints", || fs::remove_dir_all(deployment.checkpoints(2)).is_ok());
    // The node may have fetched the imported checkpoint before.
    let has_checkpoint = || CheckpointStore::new(deployment.checkpoints(2)).newest().is_ok_and(|it| it.is_some());
    wait_for("a fetch", has_checkpoint);
    assert_eq!(deployment.start_engine(2).next_line(), "loaded 102");
}
