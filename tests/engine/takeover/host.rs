//! A host that knows only its node's socket, and has a log of its own.

use plimsoll::{Engine, SafeRecord, Takeover, TakeoverErrorKind, TakeoverOptions};

use super::fixture::start_with_sockets;
use super::small;
use crate::*;

also_with_bundles!(socket_gives_the_options_of_the_configuration);

const SOCKET_VARIABLE: &str = "PLIMSOLL_TEST_SOCKET";

struct OnlyApply;

impl Engine for OnlyApply {
    fn apply(&mut self, _: SafeRecord<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

struct HostLog;

impl ::log::Log for HostLog {
    fn enabled(&self, _: &::log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &::log::Record<'_>) {
        println!("{} {}: {}", record.level(), record.target(), record.args());
    }

    fn flush(&self) {}
}

#[test]
fn socket_gives_the_options_of_the_configuration() {
    let mut cluster = with_streams("takeover-settings", ClusterOptions { lanes: 2, ..small(2, 3) });
    let absent = TakeoverOptions::for_socket(cluster.directory().join("none"), Duration::ZERO);
    assert_eq!(absent.unwrap_err().kind(), TakeoverErrorKind::NodeAway);
    start_with_sockets(&mut cluster);
    let config = cluster.config(NodeId(2));
    let mut expected = config.takeover_options().unwrap();
    expected.node_wait = PATIENCE;
    let asked = TakeoverOptions::for_socket(config.engine.socket.as_ref().unwrap(), PATIENCE).unwrap();
    assert_eq!(format!("{asked:?}"), format!("{expected:?}"));
}

#[test]
fn engine_without_save_leads_after_a_warning_in_the_log_of_its_host() {
    let mut cluster = with_streams("takeover-host", small(1, 1));
    start_with_sockets(&mut cluster);
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["takeover::host::engine_without_save", "--exact", "--nocapture", "--ignored"])
        .env(SOCKET_VARIABLE, cluster.config(NODE).engine.socket.as_ref().unwrap())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let has_warning = text.lines().any(|line| line.contains("WARN plimsoll: ") && line.contains("has no `save`"));
    assert!(output.status.success() && has_warning, "{output:?}");
}

#[test]
#[ignore = "the child process of the test above"]
fn engine_without_save() {
    let Some(socket) = std::env::var_os(SOCKET_VARIABLE) else { return };
    ::log::set_logger(&HostLog).unwrap();
    ::log::set_max_level(::log::LevelFilter::Warn);
    plimsoll::forward_log();
    let takeover = Takeover::new(TakeoverOptions::for_socket(socket, PATIENCE).unwrap()).unwrap();
    takeover.start(OnlyApply).unwrap();
    assert!(takeover.wait_until_leading(PATIENCE).is_some());
    takeover.stop(PATIENCE).unwrap();
    plimsoll::flush_log();
}
