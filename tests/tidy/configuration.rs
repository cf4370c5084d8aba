//! `docs/configuration.md` has every key of a node's configuration, and no other.

use std::collections::BTreeSet;
use std::fs;

use plimsoll::config::Config;

use crate::source::root;

/// The keys that a table accepts, from the error for an unknown one.
fn keys_of(table: &str) -> Vec<String> {
    let minimal = "cluster = \"a\"\nnode = 1\ndata_dir = \"b\"\n";
    let error = Config::from_toml(&format!("{minimal}{table}\nno_such_key = 1\n")).unwrap_err().to_string();
    let (_, expected) = error.split_once("expected").unwrap_or_else(|| panic!("{table}: {error}"));
    expected.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn every_configuration_key_is_documented() {
    let mut accepted = BTreeSet::new();
    let mut tables = vec![(String::new(), String::new())];
    while let Some((prefix, header)) = tables.pop() {
        for key in keys_of(&header) {
            let name = format!("{prefix}{key}");
            // A table has keys of its own. Only tables reject a number by naming a struct.
            let headers = [format!("[{name}]"), format!("[[{name}]]")];
            let is_table = |header: &&String| {
                let text = format!("cluster = \"a\"\nnode = 1\ndata_dir = \"b\"\n{header}\nno_such_key = 1\n");
                Config::from_toml(&text).is_err_and(|error| error.to_string().contains("unknown field `no_such_key`"))
            };
            match headers.iter().find(is_table) {
                Some(header) => tables.push((format!("{name}."), header.clone())),
                None => drop(accepted.insert(name)),
            }
        }
    }
    let page = fs::read_to_string(root().join("docs/configuration.md")).unwrap();
    let page = &page[page.find("## The cluster and this node").unwrap()..];
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let documented: BTreeSet<String> = rows.filter(|key| !key.starts_with("PLIMSOLL_")).map(str::to_owned).collect();
    assert_eq!(documented, accepted);
    assert!(accepted.len() > 30, "only {} keys were found", accepted.len());
}
