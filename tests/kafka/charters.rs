//! Topics under files that differ from the catalog, and the id of a cluster.

use std::process::Command;

use plimsoll::client::{Client, Submit, SubmitOutcome};
use plimsoll::log::Reclaim;

use crate::harness::*;
use crate::space::{LAP, LONG, produce};

fn retain_quiet(config: &mut Config) {
    declare_topics(config);
    config.log.reclaim = Reclaim::Oldest;
    config.raft.balance_leaders = false;
    config.kafka.topics.get_mut("quiet").unwrap().retention_ms = 3_600_000;
}

#[test]
fn stale_file_of_the_leader_shortens_no_retention() {
    let mut cluster = start(&ClusterOptions { tune: retain_quiet, ..shape(3) });
    produce(&cluster, "quiet", 0..1);
    let stale = NodeId(3);
    cluster.reconfigure(stale, declare_topics).unwrap();
    restart(&mut cluster);
    let mut client = Client::connect(cluster.client_options()).unwrap();
    for shard in (2..8).map(ShardId) {
        wait_for(&cluster, "the transfer", || client.transfer(shard, stale, CROWDED_PATIENCE).ok());
    }
    produce(&cluster, "orders", 0..LAP + LAP / 4);
    assert!(retry(&cluster, |it| it.fetch("quiet", 0)) == Ok(batch(0..1, LONG)));
}

#[test]
fn restored_topic_keeps_its_records_without_a_gateway() {
    let shape = ClusterOptions { tune: retain_quiet, ..shape(1) };
    let lost = start(&shape);
    produce(&lost, "quiet", 0..1);
    let mut restored = create(&shape);
    let whole = restored.config(NodeId(1)).clone();
    restored.reconfigure(NodeId(1), |config| config.kafka = Default::default()).unwrap();
    for (command, cluster) in [("backup", &lost), ("restore", &restored)] {
        let (backup, config) = (lost.directory().join("backup"), cluster.config_path(NodeId(1)));
        let output = Command::new(PROGRAM).arg(command).arg(backup).arg("--config").arg(config).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    restored.start_all().unwrap();
    restored.await_leaders().unwrap();
    let mut client = Client::connect(restored.client_options()).unwrap();
    for _ in 0..LAP + LAP / 4 {
        wait_for(&restored, "a commit", || {
            client.submit(Submit::new(ShardId(0), &[7; LONG])).unwrap();
            let mut completions = Vec::new();
            while client.poll(CROWDED_PATIENCE, &mut completions) == 0 {}
            matches!(completions[0].outcome, SubmitOutcome::Committed { .. }).then_some(())
        });
    }
    restored.reconfigure(NodeId(1), |config| *config = whole).unwrap();
    restart(&mut restored);
    assert!(retry(&restored, |it| it.fetch("quiet", 0)) == Ok(batch(0..1, LONG)));
}

#[test]
fn each_founding_has_its_own_lasting_cluster_id() {
    let id_of = |cluster: &Cluster| {
        wait_for(cluster, "the id", || leader(cluster, "orders").metadata("orders").cluster_id).to_string()
    };
    let mut cluster = start(&shape(1));
    let first = id_of(&cluster);
    produce(&cluster, "orders", 0..LAP);
    restart(&mut cluster);
    assert_eq!(id_of(&cluster), first);
    cluster.kill(NodeId(1)).unwrap();
    std::fs::remove_dir_all(&cluster.config(NodeId(1)).data_dir).unwrap();
    plimsoll::Node::create(cluster.config(NodeId(1)), false).unwrap();
    restart(&mut cluster);
    assert_ne!(id_of(&cluster), first);
}
