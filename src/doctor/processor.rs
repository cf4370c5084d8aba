//! Checks of the cores, their frequency and sleep states, the clock, and NUMA.

use std::collections::BTreeSet;

use super::Report;
use super::machine::{Machine, parse_list};
use crate::config::Config;
use crate::os::clock::LaneClock;

/// Maximum time to leave a sleep state, in microseconds. Longer ones exceed a flush of a fast disk.
const WAKE_MAX_US: u64 = 10;

const CPU: &str = "sys/devices/system/cpu";

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    let cores = config.map(|config| config.cpu.cores.iter().copied().collect()).unwrap_or_default();
    isolation(machine, &cores, config.map_or(1, |config| config.lanes), report);
    if config.is_some_and(|config| config.engine.streams) && !cores.is_empty() {
        engine_cores(machine, &cores, report);
    }
    clock_rate(machine, &cores, report);
    sleep(machine, report);
    clock(machine, &LaneClock::choose().1, report);
    memory_nodes(machine, &cores, report);
}

/// `cores` are those configured for lanes, or empty.
pub(super) fn isolation(machine: &Machine, cores: &BTreeSet<usize>, lanes: u16, report: &mut Report) {
    let topic = "cores";
    let list = |name: &str| parse_list(&machine.read(format!("{CPU}/{name}")).unwrap_or_default());
    let (online, isolated, nohz) = (list("online"), list("isolated"), list("nohz_full"));
    let spell = |set: &BTreeSet<usize>| format!("{:?}", set.iter().collect::<Vec<_>>());
    let wanted: BTreeSet<usize> =
        if cores.is_empty() { online.iter().rev().take(lanes.into()).copied().collect() } else { cores.clone() };
    let kernel_line = |wanted: &BTreeSet<usize>| {
        let list = wanted.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        format!(
            "on the kernel's command line: isolcpus=managed_irq,domain,{list} nohz_full={list} rcu_nocbs={list}; \
             then [cpu] cores = [{}]",
            list.replace(',', ", ")
        )
    };
    if online.len() <= usize::from(lanes) {
        let found = format!("{} online for {lanes} lanes, which share them with everything else", online.len());
        let advice = "use a machine with a core for each lane, and two more for the system and its interrupts";
        return report.suboptimal(topic, found, advice);
    }
    if isolated.is_empty() {
        return report.suboptimal(topic, format!("{} online, none isolated", online.len()), kernel_line(&wanted));
    }
    let outside: BTreeSet<usize> = cores.difference(&isolated).copied().collect();
    if !outside.is_empty() {
        let found = format!("lanes run on {}, of which {} are not isolated", spell(cores), spell(&outside));
        return report.suboptimal(topic, found, kernel_line(&wanted));
    }
    let ticking: BTreeSet<usize> = isolated.difference(&nohz).copied().collect();
    if !ticking.is_empty() {
        let found = format!("{} isolated, but the timer interrupts {}", spell(&isolated), spell(&ticking));
        return report.suboptimal(topic, found, kernel_line(&isolated));
    }
    if cores.is_empty() {
        return report.ok(topic, format!("{} isolated and without a timer; use them for lanes", spell(&isolated)));
    }
    report.ok(topic, format!("lanes run on {}, isolated and without a timer", spell(cores)));
}

/// Checks that the lanes' cores leave a core for an engine's applier, and cores for its other threads.
pub(super) fn engine_cores(machine: &Machine, lanes: &BTreeSet<usize>, report: &mut Report) {
    let topic = "engine's cores";
    let list = |name: &str| parse_list(&machine.read(format!("{CPU}/{name}")).unwrap_or_default());
    let around_lanes =
        |name: &str| BTreeSet::from_iter(lanes.iter().flat_map(|core| list(&format!("cpu{core}/topology/{name}"))));
    let free = &(&list("online") - lanes) - &around_lanes("thread_siblings_list");
    let isolated = list("isolated");
    let socket = around_lanes("core_siblings_list");
    let near = Vec::from_iter(free.intersection(&isolated).filter(|core| socket.is_empty() || socket.contains(core)));
    if free.is_subset(&isolated) {
        let found = "lanes and isolated cores leave no core for the takeover's threads";
        report.suboptimal(topic, found, "keep two cores out of cpu.cores and isolcpus=");
    } else if near.is_empty() {
        let found = "the lanes' socket has no further isolated core for the applier";
        report.suboptimal(
            topic,
            found,
            "add a core of that socket to isolcpus=, and give it to the takeover as apply_core",
        );
    } else {
        report.ok(topic, format!("{near:?} are isolated on the lanes' socket; choose the takeover's apply_core there"));
    }
}

pub(super) fn clock_rate(machine: &Machine, cores: &BTreeSet<usize>, report: &mut Report) {
    let topic = "clock rate";
    let mut governors = BTreeSet::new();
    for core in parse_list(&machine.read(format!("{CPU}/online")).unwrap_or_default()) {
        if cores.is_empty() || cores.contains(&core) {
            governors.extend(machine.read(format!("{CPU}/cpu{core}/cpufreq/scaling_governor")));
        }
    }
    let list = governors.iter().cloned().collect::<Vec<_>>().join(", ");
    if governors.is_empty() {
        report.ok(topic, "not controlled by this kernel (a virtual machine, or fixed by the firmware)");
    } else if governors.iter().all(|governor| governor == "performance") {
        report.ok(topic, "governor performance");
    } else {
        report.suboptimal(topic, format!("governor {list}"), "cpupower frequency-set --governor performance");
    }
}

pub(super) fn sleep(machine: &Machine, report: &mut Report) {
    let topic = "sleep states";
    let base = format!("{CPU}/cpu0/cpuidle");
    let mut deepest: Option<(u64, String)> = None;
    for state in machine.list(&base) {
        let at = |name: &str| format!("{base}/{state}/{name}");
        if machine.number(at("disable")).unwrap_or(0) != 0 {
            continue;
        }
        if let (Some(latency_us), Some(name)) = (machine.number(at("latency")), machine.read(at("name")))
            && deepest.as_ref().is_none_or(|(deepest, _)| latency_us > *deepest)
        {
            deepest = Some((latency_us, name));
        }
    }
    let Some((latency_us, name)) = deepest else {
        return report.ok(topic, "not controlled by this kernel (a virtual machine, or polling when idle)");
    };
    let found = format!("the deepest is {name}, which takes {latency_us} us to leave");
    if latency_us <= WAKE_MAX_US {
        report.ok(topic, found);
    } else {
        report.suboptimal(topic, found, "cpupower idle-set --disable-by-latency 2");
    }
}

/// `chosen` describes the clock that a lane uses here.
pub(super) fn clock(machine: &Machine, chosen: &str, report: &mut Report) {
    let topic = "clock";
    let source = machine.read("sys/devices/system/clocksource/clocksource0/current_clocksource");
    let source = source.unwrap_or_else(|| "unknown".to_owned());
    if chosen.starts_with("clock tsc") {
        return report.ok(topic, format!("lanes read the TSC; the kernel's source is {source}"));
    }
    let available = machine.read("sys/devices/system/clocksource/clocksource0/available_clocksource");
    let advice = if available.is_some_and(|available| available.split_whitespace().any(|name| name == "tsc")) {
        "echo tsc > /sys/devices/system/clocksource/clocksource0/current_clocksource"
    } else {
        "use a processor with a constant TSC; add tsc=reliable to the kernel's command line if the TSC is reliable"
    };
    let found = format!("lanes read the time by system calls; the kernel's source is {source} ({chosen})");
    report.suboptimal(topic, found, advice);
}

pub(super) fn memory_nodes(machine: &Machine, cores: &BTreeSet<usize>, report: &mut Report) {
    let topic = "NUMA";
    let base = "sys/devices/system/node";
    let nodes: Vec<String> = machine
        .list(base)
        .into_iter()
        .filter(|name| name.strip_prefix("node").is_some_and(|number| number.parse::<u32>().is_ok()))
        .collect();
    if nodes.len() <= 1 {
        return report.ok(topic, "one memory node");
    }
    let cores_of = |node: &String| parse_list(&machine.read(format!("{base}/{node}/cpulist")).unwrap_or_default());
    let used: Vec<&String> = nodes.iter().filter(|node| !cores_of(node).is_disjoint(cores)).collect();
    if machine.number("proc/sys/kernel/numa_balancing").unwrap_or(0) != 0 {
        let found =
            format!("{} memory nodes, and the kernel moves pages between them under a pinned core", nodes.len());
        return report.suboptimal(topic, found, "sysctl kernel.numa_balancing=0");
    }
    if used.len() > 1 {
        return report.suboptimal(
            topic,
            format!("lanes run on {} memory nodes", used.len()),
            "choose cpu.cores on the node of the disk and the card: /sys/class/net/X/device/numa_node, \
             /sys/block/X/device/numa_node",
        );
    }
    report.ok(topic, format!("{} memory nodes, without automatic page migration", nodes.len()));
}
