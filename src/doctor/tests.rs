#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::machine::{parse_choice, parse_list};
use super::*;
use crate::config::LinkKind;
use crate::disk::lane_write::LaneWrite;
use crate::disk::write_latency::WriteLatency;
use crate::os::reactor::probe::{Features, probe};
use crate::support::{TempDir, temp_dir};

/// Files that describe a machine. Dropping it removes them.
pub(super) struct FakeMachine(TempDir);

impl FakeMachine {
    pub(super) fn with(files: &[(&str, &str)]) -> FakeMachine {
        let fake = FakeMachine(temp_dir());
        files.iter().for_each(|(path, text)| fake.put(path, text));
        fake
    }

    pub(super) fn put(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, format!("{text}\n")).unwrap();
    }

    pub(super) fn machine(&self) -> Machine {
        Machine::under(self.0.path())
    }
}

/// Returns the only finding on this topic.
#[track_caller]
pub(super) fn one<'a>(report: &'a Report, topic: &str) -> &'a Finding {
    let found: Vec<&Finding> = report.findings.iter().filter(|finding| finding.topic == topic).collect();
    assert_eq!(found.len(), 1, "{topic}: {:?}", report.findings);
    found[0]
}

/// Runs a check and returns its only finding on this topic.
#[track_caller]
pub(super) fn finding(topic: &str, check: impl FnOnce(&mut Report)) -> Finding {
    let mut report = Report::default();
    check(&mut report);
    one(&report, topic).clone()
}

#[track_caller]
pub(super) fn expect(finding: &Finding, standing: Rating, found: &str, advice: &str) {
    assert_eq!(finding.standing, standing, "{finding:?}");
    assert!(finding.found.contains(found), "{finding:?}");
    assert!(finding.advice.as_deref().unwrap_or_default().contains(advice), "{finding:?}");
    assert_eq!(finding.advice.is_some(), standing != Rating::Ok, "{finding:?}");
}

#[test]
fn lists_and_choices_are_read_as_the_kernel_writes_them() {
    assert_eq!(parse_list("0-2,7\n"), [0, 1, 2, 7].into());
    assert_eq!(parse_list(""), [].into());
    assert_eq!(parse_list("x,3-,5"), [5].into());
    assert_eq!(parse_list("0-18446744073709551615").len(), 65_537, "ranges are bounded");
    assert_eq!(parse_choice("none [mq-deadline] bfq"), "mq-deadline");
    assert_eq!(parse_choice("performance"), "performance");
}

#[test]
fn memory_that_rdma_locks_counts() {
    let mut config = Config::example(1, 3);
    (config.lanes, config.shards) = (2, 2);
    let pools = 2 * config.memory.bytes() as u64;
    assert_eq!(kernel::wanted_bytes(Some(&config), true), pools);
    config.links = vec![LinkKind::Rdma, LinkKind::Tcp];
    assert_eq!(kernel::wanted_bytes(Some(&config), false), pools, "this build lacks that link");
    // In each of two lanes for each of two peers: 128 slots of 32 KiB, and a quarter more.
    let slots = 2 * 2 * (128 * (32 << 10) * 5 / 4);
    assert_eq!(kernel::wanted_bytes(Some(&config), true), 2 * pools + slots);
}

/// Regression: the search ended at the start of a relative path, and the root's disk was measured instead.
#[test]
fn relative_data_dir_starts_at_the_working_directory() {
    let here = std::env::current_dir().unwrap();
    let mut report = Report::default();
    storage::directory(&Machine::this(), "no-such/data".as_ref(), "data_dir", None, &mut report);
    let found = &one(&report, "data_dir").found;
    assert!(found.starts_with(&format!("{} is ", here.display())), "{found}");
    // In a container the clone may belong to another user.
    let is_writable = tempfile::tempfile_in(&here).is_ok();
    assert_eq!(report.unmet.is_empty(), is_writable, "{:?}", report.unmet);
}

#[test]
fn data_dir_must_not_be_a_file() {
    let fake = FakeMachine::with(&[("data", "")]);
    std::os::unix::fs::symlink("nowhere", fake.0.path().join("link")).unwrap();
    for (data_dir, in_the_way) in [("data", "data"), ("data/within", "data"), ("link", "link")] {
        let (path, in_the_way) = (fake.0.path().join(data_dir), fake.0.path().join(in_the_way));
        let mut report = Report::default();
        storage::directory(&fake.machine(), &path, "data_dir", Some(&storage::lane_write_options(None)), &mut report);
        let expected = format!("{} is not a directory", in_the_way.display());
        expect(one(&report, "data_dir"), Rating::Missing, &expected, "set another data_dir");
        assert_eq!(report.unmet, [format!("data_dir {}: {expected}", path.display())]);
    }
}

#[test]
fn config_needs_an_available_link() {
    let unmet = |links: &[LinkKind], has_rdma, has_dpdk| {
        let mut report = Report::default();
        network::check_links(links, has_rdma, has_dpdk, &mut report);
        report.unmet
    };
    use LinkKind::{Dpdk, Rdma, Tcp, Udp};
    assert!(unmet(&[Rdma, Dpdk, Tcp], false, false).is_empty());
    assert!(unmet(&[Udp], false, false).is_empty());
    assert!(unmet(&[Rdma, Dpdk], false, true).is_empty());
    let none = unmet(&[Rdma, Dpdk], false, false);
    assert_eq!(none.len(), 1);
    assert!(none[0].starts_with("link = [\"rdma\", \"dpdk\"]") && none[0].contains("\"tcp\""), "{none:?}");
}

#[test]
fn disk_findings_cover_partitions() {
    let whole = "sys/dev/block/259:0";
    let fake = FakeMachine::with(&[
        (&format!("{whole}/queue/write_cache"), "write through"),
        (&format!("{whole}/queue/scheduler"), "[none] mq-deadline"),
        (&format!("{whole}/queue/rotational"), "0"),
        // In the kernel's tree, a partition is within its disk.
        ("sys/dev/block/disk/queue/write_cache", "write back"),
        ("sys/dev/block/disk/queue/fua", "1"),
        ("sys/dev/block/disk/queue/scheduler", "none [mq-deadline]"),
        ("sys/dev/block/disk/queue/rotational", "1"),
        ("sys/dev/block/disk/part/start", "2048"),
    ]);
    std::os::unix::fs::symlink("disk/part", fake.0.path().join("sys/dev/block/8:1")).unwrap();
    let mut report = Report::default();
    storage::disk_queue(&fake.machine(), "/dev/nvme0n1", rustix::fs::makedev(259, 0), &mut report);
    expect(one(&report, "write cache"), Rating::Ok, "write through", "");
    expect(one(&report, "scheduler"), Rating::Ok, "none", "");
    expect(one(&report, "disk"), Rating::Ok, "/dev/nvme0n1 is on 259:0", "");
    let mut report = Report::default();
    storage::disk_queue(&fake.machine(), "/data", rustix::fs::makedev(8, 1), &mut report);
    expect(
        one(&report, "write cache"),
        Rating::Suboptimal,
        "disk: write back; a durable write is a write with forced",
        "Never",
    );
    expect(
        one(&report, "scheduler"),
        Rating::Suboptimal,
        "disk: mq-deadline",
        "echo none > /sys/block/disk/queue/scheduler",
    );
    expect(one(&report, "disk"), Rating::Suboptimal, "/data is on disk, a rotating disk", "NVMe");
    let number = rustix::fs::makedev(0, 40);
    let overlay = finding("disk", |report| storage::disk_queue(&fake.machine(), "/overlay", number, report));
    expect(&overlay, Rating::Suboptimal, "on no block device", "log.device");
}

#[test]
fn nvme_devices_are_listed() {
    let found =
        |files: &[(&str, &str)]| finding("NVMe", |report| storage::nvme(&FakeMachine::with(files).machine(), report));
    let devices = ["sys/block/nvme0n1/size", "sys/block/nvme1n1/size", "sys/block/sda/size"].map(|path| (path, "1"));
    expect(&found(&devices), Rating::Ok, "nvme0n1, nvme1n1", "");
    expect(&found(&[]), Rating::Missing, "no device", "/dev/nvme0n1");
}

#[test]
fn durable_write_is_rated_by_its_median() {
    let report_of = |p50, is_direct| {
        let p50 = Duration::from_micros(p50);
        let latency = WriteLatency { p50, p99: 2 * p50, count: 9, is_direct };
        let write = LaneWrite { latency, block_bytes: 4096, is_polled: false, hand_offs: None };
        finding("durable write", |report| storage::lane_write("/x", &write, report))
    };
    expect(&report_of(20, true), Rating::Ok, "4 KiB on /x: p50 20 us, p99 40 us (9 writes)", "");
    expect(&report_of(900, true), Rating::Suboptimal, "p50 900 us", "power-loss protection");
    expect(&report_of(20, false), Rating::Suboptimal, "through the page cache", "ext4 or xfs");
}

#[test]
fn hand_offs_and_polling_are_reported() {
    let latency =
        WriteLatency { p50: Duration::from_micros(9), p99: Duration::from_micros(20), count: 9, is_direct: true };
    let rate = |topic, hand_offs| {
        let write = LaneWrite { latency, block_bytes: 512, is_polled: true, hand_offs };
        finding(topic, |report| storage::lane_write("/x", &write, report))
    };
    expect(&rate("durable write", Some(0)), Rating::Ok, "512 B on /x: p50 9 us, p99 20 us (9 writes, polled)", "");
    expect(&rate("hand-off", Some(0)), Rating::Ok, "starts its writes itself", "");
    expect(&rate("hand-off", Some(8)), Rating::Suboptimal, "8 of 8 writes on /x went to a worker", "raw device");
    expect(&rate("hand-off", None), Rating::Suboptimal, "without io_uring", "allow io_uring");
    let unpolled = finding("disk polling", |report| storage::polling("/x", Err("a reason"), report));
    expect(&unpolled, Rating::Suboptimal, "wait for an interrupt: a reason", "nvme.poll_queues");
}

#[test]
fn cores_are_rated_by_isolation() {
    let cpu = "sys/devices/system/cpu";
    let machine = |isolated: &str, nohz: &str| {
        FakeMachine::with(&[
            (&format!("{cpu}/online"), "0-7"),
            (&format!("{cpu}/isolated"), isolated),
            (&format!("{cpu}/nohz_full"), nohz),
        ])
    };
    let report_of = |fake: &FakeMachine, cores: &[usize], lanes| {
        let cores = cores.iter().copied().collect();
        finding("cores", |report| processor::isolation(&fake.machine(), &cores, lanes, report))
    };
    let plain = machine("", "");
    expect(
        &report_of(&plain, &[], 2),
        Rating::Suboptimal,
        "8 online, none isolated",
        "isolcpus=managed_irq,domain,6,7 nohz_full=6,7",
    );
    expect(&report_of(&plain, &[2], 1), Rating::Suboptimal, "none isolated", "cores = [2]");
    expect(&report_of(&plain, &[], 8), Rating::Suboptimal, "8 online for 8 lanes", "a core for each lane");
    let isolated = machine("2-3", "2-3");
    expect(&report_of(&isolated, &[2, 3], 2), Rating::Ok, "lanes run on [2, 3], isolated and without a timer", "");
    expect(&report_of(&isolated, &[], 2), Rating::Ok, "use them for lanes", "");
    expect(
        &report_of(&isolated, &[1, 2], 2),
        Rating::Suboptimal,
        "lanes run on [1, 2], of which [1] are not isolated",
        "",
    );
    expect(&report_of(&machine("2-3", "2"), &[2, 3], 2), Rating::Suboptimal, "timer interrupts [3]", "nohz_full=2,3");
}

#[test]
fn processor_findings_have_advice() {
    let cpu = "sys/devices/system/cpu";
    let fake = FakeMachine::with(&[
        (&format!("{cpu}/online"), "0-1"),
        (&format!("{cpu}/cpu0/cpufreq/scaling_governor"), "powersave"),
        (&format!("{cpu}/cpu1/cpufreq/scaling_governor"), "performance"),
        (&format!("{cpu}/cpu0/cpuidle/state0/name"), "POLL"),
        (&format!("{cpu}/cpu0/cpuidle/state0/latency"), "0"),
        (&format!("{cpu}/cpu0/cpuidle/state1/name"), "C1"),
        (&format!("{cpu}/cpu0/cpuidle/state1/latency"), "2"),
        (&format!("{cpu}/cpu0/cpuidle/state2/name"), "C6"),
        (&format!("{cpu}/cpu0/cpuidle/state2/latency"), "133"),
        (&format!("{cpu}/cpu0/cpuidle/state2/disable"), "0"),
        ("sys/devices/system/clocksource/clocksource0/current_clocksource", "hpet"),
        ("sys/devices/system/clocksource/clocksource0/available_clocksource", "tsc hpet acpi_pm"),
        ("sys/devices/system/node/node0/cpulist", "0"),
        ("sys/devices/system/node/node1/cpulist", "1"),
        ("sys/devices/system/node/possible", "0-1"),
        ("proc/sys/kernel/numa_balancing", "0"),
    ]);
    let machine = fake.machine();
    let mut report = Report::default();
    processor::clock_rate(&machine, &[].into(), &mut report);
    processor::sleep(&machine, &mut report);
    processor::clock(&machine, "clock monotonic: the processor does not say", &mut report);
    processor::memory_nodes(&machine, &[0, 1].into(), &mut report);
    expect(one(&report, "clock rate"), Rating::Suboptimal, "governor performance, powersave", "cpupower frequency-set");
    expect(one(&report, "sleep states"), Rating::Suboptimal, "C6, which takes 133 us", "--disable-by-latency");
    expect(one(&report, "clock"), Rating::Suboptimal, "source is hpet", "echo tsc");
    expect(one(&report, "NUMA"), Rating::Suboptimal, "lanes run on 2 memory nodes", "numa_node");

    fake.put(&format!("{cpu}/cpu0/cpuidle/state2/disable"), "1");
    fake.put("proc/sys/kernel/numa_balancing", "1");
    let mut report = Report::default();
    processor::clock_rate(&machine, &[1].into(), &mut report);
    processor::sleep(&machine, &mut report);
    processor::clock(&machine, "clock tsc: constant", &mut report);
    processor::memory_nodes(&machine, &[1].into(), &mut report);
    expect(one(&report, "clock rate"), Rating::Ok, "governor performance", "");
    expect(one(&report, "sleep states"), Rating::Ok, "C1, which takes 2 us", "");
    expect(one(&report, "clock"), Rating::Ok, "read the TSC", "");
    expect(one(&report, "NUMA"), Rating::Suboptimal, "moves pages", "numa_balancing=0");
    fake.put("proc/sys/kernel/numa_balancing", "0");
    let nodes = finding("NUMA", |report| processor::memory_nodes(&machine, &[1].into(), report));
    expect(&nodes, Rating::Ok, "2 memory nodes", "");
}

#[test]
fn kernel_findings_have_advice() {
    let features = |flavour: Result<&'static str, &str>, is_best, buffers: Result<(), &str>| Features {
        completion_mode: flavour.map_err(str::to_owned),
        is_best,
        buffers: buffers.map_err(str::to_owned),
        files: Ok(()),
        napi: buffers.map_err(str::to_owned),
    };
    let report_of = |fake: &FakeMachine, features: Features| {
        finding("io_uring", |report| kernel::io_uring(&fake.machine(), &features, report))
    };
    let off = FakeMachine::with(&[("proc/sys/kernel/io_uring_disabled", "2")]);
    let none = || features(Err("it is forbidden"), false, Err("no ring"));
    expect(
        &report_of(&off, none()),
        Rating::Missing,
        "it is forbidden; nodes use the blocking disk",
        "sysctl kernel.io_uring_disabled=0",
    );
    off.put("proc/sys/kernel/io_uring_disabled", "0");
    expect(&report_of(&off, none()), Rating::Missing, "forbidden", "seccomp");
    for enforce in ["0", "1"] {
        off.put("sys/fs/selinux/enforce", enforce);
        assert_eq!(report_of(&off, none()).advice.unwrap().contains("SELinux"), enforce == "1");
    }
    expect(&report_of(&off, features(Ok("COOP_TASKRUN"), false, Ok(()))), Rating::Suboptimal, "COOP_TASKRUN", "6.1");
    let short = features(Ok("SINGLE_ISSUER and DEFER_TASKRUN"), true, Err("ENOMEM"));
    expect(&report_of(&off, short), Rating::Suboptimal, "ENOMEM", "memlock");
    expect(&report_of(&off, features(Ok("DEFER_TASKRUN"), true, Ok(()))), Rating::Ok, "can be registered", "");
    for (napi, standing, words, advice) in
        [(Ok(()), Rating::Ok, "can poll the network card", ""), (Err("EINVAL"), Rating::Missing, "EINVAL", "6.9")]
    {
        let features = features(Ok("DEFER_TASKRUN"), true, napi);
        let napi = finding("io_uring NAPI", |report| kernel::io_uring(&off.machine(), &features, report));
        expect(&napi, standing, words, advice);
    }

    let memlock = |limit| finding("memlock", |report| kernel::memlock(limit, 64 << 20, report));
    let low = memlock(Some(8 << 20));
    expect(&low, Rating::Suboptimal, "8 MiB may be locked, a node registers 64", "LimitMEMLOCK");
    for limit in [None, Some(128 << 20)] {
        assert_eq!(memlock(limit).standing, Rating::Ok);
    }
    let pages = |reserved: &str, transparent: &str, is_wanted| {
        let text =
            format!("MemTotal: 9 kB\nHugePages_Total:   {reserved}\nHugePages_Free:  3\nHugepagesize:   2048 kB");
        let fake =
            FakeMachine::with(&[("proc/meminfo", &text), ("sys/kernel/mm/transparent_hugepage/enabled", transparent)]);
        finding("huge pages", |report| kernel::huge_pages(&fake.machine(), is_wanted, report))
    };
    expect(&pages("4", "never", true), Rating::Ok, "4 of 2048 KiB reserved, 3 free", "");
    expect(&pages("0", "always [madvise] never", true), Rating::Missing, "without an IOMMU", "vm.nr_hugepages");
    expect(&pages("0", "always [madvise] never", false), Rating::Ok, "Only DPDK needs", "");
}

#[test]
fn buffers_need_transparent_huge_pages() {
    let rate = |setting: &str| {
        let fake = FakeMachine::with(&[("sys/kernel/mm/transparent_hugepage/enabled", setting)]);
        finding("buffer pages", |report| kernel::buffer_pages(&fake.machine(), report))
    };
    expect(&rate("always [madvise] never"), Rating::Ok, "the buffers get huge pages", "");
    expect(&rate("always madvise [never]"), Rating::Suboptimal, "4 KiB", "echo madvise");
}

#[test]
fn examine_covers_this_machine() {
    let features = probe();
    let report = examine(None);
    assert!(report.unmet.is_empty(), "{:?}", report.unmet);
    let uring = one(&report, "io_uring");
    assert_eq!(uring.standing == Rating::Missing, features.completion_mode.is_err(), "{uring:?} {features:?}");
    for topic in ["memlock", "huge pages", "cores", "clock", "NUMA", "UDP send buffer", "DPDK", "NVMe"] {
        one(&report, topic);
    }
    assert!(report.findings.iter().all(|finding| !finding.found.is_empty()));
    let advised = |finding: &&Finding| finding.standing != Rating::Ok;
    assert!(report.findings.iter().filter(advised).all(|finding| finding.advice.is_some()));
}

#[test]
fn applier_needs_an_isolated_core_near_the_lanes() {
    for (isolated, rating, found) in [
        ("2-5", Rating::Ok, "[4, 5] are isolated"),
        ("2,3,9", Rating::Suboptimal, "no further isolated core"),
        ("0,1,4-15", Rating::Suboptimal, "leave no core"),
    ] {
        let fake = FakeMachine::with(&[
            ("sys/devices/system/cpu/online", "0-15"),
            ("sys/devices/system/cpu/isolated", isolated),
            ("sys/devices/system/cpu/cpu2/topology/thread_siblings_list", "2-3"),
            ("sys/devices/system/cpu/cpu2/topology/core_siblings_list", "0-7"),
        ]);
        let result = finding("engine's cores", |report| processor::engine_cores(&fake.machine(), &[2].into(), report));
        expect(&result, rating, found, "");
    }
}
