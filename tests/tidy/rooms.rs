//! The rooms of the lane form no circle, neither by imports nor by methods that a room adds to a shared type.

use crate::source::{SourceFile, product_files};

/// The modules of `lane`. Each may use the modules before it.
const ROOMS: [&str; 13] = [
    "events", "host", "context", "shard", "streams", "peers", "health", "drain", "requests", "turn", "metrics",
    "control", "inspect",
];

/// The first line of the methods of each shared type, and the ends of the expressions that name a value of it.
const SHARED: [(&str, &[&str]); 2] =
    [("impl Shard {", &["self", "shard", "first", "source", "]"]), ("impl<P: Platform> Context<P> {", &["self", "cx"])];

fn level(room: &str) -> Option<usize> {
    ROOMS.iter().position(|known| *known == room)
}

/// Returns the methods that a file adds to a shared type, as far as other files can call them.
fn methods<'a>(file: &'a SourceFile, head: &'a str) -> impl Iterator<Item = &'a str> {
    let blocks = file.raw.split(head).skip(1).filter_map(|rest| rest.split("\n}").next());
    let visible = blocks.flat_map(str::lines).filter(|line| line.starts_with("    pub"));
    visible.filter_map(|line| line.split_once("fn ")?.1.split(['<', '(']).next())
}

/// Describes each use of a later room.
fn uses_of_later_rooms(files: &[&SourceFile]) -> Vec<String> {
    let mut found = Vec::new();
    for file in files {
        let own = level(&file.module[1]);
        assert!(own.is_some(), "{} is in no room", file.path);
        for (path, line) in file.paths() {
            if path.strip_prefix("lane::").and_then(|rest| level(rest.split("::").next()?)) > own {
                found.push(format!("{}:{line}: {path}", file.path));
            }
        }
        let code: String = file.raw.split_whitespace().collect();
        for later in files.iter().filter(|other| level(&other.module[1]) > own) {
            for (head, receivers) in SHARED {
                let called = methods(later, head)
                    .filter(|name| receivers.iter().any(|receiver| code.contains(&format!("{receiver}.{name}("))));
                found.extend(called.map(|name| format!("{}: {name}", file.path)));
            }
        }
    }
    found
}

#[test]
fn rooms_of_the_lane_form_no_circle() {
    let files: Vec<_> = product_files().filter(|file| file.module.len() > 1 && file.module[0] == "lane").collect();
    assert!(files.len() > 40, "only {} files were found", files.len());
    assert_eq!(uses_of_later_rooms(&files), [""; 0]);
}

#[test]
fn imports_and_methods_of_a_later_room_are_found() {
    let early = SourceFile::parse("src/lane/shard/a.rs", "use crate::lane::peers::B;\nfn a() { shard.greet(); }");
    let late = SourceFile::parse("src/lane/peers/b.rs", "impl Shard {\n    pub(crate) fn greet(&self) {}\n}");
    let found = uses_of_later_rooms(&[&early, &late]);
    assert_eq!(found, ["src/lane/shard/a.rs:1: lane::peers::B", "src/lane/shard/a.rs: greet"]);
}
