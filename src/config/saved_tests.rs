//! Configurations as people write them.

#![allow(clippy::unwrap_used)]

use super::mako::MakoConfig;
use super::*;

const HEAD: &str = "cluster = 'a'\nnode = 1\ndata_dir = 'b'\n";
const MEMBER: &str = "[[member]]\nid = 1\npeer = '127.0.0.1:7100'\nclient = '127.0.0.1:7200'\n";
const SECURITY: &str = "[security]\nca = ['c']\ncertificate = 'p'\nkey = 'k'\n[security.roles]\nn = 'node'\n";

fn parse(top: &str, sections: &str) -> Result<Config, ConfigError> {
    Config::from_toml(&format!("{HEAD}{top}\n{MEMBER}{sections}\n"))
}

#[test]
fn units_quotes_and_letter_case_give_the_clean_configuration() {
    let clean = format!(
        "[log]\ncapacity_mib = 4096\npreallocate = false\nreclaim = 'oldest'\n[raft]\nheartbeat_ms = 20\n\
         [cpu]\nspin_us = 1000\n{SECURITY}app = 'writer'\nsome = {{ writer = [1] }}"
    );
    let typed = format!(
        "[log]\ncapacity_mib = '4GiB'\npreallocate = 'No'\nreclaim = 'Oldest'\n[raft]\nheartbeat_ms = '20 ms'\n\
         [cpu]\nspin_us = '1ms'\n{SECURITY}app = 'Writer'\nsome = {{ writer = ['1'] }}"
    );
    let clean = parse("shards = 2\nlink = ['udp']", &clean).unwrap();
    assert_eq!(parse("shards = '2'\nlink = 'UDP'", &typed).unwrap(), clean);
}

#[test]
fn mistakes_name_the_key_and_the_remedy() {
    let roles = |line: &str| format!("{SECURITY}{line}");
    for (top, sections, expected) in [
        ("", "[log]\ncapacity_mib = '4GB'", "line 10: log.capacity_mib is \"4GB\"; give a number of MiB"),
        ("", "[log]\npreallocate = no", "line 10: `preallocate = no` has no valid value"),
        ("", "[log]\nreclaim = “oldest”", "typographic quotes"),
        ("", "[log]\nreclaim = 'newest'", "choose from \"saved\", \"oldest\""),
        ("", "[admin]\nlisten = 'localhost:9464'", "admin.listen is \"localhost:9464\"; give an IP address"),
        ("", "join = true", "`join` stands in [member]; move it to the top of the file"),
        ("", &roles("join = true"), "`join` stands in [security.roles]; move it to the top of the file"),
        ("capacity_mib = 64", "", "stands at the top of the file; move it to [log]"),
        ("", &roles("app = 'writter'"), "security.roles.app is \"writter\"; choose from \"node\""),
        ("", &roles("node1.books = 'node'"), "put a name with a dot in quotes"),
        ("", "[[member]]\nid = 2", "missing field `peer`; add it in [member]"),
        ("lanes = 70000", "", "lanes is 70000; that is too large"),
        ("raft = 5", "", "raft is 5; give a table"),
        (&format!("link = {}", "[".repeat(100_000)), "", "is not valid TOML"),
    ] {
        let error = parse(top, sections).unwrap_err().to_string();
        assert!(error.contains(expected) && error.len() < 400, "{sections}: {error}");
    }
}

#[test]
fn yaml_may_have_empty_parts_floats_and_merge_keys() {
    let load = |text: &str| {
        let mut mako = MakoConfig::default();
        mako.add(text).map(|()| (mako.hosts, mako.modes))
    };
    let clean = load("host: {a: x, b: y}\nmode: {rate: '0.5'}").unwrap();
    let written = "shared: &both {a: x, b: z}\nhost:\n  <<: *both\n  b: y\nprocess:\nmode: {rate: 0.5}\n---\n";
    assert_eq!(load(written).unwrap(), clean);
    assert!(load(&"- ".repeat(100_000)).unwrap_err().to_string().contains("the limit is 64 levels"));
}
