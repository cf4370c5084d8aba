//! The cores of a node's threads. A lane's core belongs to the lane, so all other threads keep off it.
//!
//! The kernel balances no load on a core of `isolcpus=`. No process inherits such a core, and a thread that was born
//! there stays until its affinity excludes the core.

use std::collections::BTreeSet;
use std::sync::MutexGuard;

use rustix::process::{Pid, getpid};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::fork::ProcessMutex;

pub(crate) type Cores = BTreeSet<usize>;

/// The cores of the lanes of all nodes in this process. A core that several nodes share is listed once for each.
static LANE_CORES: ProcessMutex<Vec<usize>> = ProcessMutex::new();

/// Reserves cores for the lanes of a node, until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct CoreReservation(Vec<usize>);

impl CoreReservation {
    pub(crate) fn new(cores: &[usize]) -> CoreReservation {
        lane_cores().extend(cores);
        CoreReservation(cores.to_vec())
    }
}

impl Drop for CoreReservation {
    fn drop(&mut self) {
        let mut reserved = lane_cores();
        for core in &self.0 {
            if let Some(at) = reserved.iter().position(|other| other == core) {
                reserved.swap_remove(at);
            }
        }
    }
}

/// Keeps this thread off the lanes' cores until it is dropped. Threads that start meanwhile stay off them.
pub(crate) struct OffLaneCores {
    /// The thread's earlier affinity, if it has changed.
    before: Option<Cores>,
}

impl OffLaneCores {
    pub(crate) fn new() -> OffLaneCores {
        let before = affinity(None);
        avoid_lane_cores();
        OffLaneCores { before: (affinity(None) != before).then_some(before) }
    }
}

impl Drop for OffLaneCores {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            set_affinity(before);
        }
    }
}

/// Lets this thread run on all cores of the process except the lanes'. A thread that a lane starts calls this first,
/// because it inherits the lane's core.
pub(crate) fn use_all_cores() {
    set_affinity(&helper_cores());
}

/// Removes the lanes' cores from the affinity of this thread.
pub(crate) fn avoid_lane_cores() {
    if !lane_cores().is_empty() {
        set_affinity(&without_lanes(affinity(None)));
    }
}

/// Keeps this thread off the given cores, if there are others. Has no effect where the system does not allow it.
pub(crate) fn avoid_cores(cores: &[usize]) {
    let Ok(mut allowed) = sched_getaffinity(None) else { return };
    for &core in cores.iter().filter(|core| **core < CpuSet::MAX_CPU) {
        allowed.unset(core);
    }
    if allowed.count() > 0 {
        let _ = sched_setaffinity(None, &allowed);
    }
}

/// Returns the cores for threads that work for a lane.
pub(crate) fn helper_cores() -> Cores {
    without_lanes(affinity(Some(getpid())))
}

/// Returns the cores to which a thread of this process can pin itself, isolated cores included.
pub(crate) fn available_cores() -> Cores {
    // The kernel reduces an affinity to the cores that are online and in the process's cpuset.
    let trial = crate::os::thread::spawn("cores", || {
        set_affinity(&(0..CpuSet::MAX_CPU).collect());
        affinity(None)
    });
    trial.ok().and_then(|thread| thread.join().ok()).unwrap_or_else(|| affinity(None))
}

/// Parses a list as the kernel writes it: `0-2,7` is 0, 1, 2 and 7.
pub(crate) fn parse_list(text: &str) -> BTreeSet<usize> {
    let mut numbers = BTreeSet::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        if let (Ok(first), Ok(last)) = (first.parse::<usize>(), last.parse::<usize>()) {
            numbers.extend(first..=last.min(first.saturating_add(65_536)));
        }
    }
    numbers
}

fn without_lanes(allowed: Cores) -> Cores {
    let lanes: Cores = lane_cores().iter().copied().collect();
    if lanes.is_empty() {
        return allowed;
    }
    choose(allowed, &lanes, &isolated_cores(), available_cores)
}

fn isolated_cores() -> Cores {
    parse_list(&std::fs::read_to_string("/sys/devices/system/cpu/isolated").unwrap_or_default())
}

/// Returns the cores for the threads that this thread starts. They keep off the `taken` cores, the lanes' cores, and
/// this thread's core if it is pinned. If the process has no further core, the error has the cores that they share.
pub(crate) fn free_cores(mut taken: Cores) -> Result<Cores, Cores> {
    taken.extend(lane_cores().iter());
    let own = affinity(None);
    choose_free(&own, &cores_of(super::start_affinity::get()), taken, &isolated_cores())
        .ok_or_else(|| without_lanes(own))
}

fn choose_free(own: &Cores, at_start: &Cores, mut taken: Cores, isolated: &Cores) -> Option<Cores> {
    if own.len() == 1 {
        taken.extend(own);
    }
    let wide = at_start - &taken;
    let narrow = own & &wide;
    [&narrow - isolated, &wide - isolated, narrow, wide].into_iter().find(|cores| !cores.is_empty())
}

/// Chooses among the `allowed` cores for a thread that is no lane. Goes beyond them only to leave an isolated lane.
fn choose(allowed: Cores, lanes: &Cores, isolated: &Cores, available: impl FnOnce() -> Cores) -> Cores {
    let free = &allowed - lanes;
    let balanced = &free - isolated;
    if !balanced.is_empty() {
        return balanced;
    }
    if !free.is_empty() {
        return free;
    }
    if allowed.is_disjoint(isolated) {
        return allowed;
    }
    let housekeeping = &(&available() - lanes) - isolated;
    if housekeeping.is_empty() { allowed } else { housekeeping }
}

fn lane_cores() -> MutexGuard<'static, Vec<usize>> {
    LANE_CORES.lock()
}

/// Returns the affinity of a thread, by default of this thread. Empty if the system does not tell it.
fn affinity(thread: Option<Pid>) -> Cores {
    cores_of(&sched_getaffinity(thread).unwrap_or_default())
}

fn cores_of(set: &CpuSet) -> Cores {
    (0..CpuSet::MAX_CPU).filter(|core| set.is_set(*core)).collect()
}

/// Sets the affinity of this thread. Has no effect if `cores` is empty, or where the system does not allow it.
pub(crate) fn set_affinity(cores: &Cores) {
    // The seccomp filter of a program that pins nothing may forbid the call.
    if *cores == affinity(None) {
        return;
    }
    let mut set = CpuSet::new();
    for core in cores {
        set.set(*core);
    }
    let _ = sched_setaffinity(None, &set);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(allowed: &str, lanes: &str, isolated: &str) -> Cores {
        choose(parse_list(allowed), &parse_list(lanes), &parse_list(isolated), || parse_list("0-7"))
    }

    #[test]
    fn helpers_avoid_lanes_and_other_isolated_cores() {
        assert_eq!(chosen("0-7", "2,3", ""), parse_list("0,1,4-7"));
        assert_eq!(chosen("0-7", "2,3", "2-5"), parse_list("0,1,6,7"));
        assert_eq!(chosen("2-4", "2,3", "2-5"), parse_list("4"), "the operator has given them this core");
    }

    #[test]
    fn free_cores_stay_within_the_affinity_at_the_start() {
        for (own, at_start, isolated, expected) in [
            ("0-7", "0-7", "", "0,1,3-7"),
            ("1-4", "0-7", "", "1,3,4"),
            ("4", "2-5", "", "3,5"),
            ("4", "0,1", "2-7", "0,1"),
            ("4-7", "0-7", "2-7", "0,1"),
            ("4", "2-4", "2-7", "3"),
            ("4", "2,4", "", ""),
        ] {
            let found = choose_free(&parse_list(own), &parse_list(at_start), [2].into(), &parse_list(isolated));
            assert_eq!(found.unwrap_or_default(), parse_list(expected), "{own} within {at_start}");
        }
    }

    #[test]
    fn helpers_exceed_the_affinity_only_to_leave_isolated_lanes() {
        assert_eq!(chosen("2,3", "2,3", "2-5"), parse_list("0,1,6,7"));
        assert_eq!(chosen("2,3", "2,3", ""), parse_list("2,3"));
        assert_eq!(chosen("0-7", "0-7", "1-7"), parse_list("0-7"), "there is no other core");
    }
}
