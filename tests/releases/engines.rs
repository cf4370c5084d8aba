//! The data of engines with bundles: logs, checkpoints, backups and marks.

use std::fs;
use std::process::Command;

use plimsoll::local::Cluster;
use plimsoll::types::NodeId;

use crate::bank::continue_bank;
use crate::fixture::{
    COUNTED_TRANSACTIONS, Kind, SAVED_TRANSACTIONS, TRANSACTIONS, assert_records, command, first_segment,
    follow_into_series, output_of, transactions_of_series,
};
use crate::kafka::PROGRAM;
use crate::support::{PATIENCE, wait_for, wait_for_some};
use crate::teller::Teller;
use crate::{NODE, archives, backup_format, check_each, history, log_contains, restore_with, start, unpack};

const SINCE: &[&str] = &["a50add3c"];

/// Continues the bank beside the running node. Returns the number of transactions in its checkpoint.
fn continue_beside_node(cluster: &Cluster) -> u64 {
    continue_bank(cluster.config(NODE).takeover_options().unwrap())
}

fn verify_backup(cluster: &Cluster, name: &str) {
    output_of(Command::new(PROGRAM).args(["backup", "--verify"]).arg(cluster.directory().join(name)));
}

#[test]
fn bundles_continue_from_their_logs_checkpoints_and_backups() {
    for archive in archives(Kind::Bundles, SINCE) {
        let cluster = unpack(Kind::Bundles, &archive, "fixture");
        assert!(log_contains(&cluster, b"PLMB\x05"), "a batch has format 5");
        assert!(!first_segment(&cluster).exists(), "only a base has the declaration of the streams");
        assert_eq!(backup_format(&cluster), Some(4));
        verify_backup(&cluster, "backup");
        output_of(Command::new(PROGRAM).args(["log", "verify"]).arg(&cluster.config(NODE).data_dir));
    }
    check_each(Kind::Bundles, SINCE, |cluster| {
        start(cluster);
        assert_records(cluster);
        assert_eq!(continue_beside_node(cluster), SAVED_TRANSACTIONS);
    });
}

#[test]
fn founding_file_keeps_checkpoints_out_of_another_cluster() {
    for archive in archives(Kind::Bundles, SINCE) {
        let owner = unpack(Kind::Bundles, &archive, "fixture");
        let founding = history(&owner)["founding"].as_str().unwrap().to_owned();
        let mut other = Kind::Bundles.cluster(PROGRAM.as_ref(), "fixture");
        start(&mut other);
        wait_for("the founding", || {
            let text = fs::read_to_string(other.config(NODE).data_dir.join("history.toml")).unwrap_or_default();
            text.contains("founding = ") && !text.contains("founding = \"0000000000000000\"")
        });
        other.kill(NODE).unwrap();
        let checkpoints = other.config(NODE).checkpoints();
        let _ = fs::remove_dir_all(&checkpoints);
        fs::rename(owner.config(NODE).checkpoints(), &checkpoints).unwrap();
        other.start(NODE).unwrap();
        let status = wait_for_some("the refusal", || other.try_wait(NODE).unwrap());
        assert_eq!(status.code(), Some(2));
        assert!(other.log(NODE).contains(&founding), "{}", other.log(NODE));
    }
}

#[test]
fn continuous_backups_restore_their_end_and_a_moment_between_steps() {
    for archive in archives(Kind::Bundles, SINCE) {
        let mut whole = restore_with(Kind::Bundles, &archive, &["series"]);
        verify_backup(&whole, "series");
        let transactions = fs::read_to_string(whole.directory().join("transactions")).unwrap();
        assert_eq!(transactions.lines().count() as u64, TRANSACTIONS - SAVED_TRANSACTIONS);
        assert_eq!(transactions_of_series(&whole), transactions);
        start(&mut whole);
        assert_eq!(continue_beside_node(&whole), SAVED_TRANSACTIONS);

        // A line begins with the stream, the timestamp and the epoch.
        let fields = Vec::from_iter(transactions.lines().nth(19).unwrap().split(' '));
        let stamp = format!("{}/{}", fields[2], fields[1]);
        let mut part = restore_with(Kind::Bundles, &archive, &["series", "--through", &stamp]);
        start(&mut part);
        let read = output_of(&mut command(&part, "read --transactions --output hex --timeout 60"));
        assert_eq!(Vec::from_iter(read.lines()), Vec::from_iter(transactions.lines().take(20)));
    }
}

#[test]
fn continuous_backups_go_on() {
    for archive in archives(Kind::Bundles, SINCE) {
        let mut cluster = unpack(Kind::Bundles, &archive, "fixture");
        start(&mut cluster);
        follow_into_series(&cluster, || assert_eq!(continue_beside_node(&cluster), SAVED_TRANSACTIONS));
        verify_backup(&cluster, "series");
        let before = fs::read_to_string(cluster.directory().join("transactions")).unwrap();
        let now = transactions_of_series(&cluster);
        assert_eq!(now.strip_prefix(&before).map(|added| added.lines().count()), Some(2), "{now}");
    }
}

#[test]
fn imported_databases_start() {
    for archive in archives(Kind::Imported, SINCE) {
        let mut cluster = unpack(Kind::Imported, &archive, "fixture");
        assert_eq!(history(&cluster)["format"].as_integer(), Some(2));
        start(&mut cluster);
        assert_eq!(continue_beside_node(&cluster), TRANSACTIONS);
    }
}

#[test]
fn diverged_engines_stay_barred_until_a_resync() {
    for archive in archives(Kind::Diverged, SINCE) {
        let mut cluster = unpack(Kind::Diverged, &archive, "fixture");
        start(&mut cluster);
        assert_records(&cluster);
        // These engines have no digests, so only the release's mark can bar one.
        let tellers = [1, 2, 3].map(|node| Teller::attach(&cluster, NodeId(node)));
        assert_eq!(tellers.each_ref().map(|teller| teller.takeover.has_diverged()), [false, false, true]);
        wait_for("the resync", || command(&cluster, "resync --node 3").output().unwrap().status.success());
        for teller in &tellers {
            teller.takeover.confirm_read(PATIENCE).unwrap();
            assert_eq!(teller.count(), COUNTED_TRANSACTIONS);
        }
    }
}
