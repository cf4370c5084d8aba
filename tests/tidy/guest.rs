//! The library is a guest in other programs: its threads take no signals, and a forked child keeps none of its sockets.

use crate::Violations;
use crate::source::{SourceFile, product_files};

/// Beginnings of the paths with code that runs only in Plimsoll's own programs.
const OWN_PROGRAMS: &[&str] = &["src/bin/", "src/doctor/", "src/local/", "src/sim/"];

/// Calls that start a thread with the signal mask of its creator.
const THREAD_STARTS: &[&str] =
    &["std::thread::spawn", "thread::Builder::new", "thread::scope", "Builder::new_multi_thread"];

/// Calls that create a socket, or another descriptor that keeps a socket or shared memory alive.
const OPENERS: &[&str] = &[
    "IoUring::builder",
    "TcpListener::bind",
    "TcpStream::connect",
    "TcpStream::connect_timeout",
    "UdpSocket::bind",
    "UnixListener::bind",
    "UnixStream::connect",
    "UnixStream::pair",
    "accept_with",
    "epoll::create",
    "memfd_create",
    "socket_with",
    "socketpair",
];

/// Files whose only socket is closed at once, without an address.
const PROBES: &[&str] = &["src/link/tcp/polling.rs"];

fn library_files() -> impl Iterator<Item = &'static SourceFile> {
    product_files().filter(|file| !OWN_PROGRAMS.iter().any(|path| file.path.starts_with(path)))
}

#[test]
fn threads_of_the_library_start_without_signals() {
    let mut wrong = Violations::default();
    for file in library_files().filter(|file| file.path != "src/os/thread.rs") {
        let has_helper = file.paths().iter().any(|(path, _)| path == "os::thread");
        for token in file.product_tokens() {
            let is_plain_spawn = token.text == "thread::spawn" && !has_helper;
            if is_plain_spawn || THREAD_STARTS.iter().any(|start| token.text.ends_with(start)) {
                wrong.add(file, token.line, "this thread would take the program's signals; use os::thread::spawn");
            }
        }
    }
    wrong.assert_empty();
}

#[test]
fn sockets_of_the_library_are_marked_for_forks() {
    let mut wrong = Violations::default();
    let mut found = 0;
    for file in library_files().filter(|file| !PROBES.contains(&file.path.as_str())) {
        let tokens = file.product_tokens();
        for three in tokens.windows(3) {
            let is_opener = OPENERS.iter().any(|opener| three[1].text.ends_with(opener)) && three[2].text == "(";
            let is_accept = three[0].text == "listener" && three[2].text == "accept";
            if !is_opener && !is_accept {
                continue;
            }
            found += 1;
            let Some((_, lines)) = file.functions.iter().rfind(|(_, lines)| lines.contains(&three[1].line)) else {
                continue;
            };
            if !tokens.iter().any(|token| lines.contains(&token.line) && token.text.contains("fork::own")) {
                wrong.add(file, three[1].line, "a forked child would keep this descriptor; use os::fork::own");
            }
        }
    }
    wrong.assert_empty();
    assert!(found > 12, "only {found} calls were found");
}
