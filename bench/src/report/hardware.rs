//! This machine, as a report describes it.

use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use plimsoll::doctor::{Rating, examine};
use plimsoll::node::Config;

/// Topics of `plimsoll doctor` whose findings hold no address and no path. Other findings give only their rating.
const PUBLIC_TOPICS: [&str; 11] = [
    "io_uring",
    "huge pages",
    "buffer pages",
    "cores",
    "clock rate",
    "sleep states",
    "NUMA",
    "write cache",
    "scheduler",
    "busy polling",
    "interrupts",
];

pub(super) struct Hardware {
    /// The node that runs on this machine, if any.
    pub(super) node: Option<u32>,
    /// Each part with its description.
    pub(super) parts: Vec<(&'static str, String)>,
    /// The findings of `plimsoll doctor`: topic, rating and text.
    pub(super) findings: Vec<(&'static str, Rating, String)>,
}

impl Hardware {
    /// `config` is `None` if no node runs on this machine.
    pub(super) fn examine(config: Option<&Config>) -> Hardware {
        let cpuinfo = read("/proc/cpuinfo").unwrap_or_default();
        let cores = cpuinfo.lines().filter(|line| line.starts_with("processor")).count();
        let model = field(&cpuinfo, "model name").unwrap_or(std::env::consts::ARCH);
        let is_virtual =
            field(&cpuinfo, "flags").is_some_and(|flags| flags.split(' ').any(|flag| flag == "hypervisor"));
        let mut parts =
            vec![("Processor", format!("{model}, {cores} cores{}", if is_virtual { ", virtual" } else { "" }))];
        parts.extend(read("/sys/class/dmi/id/product_name").map(|name| ("Machine", name)));
        parts.extend(memory().map(|size| ("Memory", size)));
        parts.extend(read("/proc/sys/kernel/osrelease").map(|version| ("Kernel", format!("Linux {version}"))));
        parts.extend(config.into_iter().flat_map(log_paths).filter_map(|path| disk(path)).map(|disk| ("Disk", disk)));
        parts.extend(entries("/sys/class/net").iter().filter_map(|path| card(path)).map(|card| ("Card", card)));
        parts.dedup();
        let mut findings = Vec::new();
        for finding in config.map(|config| examine(Some(config)).findings).unwrap_or_default() {
            let text = if PUBLIC_TOPICS.contains(&finding.topic) { finding.found } else { String::new() };
            findings.push((finding.topic, finding.standing, text));
        }
        findings.dedup();
        Hardware { node: config.map(|config| config.node), parts, findings }
    }
}

fn log_paths(config: &Config) -> &[PathBuf] {
    if config.log.device.0.is_empty() { std::slice::from_ref(&config.data_dir) } else { &config.log.device.0 }
}

fn memory() -> Option<String> {
    let meminfo = read("/proc/meminfo")?;
    let kib: f64 = field(&meminfo, "MemTotal")?.strip_suffix(" kB")?.parse().ok()?;
    Some(format!("{:.0} GiB", kib / f64::from(1 << 20)))
}

/// Describes a block device, or the disk that holds a directory.
fn disk(path: &Path) -> Option<String> {
    let found = fs::metadata(path).ok()?;
    let number = if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    let number = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let own = Path::new("/sys/dev/block").join(&number);
    let whole = if own.join("partition").exists() { own.join("..") } else { own };
    let model =
        read(whole.join("device/model")).or_else(|| driver(&whole)).unwrap_or_else(|| "unknown model".to_owned());
    let mounts = read("/proc/self/mountinfo").unwrap_or_default();
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some(&number));
    let filesystem = mount.and_then(|line| line.split_once(" - ")?.1.split(' ').next());
    Some(format!("{model}, {}", filesystem.unwrap_or(if found.is_dir() { "files" } else { "raw" })))
}

/// Describes a network interface, if it is a card that is up.
fn card(interface: &Path) -> Option<String> {
    let mut text = driver(interface).filter(|_| read(interface.join("operstate")).as_deref() == Some("up"))?;
    if let (Some(vendor), Some(device)) = (read(interface.join("device/vendor")), read(interface.join("device/device")))
    {
        text += &format!(" ({vendor}:{device})").replace("0x", "");
    }
    if let Some(mbit_per_s) = read(interface.join("speed")).and_then(|speed| speed.parse::<u32>().ok()) {
        text += &format!(", {} Gbit/s", f64::from(mbit_per_s) / 1000.0);
    }
    Some(format!("{text}, MTU {}", read(interface.join("mtu"))?))
}

fn driver(directory: &Path) -> Option<String> {
    Some(fs::read_link(directory.join("device/driver")).ok()?.file_name()?.to_str()?.to_owned())
}

/// Returns the value of the first line with this name and a colon.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(key, _)| key.trim() == name)
        .map(|(_, value)| value.trim())
}

fn entries(directory: &str) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()).collect();
    paths.sort();
    paths
}

fn read(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}
