//! Every configuration key of the release is still accepted, with the same kinds of values.
//!
//! The release names its keys in the error for an unknown one. No probe names a cluster, so none reaches a node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use plimsoll::local::Cluster;
use plimsoll::node::Config;
use toml::{Table, Value};

use crate::{assert_removals_are_listed, earlier, release_directory, today};

const SAMPLES: [&str; 6] = ["1", "true", "'text'", "'127.0.0.1:1'", "[1]", "['text']"];

/// Keys of the release by their full names, each with the header of its table. Tables count as keys.
static KEYS: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let mut keys = BTreeMap::new();
    collect_keys("", "", &mut keys);
    assert!(keys.len() > 40, "only {} keys were found", keys.len());
    keys
});

/// Returns a command's error for an incomplete configuration.
fn error_for(program: &Path, text: &str) -> String {
    let mut command = Command::new(program);
    command.args(["status", "--config", "/dev/stdin"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap()
}

/// Returns the names that the release expects instead of an unknown one.
fn expected_names(text: &str, unknown: &str) -> Vec<String> {
    let error = error_for(&earlier(), text);
    let expected = error.split_once(unknown).map_or("", |(_, expected)| expected);
    expected.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

fn collect_keys(prefix: &str, header: &str, keys: &mut BTreeMap<String, String>) {
    for key in expected_names(&format!("{header}\nno_such_key = 1"), "unknown field `no_such_key`") {
        let name = format!("{prefix}{key}");
        keys.insert(name.clone(), header.to_owned());
        collect_keys(&format!("{name}."), &format!("[{name}]"), keys);
        collect_keys(&format!("{name}."), &format!("[[{name}]]"), keys);
    }
}

/// Whether a command accepts everything in an incomplete configuration.
fn accepts(program: &Path, text: &str) -> bool {
    error_for(program, text).contains("missing field")
}

/// Rewrites the configurations of a cluster without the keys that the release does not know.
pub(crate) fn remove_later_keys(cluster: &Cluster) {
    for id in cluster.ids() {
        let mut table: Table = fs::read_to_string(cluster.config_path(id)).unwrap().parse().unwrap();
        retain_known(&mut table, "");
        fs::write(cluster.config_path(id), table.to_string()).unwrap();
    }
}

fn retain_known(table: &mut Table, prefix: &str) {
    // The user chooses the keys of some tables, such as the names of topics.
    if !KEYS.keys().any(|name| name.starts_with(prefix)) {
        return;
    }
    table.retain(|key, _| KEYS.contains_key(&format!("{prefix}{key}")));
    for (key, value) in table {
        let values = match value {
            Value::Array(values) => values.as_mut_slice(),
            value => std::slice::from_mut(value),
        };
        for inner in values.iter_mut().filter_map(Value::as_table_mut) {
            retain_known(inner, &format!("{prefix}{key}."));
        }
    }
}

#[test]
fn configuration_keys_remain() {
    let mut keys = KEYS.clone();
    collect_keys("kafka.topics.any.", "[kafka.topics.any]", &mut keys);
    let mut lost = BTreeSet::new();
    let mut accepted = 0;
    for (name, header) in &keys {
        let assignment = format!("{header}\n{} =", name.rsplit('.').next().unwrap());
        if error_for(today(), &format!("{assignment} 1")).contains("unknown field") {
            lost.insert(name.clone());
            continue;
        }
        let mut values = Vec::from(SAMPLES.map(str::to_owned));
        for pattern in ["'?'", "['?']"] {
            let variants = expected_names(&format!("{assignment} {pattern}"), "unknown variant `?`");
            values.extend(variants.iter().map(|variant| pattern.replace('?', variant)));
        }
        for value in values.iter().filter(|value| accepts(&earlier(), &format!("{assignment} {value}"))) {
            accepted += 1;
            if !accepts(today(), &format!("{assignment} {value}")) {
                lost.insert(format!("{name} = {value}"));
            }
        }
    }
    assert_removals_are_listed("key", &lost);
    assert!(accepted > 40, "only {accepted} values were tried");
}

#[test]
fn configuration_files_load() {
    for file in ["node.toml", "example/node1.toml"] {
        Config::load(&release_directory().join("source/deploy").join(file)).unwrap();
    }
}
