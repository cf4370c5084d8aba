//! Shards and their leaders: `status` and `transfer`.

use plimsoll::local::ClusterOptions;

use crate::support::wait_for;
use crate::{NODE_1, cluster, json, output_texts, run, run_expecting, run_failing, run_with_input, small};

#[test]
fn status_lists_every_shard_on_every_node() {
    let (mut cluster, config) = cluster("status", &ClusterOptions { shards: 2, lanes: 2, ..small(3) });
    let output = run_with_input(b"a\nb\nc\n", &["append", "--config", &config, "--shard", "1"]);
    assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));

    let status = json(&run_expecting(0, &["status", "--config", &config, "--json"]));
    let rows = status["shards"].as_array().unwrap();
    let ids: Vec<_> = rows.iter().map(|row| (row["shard"].as_u64(), row["node"].as_u64())).collect();
    let expected: Vec<_> = (0..2).flat_map(|shard| (1..=3).map(move |node| (Some(shard), Some(node)))).collect();
    assert_eq!(ids, expected);
    for shard in rows.chunks(3) {
        let leaders: Vec<_> = shard.iter().filter(|row| row["role"] == "leader").collect();
        assert_eq!(leaders.len(), 1, "{shard:?}");
        assert_eq!(leaders[0]["leader"], leaders[0]["node"]);
        for row in shard {
            assert_eq!((&row["term"], &row["leader"]), (&leaders[0]["term"], &leaders[0]["leader"]));
            assert!(row["role"] == "leader" || row["role"] == "follower", "{row}");
            assert!(row["elections"].as_u64() >= Some(1), "{row}");
            assert!(row["durable"].as_u64() <= row["last_index"].as_u64(), "{row}");
            assert!(row["commit"].as_u64() <= leaders[0]["commit"].as_u64(), "{row}");
        }
        let entries = if leaders[0]["shard"] == 1 { 8 } else { 5 };
        assert_eq!((&leaders[0]["last_index"], &leaders[0]["commit"]), (&entries.into(), &entries.into()));
    }

    // One address is enough, because that node reports the others.
    let member = cluster.config(NODE_1).own_member().unwrap();
    let (name, address) = (&cluster.config(NODE_1).cluster, format!("1={}", member.client));
    let table = run_expecting(0, &["status", "--cluster", name, "--members", &address, "--shard", "1"]);
    assert_eq!(table.lines().count(), 2 + 1 + 3, "{table}");

    let table = run_expecting(0, &["status", "--config", &config, "--shard", "1"]);
    assert_eq!(table.lines().count(), 2 + 1 + 3, "{table}");
    assert_eq!(table.matches(" leader ").count(), 1 + 1, "expected the column's name and one leader:\n{table}");
    assert!(run_failing(&["status", "--config", &config, "--shard", "2"]).contains("shard 2 does not exist"));

    // A node that is down still has a row. Exit code 1 means that a shard has no majority.
    let leader = cluster.await_leaders().unwrap()[0];
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let arguments = ["status", "--config", &config, "--shard", "0", "--json", "--timeout", "1"];
    for (code, node) in [(0, others[0]), (1, others[1])] {
        cluster.kill(node).unwrap();
        let status = json(&run_expecting(code, &arguments));
        let error = |id: plimsoll::types::NodeId| status["shards"][id.0 as usize - 1]["error"].as_str();
        assert!(error(node).unwrap().contains(&format!("node {node} at ")), "{status}");
        assert_eq!(error(leader), None, "{status}");
    }
}

/// Before maintenance, a node should lead nothing.
#[test]
fn transfer_moves_all_leaders_from_a_node() {
    let (mut cluster, config) = cluster("transfer-all", &ClusterOptions { shards: 6, ..small(3) });
    cluster.await_leaders().unwrap();
    for shard in ["0", "1", "2", "3", "4", "5"] {
        run_expecting(0, &["transfer", "--config", &config, "--shard", shard, "--to", "1"]);
    }
    wait_for("all is well", || run(&["status", "--config", &config]).stdout.starts_with(b"all is well"));
    run_expecting(0, &["transfer", "--config", &config, "--all-from", "1"]);
    let status = json(&run_expecting(0, &["status", "--config", &config, "--json"]));
    let rows = status["shards"].as_array().unwrap();
    let led = [1, 2, 3].map(|id| rows.iter().filter(|row| row["node"] == id && row["role"] == "leader").count());
    assert_eq!(led, [0, 3, 3], "{status}");
    let printed = run_expecting(0, &["transfer", "--config", &config, "--all-from", "1"]);
    assert!(printed.contains("leads no shard"), "{printed}");
}

#[test]
fn transfer_moves_the_leader() {
    let (mut cluster, config) = cluster("transfer", &small(3));
    let from = cluster.await_leaders().unwrap()[0];
    for to in cluster.ids().into_iter().filter(|id| *id != from).chain([from]) {
        let printed = run_expecting(0, &["transfer", "--config", &config, "--shard", "0", "--to", &to.to_string()]);
        assert!(printed.contains(&format!("transferred shard 0 to node {to}")), "{printed}");
        let status = json(&run_expecting(0, &["status", "--config", &config, "--json"]));
        assert_eq!(status["shards"][to.0 as usize - 1]["role"], "leader", "{status}");
    }
    let printed = run_expecting(0, &["transfer", "--config", &config, "--shard", "0", "--to", &from.to_string()]);
    assert!(printed.contains("already"), "{printed}");
    assert!(run_failing(&["transfer", "--config", &config, "--shard", "0", "--to", "8"]).contains("node 8"));
    assert!(run_failing(&["transfer", "--config", &config, "--shard", "5", "--to", "1"]).contains("shard 5"));
}
