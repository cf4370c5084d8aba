//! The cores of the takeover's threads.

use std::sync::mpsc::{Sender, channel};

use plimsoll::types::Epoch;
use plimsoll::{Engine, SafeRecord, Takeover, TakeoverOptions};

use super::fixture::start_with_sockets;
use super::small;
use crate::*;

fn own_cores() -> Vec<usize> {
    core_affinity::get_core_ids().unwrap().iter().map(|core| core.id).collect()
}

struct CoreReporter(Sender<Vec<usize>>);

impl Engine for CoreReporter {
    fn apply(&mut self, _: SafeRecord<'_>) -> std::io::Result<()> {
        Ok(())
    }

    fn start_leading(&mut self, _: Epoch) -> std::io::Result<()> {
        self.0.send(own_cores()).map_err(std::io::Error::other)
    }
}

fn cores_of_applier(options: TakeoverOptions) -> Vec<usize> {
    let (sender, reports) = channel();
    let takeover = Takeover::new(options).unwrap();
    takeover.start(CoreReporter(sender)).unwrap();
    let cores = reports.recv_timeout(PATIENCE).unwrap();
    takeover.stop(PATIENCE).unwrap();
    cores
}

/// Starts a node in another process, and asks it for the options.
fn start_node(name: &str, cores: &[usize]) -> (Cluster, TakeoverOptions) {
    let mut cluster = with_streams(name, small(1, 1));
    cluster.reconfigure(NODE, |config| config.cpu.cores = cores.to_vec()).unwrap();
    start_with_sockets(&mut cluster);
    let options = TakeoverOptions::for_socket(cluster.config(NODE).engine.socket.as_ref().unwrap(), PATIENCE).unwrap();
    (cluster, options)
}

#[test]
fn applier_keeps_off_the_lane_of_another_process() {
    let [_, .., lane] = own_cores()[..] else { return support::skip("two cores") };
    let (_cluster, mut options) = start_node("lane-core", &[lane]);
    assert!(!cores_of_applier(options.clone()).contains(&lane));
    for (core, why) in [(lane, "runs a lane"), (usize::MAX, "is not available")] {
        options.apply_core = Some(core);
        assert!(Takeover::new(options.clone()).unwrap_err().to_string().contains(why));
    }
}

#[test]
fn applier_leaves_a_pinned_starter_unless_it_is_given_that_core() {
    let [_, .., id] = own_cores()[..] else { return support::skip("two cores") };
    let (_cluster, mut options) = start_node("starter-core", &[]);
    let starter = std::thread::spawn(move || {
        assert!(core_affinity::set_for_current(core_affinity::CoreId { id }));
        assert!(!cores_of_applier(options.clone()).contains(&id));
        options.apply_core = Some(id);
        assert_eq!(cores_of_applier(options), [id]);
    });
    starter.join().unwrap();
}
