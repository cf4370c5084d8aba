//! Conventions of the code base as tests: module dependencies, sizes, uses of `unsafe`, which code may create a promise
//! of durability, and banned calls.
//!
//! The tests read the sources with syn, and resolve no types. That finds accidental violations, not deliberate ones.

#![allow(clippy::unwrap_used)]

mod configuration;
mod guest;
mod guides;
mod links;
mod new_code;
mod promises;
mod prose;
mod rooms;
mod sleeps;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;

use source::{SourceFile, all_files, collect, product_files, root};

/// Dependencies that each module of `src/` may name, besides itself. The longest module name that matches a file is its
/// row.
///
/// docs/architecture.md has the order of the modules. Every module may name `types`, `limits` and `timing`.
#[rustfmt::skip]
const ARROWS: &[(&str, &[&str])] = &[
    ("types",           &[]),
    ("limits",          &[]),
    ("timing",          &[]),
    ("os",              &[]),
    ("os::clock",       &["io::Clock"]),
    ("os::reactor",     &["io"]),
    ("logging",         &["os::affinity"]),
    ("address",         &["os::affinity"]),
    ("io",              &[]),
    ("raft",            &[]),
    ("wire",            &["raft::Message", "raft::message", "raft::Role"]),
    ("identity",        &["wire"]),
    ("security",        &["os::text_file", "wire"]),
    ("disk",            &["io", "logging", "os::affinity", "os::errno", "os::flock", "os::reactor", "os::spin"]),
    ("link",            &["address", "identity", "io", "logging", "os::affinity", "os::pci", "os::reactor", "wire"]),
    ("link::datagram",  &["identity", "io", "wire"]),
    ("ring",            &[]),
    ("ring::attach",    &["logging", "os::reactor", "os::spin", "wire::attach"]),
    ("ring::transport", &["io", "logging", "os::affinity", "os::reactor", "os::spin"]),
    ("log",             &["io", "raft::effects::Entries", "raft::effects::Span", "raft::Entries", "raft::Span"]),
    ("watermark",       &["log::bundle", "log::record"]),
    ("checkpoint",      &["logging", "os::background", "os::errno", "os::flock", "os::shell", "watermark"]),
    ("lane",            &["identity", "io", "log", "raft", "watermark", "wire"]),
    ("health",          &["raft::Fitness", "raft::Role", "raft::succession", "wire::client"]),
    ("metrics",         &["health", "os::affinity", "wire::engine"]),
    ("client",          &["address", "health", "log::assemble", "log::bundle", "log::record", "os::shell", "raft::Role", "security", "watermark", "wire"]),
    ("client::ring",    &["checkpoint", "log::bundle", "log::record", "os::reactor", "os::socket_holder", "raft::Role", "ring", "watermark", "wire"]),
    ("sim",             &["client::submit", "client::submitter", "client::tail", "engine", "identity", "io", "lane", "link::datagram", "log", "machine", "raft", "watermark", "wire"]),
    ("backup",          &["checkpoint", "client", "kafka::AlignedCatalog", "kafka::CatalogAlignment", "log::assemble", "log::bundle", "log::record", "os::background", "os::durable_file", "os::flock", "watermark"]),
    ("kafka",           &["address", "client::RequestId", "client::ring", "log::assemble", "log::record", "logging", "metrics", "raft::Role", "ring", "watermark", "wire::client", "wire::seal"]),
    ("machine",         &["client", "log::record", "os::durable_file", "os::flock"]),
    ("engine",          &["log::bundle", "raft::Role", "ring::trace", "watermark", "wire::client", "wire::engine"]),
    ("engine::check",   &["checkpoint", "log::bundle", "os::kill", "watermark", "wire::client"]),
    ("engine::shell",   &["checkpoint", "client", "log::bundle", "logging", "os::affinity", "ring", "watermark", "wire"]),
    ("config",          &["address", "client::ClientOptions", "kafka", "link", "log::Reclaim", "logging", "os", "security", "wire::ethernet"]),
    ("config::reader",  &[]),
    ("node",            &["address", "backup", "checkpoint", "client::ClientOptions", "client::overview::gate", "config", "disk", "health", "identity", "io",
                          "kafka", "lane", "link", "log", "logging", "metrics", "os", "raft", "ring", "security", "watermark", "wire"]),
    ("node::follow",    &["backup", "checkpoint", "client", "config", "logging", "metrics", "os", "wire::client"]),
    ("node::members",   &["client", "config", "logging", "os::affinity", "raft::Role"]),
    ("node::reload",    &["client", "config", "logging", "security"]),
    ("node::takeover",  &["client::ClientOptions", "config", "engine", "log"]),
    ("node::way_back",  &["client", "config"]),
    ("node::observe::overview", &["address", "client", "config", "os::affinity"]),
    ("doctor",          &["address", "client", "config", "disk", "io", "link", "node::tls::certificate", "node::trial", "os", "security"]),
    ("local",           &["client", "config", "node", "raft::Role", "security"]),
    ("ffi",             &["checkpoint", "client", "config", "engine", "node", "raft::Role", "security", "watermark", "wire::attach", "wire::client"]),
    ("bin",             &["address", "backup", "checkpoint", "client", "config", "doctor", "local", "log", "machine", "node", "os::shell", "raft::Role", "security",
                          "wire::client"]),
    ("bin::plimsoll-sim", &["config", "kafka", "sim"]),
];

/// Modules that build without an operating system, with all modules below them.
const NO_STD: &[&str] = &["types", "limits", "timing", "raft", "log", "wire", "identity", "watermark", "io"];

/// Single files that build without an operating system.
const NO_STD_FILES: &[&str] = &["link::datagram", "ring", "ring::wake", "ring::memory"];

const FILE_LINES_MAX: usize = 600;
const FUNCTION_LINES_MAX: usize = 70;

/// Files that may use `unsafe`. Each explains at its top why it must.
const UNSAFE_FILES: &[&str] = &[
    "bench/counts/src/meters.rs",
    "bench/counts/src/threads.rs",
    "bench/src/floor.rs",
    "bench/src/widths/c_interface.rs",
    "bench/src/widths/stopwatch.rs",
    "examples/engine/pool.rs",
    "sqlite/src/busy.rs",
    "sqlite/src/connection.rs",
    "sqlite/src/host.rs",
    "sqlite/src/methods.rs",
    "sqlite/src/vfs.rs",
    "src/bin/plimsoll/sqlite/changes.rs",
    "src/engine/bundles/gather.rs",
    "src/ffi/barrier.rs",
    "src/ffi/checkpoint.rs",
    "src/ffi/client.rs",
    "src/ffi/check.rs",
    "src/ffi/engine.rs",
    "src/ffi/error.rs",
    "src/ffi/log.rs",
    "src/ffi/test_hook.rs",
    "src/ffi/mako.rs",
    "src/ffi/node.rs",
    "src/ffi/owned_stream.rs",
    "src/ffi/poll.rs",
    "src/ffi/reader.rs",
    "src/ffi/replica.rs",
    "src/ffi/request.rs",
    "src/ffi/standing.rs",
    "src/ffi/stream.rs",
    "src/ffi/submit.rs",
    "src/ffi/takeover.rs",
    "src/ffi/transactions.rs",
    "src/ffi/waker.rs",
    "src/ffi/watch.rs",
    "src/ffi/writer.rs",
    "src/os/clock/tsc.rs",
    "src/disk/device/discard.rs",
    "src/disk/uring.rs",
    "src/link/datagram/loans.rs",
    "src/link/dpdk/diagnostics.rs",
    "src/link/dpdk/eal.rs",
    "src/link/dpdk/host/lookup.rs",
    "src/link/dpdk/host/mod.rs",
    "src/link/dpdk/host/port.rs",
    "src/link/dpdk/host/reset.rs",
    "src/link/dpdk/host/sharing.rs",
    "src/link/dpdk/host/tests.rs",
    "src/link/dpdk/mbuf.rs",
    "src/link/rdma/verbs/completion.rs",
    "src/link/rdma/verbs/device.rs",
    "src/link/rdma/verbs/memory.rs",
    "src/link/rdma/verbs/raw_queue_pair.rs",
    "src/link/rdma/verbs/receive.rs",
    "src/link/rdma/verbs/send.rs",
    "src/link/rdma/verbs/sys.rs",
    "src/link/tcp/queue.rs",
    "src/link/udp/socket.rs",
    "src/io/pool.rs",
    "src/os/reactor/napi.rs",
    "src/os/reactor/uring/mod.rs",
    "src/os/reactor/uring/polled.rs",
    "src/ring/memory.rs",
    "src/ring/mod.rs",
    "src/ring/shared.rs",
    "src/os/fork/descriptors.rs",
    "src/os/fork/mappings.rs",
    "src/os/fork/mod.rs",
    "src/os/fork/statics.rs",
    "src/os/background.rs",
    "src/os/kill.rs",
    "src/os/socket_holder.rs",
    "src/os/start_affinity.rs",
    "src/os/thread.rs",
    "src/os/time_slice.rs",
    "src/types/checksum.rs",
    "src/types/shared.rs",
    "tests/allocations.rs",
    "tests/bundle_allocations.rs",
    "tests/engine/seccomp.rs",
    "tests/engine/strict.rs",
    "tests/engine/takeover/failures.rs",
    "tests/forks.rs",
];

const COMMENT_COLUMNS_MAX: usize = 120;

/// Functions that create a promise of durability, and the beginnings of the paths that may call them.
const MINTS: &[(&str, &[&str])] = &[
    ("FlushProof::by_disk", &["src/disk/", "src/sim/"]),
    ("Durable::covered_by", &["src/log/", "src/sim/model.rs", "src/sim/recovery_model/node.rs"]),
    ("Ack::received", &["src/wire/peer.rs", "src/sim/fuzz/"]),
    ("Grant::received", &["src/wire/peer.rs", "src/sim/fuzz/"]),
];

/// Text that no code may contain outside comments and literals, and the beginnings of paths that are exempt.
const BANNED: &[(&str, &[&str])] = &[
    ("todo!", &[]),
    ("unimplemented!", &[]),
    ("dbg!", &[]),
    // The protocol receives its time as an argument. Wall-clock time is for people and engines.
    (
        "SystemTime::now",
        &[
            "src/backup/output.rs",
            "src/bin/",
            "src/doctor/",
            "src/logging/mod.rs",
            "src/kafka/clock.rs",
            "src/node/",
            "examples/",
            "tests/",
            "bench/",
        ],
    ),
    // Measured time comes from `io::Clock`.
    (
        "Instant::now",
        &[
            "sqlite/",
            "src/backup/",
            "src/engine/check/",
            "src/engine/shell/",
            "src/kafka/",
            "src/machine/cluster_access.rs",
            "src/metrics/",
            "src/os/clock/",
            "src/os/fork/",
            "src/disk/",
            "src/link/",
            "src/os/reactor/",
            "src/logging/",
            "src/doctor/",
            "src/bin/",
            "src/node/",
            "src/client/",
            "src/local/",
            "examples/",
            "tests/",
            "bench/",
        ],
    ),
];

#[test]
fn dependencies_point_down_only() {
    let tops = product_files().filter_map(|file| file.module.first().cloned()).collect();
    let mut wrong = Violations::default();
    for file in product_files() {
        let module = file.module.join("::");
        let Some((row, allowed)) = row_of(&module) else {
            if !module.is_empty() {
                wrong.add(file, 1, &format!("module {module} has no row in ARROWS"));
            }
            continue;
        };
        for (path, line) in file.paths() {
            if !may_name(row, allowed, &path, &tops) {
                wrong.add(file, line, &format!("{row} may not name {path}"));
            }
        }
    }
    wrong.assert_empty();
}

/// Files that import each other can only be read together.
#[test]
fn files_of_the_node_form_no_circle() {
    let files: Vec<_> = product_files().filter(|file| file.path.starts_with("src/node/")).collect();
    let modules: Vec<String> = files.iter().map(|file| file.module.join("::")).collect();
    let mut imports: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
    for (file, module) in files.iter().zip(&modules) {
        for (path, _) in file.paths() {
            let imported = modules.iter().filter(|other| under(&path, other)).max_by_key(|other| other.len());
            imports.entry(module).or_default().extend(imported.filter(|imported| *imported != module));
        }
    }
    assert!(imports.values().flatten().count() > 50, "too few imports were found: {imports:?}");
    while let Some(ground) = imports.keys().find(|module| imports[*module].iter().all(|it| !imports.contains_key(it))) {
        imports.remove(*ground);
    }
    assert!(imports.is_empty(), "these modules are in a circle, or import one: {:?}", imports.keys());
}

#[test]
fn files_and_functions_are_short() {
    let mut wrong = Violations::default();
    for file in all_files() {
        let length = file.raw.lines().count();
        if length > FILE_LINES_MAX {
            wrong.add(file, 1, &format!("the file has {length} lines, {FILE_LINES_MAX} are allowed"));
        }
        for (name, lines) in &file.functions {
            let length = lines.clone().count();
            if length > FUNCTION_LINES_MAX {
                wrong.add(
                    file,
                    *lines.start(),
                    &format!("{name} has {length} lines, {FUNCTION_LINES_MAX} are allowed"),
                );
            }
        }
    }
    wrong.assert_empty();
}

#[test]
fn unsafe_stands_where_it_is_listed_and_says_why() {
    let mut wrong = Violations::default();
    for file in all_files() {
        let listed = UNSAFE_FILES.contains(&file.path.as_str());
        let allows = file.tokens.windows(3).any(|three| three[0].text == "allow" && three[2].text == "unsafe_code");
        if allows != listed {
            wrong.add(file, 1, "allow(unsafe_code) and UNSAFE_FILES disagree about this file");
        }
        for pair in file.tokens.windows(2).filter(|pair| pair[0].text == "unsafe") {
            // `unsafe(...)` is an attribute. A function type or declaration needs no SAFETY comment.
            if !matches!(&*pair[1].text, "{" | "impl") {
                continue;
            }
            if !allows {
                wrong.add(file, pair[0].line, "unsafe outside UNSAFE_FILES");
            }
            if !file.has_safety_comment(pair[0].line) {
                wrong.add(file, pair[0].line, "unsafe without a SAFETY comment directly above");
            }
        }
    }
    for path in UNSAFE_FILES {
        if !all_files().iter().any(|file| file.path == *path) {
            let _ = writeln!(wrong.0, "UNSAFE_FILES lists {path}, which does not exist: delete it");
        }
    }
    wrong.assert_empty();
}

/// The formatter limits the width of code, but not of comments.
#[test]
fn comments_fit_a_page() {
    let mut wrong = Violations::default();
    for file in all_files() {
        for (number, line) in file.raw.lines().enumerate() {
            let text = line.trim_start();
            // A row of a table cannot be wrapped.
            let is_row = ["//! |", "/// |"].iter().any(|row| text.starts_with(row));
            if text.starts_with("//") && !is_row && line.chars().count() > COMMENT_COLUMNS_MAX {
                wrong.add(file, number + 1, &format!("a comment of over {COMMENT_COLUMNS_MAX} columns"));
            }
        }
    }
    wrong.assert_empty();
}

#[test]
fn only_a_disk_or_a_peer_makes_a_promise() {
    let mut wrong = Violations::default();
    let mut definitions = 0;
    for file in product_files() {
        for (call, allowed) in MINTS {
            let (owner, function) = call.split_once("::").unwrap();
            definitions += file.functions.iter().filter(|(name, _)| name == function).count();
            let is_owner = file.tokens.windows(2).any(|pair| pair[0].text == "struct" && pair[1].text == owner);
            let own_call = format!("Self::{function}");
            for token in file.product_tokens() {
                let is_named = token.text.contains(call) || (is_owner && token.text == own_call);
                if is_named && !allowed.iter().any(|prefix| file.path.starts_with(prefix)) {
                    wrong.add(file, token.line, &format!("only {} may call {call}", allowed.join(", ")));
                }
            }
        }
    }
    wrong.assert_empty();
    assert!(definitions >= 2, "only {definitions} of the minting functions are defined: were they renamed?");
}

#[test]
fn banned_words_do_not_come_back() {
    let mut wrong = Violations::default();
    for file in all_files() {
        for pair in file.product_tokens().windows(2) {
            let text = format!("{}{}", pair[0].text, if pair[1].text == "!" { "!" } else { "" });
            for (word, allowed) in BANNED {
                if text.ends_with(word) && !allowed.iter().any(|prefix| file.path.starts_with(prefix)) {
                    wrong.add(file, pair[0].line, &format!("{word} is banned here"));
                }
            }
        }
    }
    wrong.assert_empty();
}

#[test]
fn nothing_names_a_machine() {
    // Joined at run time, so that this file does not contain them.
    let machine_paths = [["/ro", "ot/"].concat(), ["/ho", "me/"].concat(), ["/wo", "rk/"].concat()];
    let mut texts = Vec::new();
    for top in ["src", "bench", "tests", "deploy", "docs", "include", "examples", ".ci"] {
        collect(&root().join(top), &mut texts);
    }
    for page in ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "tuning.md", "Cargo.toml"] {
        texts.push(root().join(page));
    }
    let mut wrong = String::new();
    for path in &texts {
        let Ok(text) = fs::read_to_string(path) else { continue };
        for (number, line) in text.lines().enumerate() {
            if machine_paths.iter().any(|machine| line.contains(machine)) {
                let _ = writeln!(wrong, "{}:{}: {}", path.display(), number + 1, line.trim());
            }
        }
    }
    assert!(wrong.is_empty(), "paths of one machine:\n{wrong}");
    assert!(texts.len() > 25, "only {} files were found", texts.len());
}

#[test]
fn the_protocol_knows_no_operating_system() {
    let mut wrong = Violations::default();
    let mut looked_at = 0;
    for file in product_files() {
        let module = file.module.join("::");
        let top = file.module.first().map_or("", String::as_str);
        let bound = NO_STD_FILES.contains(&module.as_str()) || NO_STD.contains(&top);
        if !bound {
            continue;
        }
        looked_at += 1;
        for token in file.product_tokens().iter().filter(|token| token.text.split("::").any(|word| word == "std")) {
            wrong.add(file, token.line, "std in a module that may use only core and alloc");
        }
    }
    wrong.assert_empty();
    assert!(looked_at >= 12, "only {looked_at} files were checked");
}

/// Checks the rules that `dependencies_point_down_only` relies on.
#[test]
fn an_arrow_that_points_up_is_seen() {
    let (row, allowed) = row_of("log::segment").unwrap();
    let tops = ["disk", "io", "log", "types", "raft", "node"].map(str::to_owned).into();
    for (path, may) in [
        ("io::Disk", true),
        ("io::pool::Slice", true),
        ("disk::Uring", false),
        ("raft::effects::Span", true),
        ("raft::Core", false),
        ("node::Node", false),
        ("log::record::Header", true),
        ("VERSION", true),
    ] {
        assert_eq!(may_name(row, allowed, path, &tops), may, "{path}");
    }
}

#[derive(Default)]
struct Violations(String);

impl Violations {
    fn add(&mut self, file: &SourceFile, line: usize, what: &str) {
        let _ = writeln!(self.0, "{}:{line}: {what}", file.path);
    }

    fn assert_empty(&self) {
        assert!(self.0.is_empty(), "{} violations:\n{}", self.0.lines().count(), self.0);
    }
}

fn row_of(module: &str) -> Option<(&'static str, &'static [&'static str])> {
    ARROWS.iter().filter(|(row, _)| under(module, row)).max_by_key(|(row, _)| row.len()).copied()
}

fn under(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn may_name(row: &str, allowed: &[&str], path: &str, tops: &BTreeSet<String>) -> bool {
    let top = path.split("::").next().unwrap_or("");
    if !tops.contains(top) {
        return true; // an item at the crate's root
    }
    if under(path, "os::fork") || under(path, "os::random") || under(path, "os::thread") {
        return true; // required of every module that opens a descriptor, draws an id or starts a thread
    }
    let own_top = row.split("::").next().unwrap_or("");
    [own_top, "types", "limits", "timing"].contains(&top) || allowed.iter().any(|prefix| under(path, prefix))
}

/// The C ABI has types of its own for the same things, and each command its own `Arguments`.
#[test]
fn a_type_name_stands_for_one_thing() {
    let mut wrong = Violations::default();
    let mut definitions: BTreeMap<&str, &str> = BTreeMap::new();
    for file in product_files().filter(|file| !file.path.starts_with("src/bin/") && !file.path.starts_with("src/ffi/"))
    {
        for pair in file.product_tokens().windows(2) {
            if matches!(&*pair[0].text, "struct" | "enum" | "trait" | "union")
                && let Some(other) = definitions.insert(&pair[1].text, &file.path)
                && pair[1].text.starts_with(char::is_uppercase)
            {
                wrong.add(file, pair[1].line, &format!("{} is defined in {other}, too", pair[1].text));
            }
        }
    }
    wrong.assert_empty();
    assert!(definitions.len() > 300, "only {} types were found", definitions.len());
}
