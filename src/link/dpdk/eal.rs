//! DPDK's environment abstraction layer (EAL): starts it once per process, and receives its log.
//!
//! DPDK pins the thread that starts it and expects that thread to stay alive. A separate thread therefore starts it,
//! and then controls the ports ([`host::monitor_links`]).
#![allow(unsafe_code, reason = "calls of a C library that has one state per process")]

use std::ffi::{CStr, CString, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::{fs, ptr, slice};

use dpdk_bindings as sys;
use rustix::fs::{Access, access};

use super::{DpdkError, control, diagnostics, host, stale_dirs};
use crate::os::fork::ForkGeneration;
use crate::os::pci::{self, CardFamily};

/// Log levels of libdpdk. Warnings and more urgent lines are kept.
const LEVEL_WARNING: c_int = 5;
const LEVEL_DEBUG: u32 = 8;

/// The memif driver reports its connections only in debug lines, which [`host::handle_log_line`] needs.
const MEMIF_LOG: &CStr = c"pmd.net.memif";

static STARTED: OnceLock<Result<Vec<String>, DpdkError>> = OnceLock::new();

static HAS_HUGE_PAGES: OnceLock<bool> = OnceLock::new();

/// The huge pages that a machine offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HugePages {
    None,
    /// Some are free, but this process can write to no hugetlbfs.
    Anonymous,
    /// Some are free, and this process can write to a hugetlbfs.
    Mounted,
}

/// Loads DPDK's libraries unless they are linked, and returns their version. Does not start DPDK.
pub(crate) fn load() -> Result<String, DpdkError> {
    sys::load().map_err(|why| DpdkError(why.to_owned()))?;
    Ok(diagnostics::version())
}

/// Whether DPDK runs on huge pages, or has tried to.
pub(super) fn has_huge_pages() -> bool {
    HAS_HUGE_PAGES.get() == Some(&true)
}

/// Starts DPDK with these arguments and the defaults of [`with_defaults`]. Later calls return at once.
///
/// # Errors
/// If DPDK does not start, or already runs with other arguments.
pub(super) fn start(arguments: &[String], memory_mib: u64) -> Result<(), DpdkError> {
    static STARTED_IN: OnceLock<ForkGeneration> = OnceLock::new();
    if STARTED_IN.get_or_init(ForkGeneration::current).is_inherited() {
        return Err(DpdkError("DPDK has started in the parent of this forked process; call exec first".to_owned()));
    }
    let started = STARTED.get_or_init(|| {
        let (sender, receiver) = channel();
        let own = arguments.to_owned();
        let run = move || run(&own, memory_mib, &sender);
        let spawned = crate::os::thread::spawn("plimsoll-dpdk", run);
        spawned.map_err(|error| DpdkError(format!("cannot start a thread for DPDK: {error}")))?;
        receiver.recv().map_err(|_| DpdkError("the thread that starts DPDK ended early".to_owned()))??;
        Ok(arguments.to_owned())
    });
    match started {
        Ok(with) if with == arguments => Ok(()),
        Ok(with) => Err(DpdkError(format!(
            "DPDK already runs in this process with the arguments {with:?}; all nodes of a process must use the same, \
             not {arguments:?}"
        ))),
        Err(error) => Err(error.clone()),
    }
}

fn run(arguments: &[String], memory_mib: u64, started: &Sender<Result<(), DpdkError>>) {
    // The threads that DPDK starts inherit the cores of this one.
    crate::os::affinity::use_all_cores();
    let arguments = with_low_latency(arguments, |address| pci::family(Path::new("/"), address));
    let arguments = with_defaults(&arguments, memory_mib, huge_pages());
    HAS_HUGE_PAGES.get_or_init(|| !arguments.iter().any(|argument| argument == "--no-huge"));
    let jobs = control::open();
    let result = initialise(arguments);
    let good = result.is_ok();
    // The receiver waits for exactly this message.
    let _ = started.send(result);
    if good {
        host::monitor_links(&jobs);
    }
}

fn initialise(arguments: Vec<String>) -> Result<(), DpdkError> {
    load().map_err(|error| DpdkError(format!("{error}; install them with: apt-get install dpdk")))?;
    let list = format!("{arguments:?}");
    let all = ["plimsoll".to_owned()].into_iter().chain(arguments).map(CString::new);
    let all = all.collect::<Result<Vec<_>, _>>().map_err(|_| DpdkError(format!("zero byte in {list}")))?;
    let mut pointers = all.iter().map(|argument| argument.as_ptr().cast_mut()).collect::<Vec<*mut c_char>>();
    let count = c_int::try_from(pointers.len()).map_err(|_| DpdkError("too many arguments".to_owned()))?;
    pointers.push(ptr::null_mut());
    // SAFETY: the sink is a function, which lives forever, and no other function of libdpdk was called before.
    if unsafe { sys::plimsoll_dpdk_log_to(log_sink) } != 0 {
        return Err(DpdkError("cannot redirect DPDK's log".to_owned()));
    }
    // SAFETY: a null-terminated array of strings, as for `main`. libdpdk keeps some pointers, so the strings are
    // leaked.
    let ret = unsafe { sys::rte_eal_init(count, pointers.as_mut_ptr()) };
    std::mem::forget(all);
    if ret < 0 {
        return Err(DpdkError::failed(format_args!("DPDK failed to start with {list}"), diagnostics::last_errno()));
    }
    // SAFETY: a string of static storage, which `rte_eal_init` has written.
    let own = unsafe { CStr::from_ptr(sys::rte_eal_get_runtime_dir()) };
    if let Some(runtime) = Path::new(OsStr::from_bytes(own.to_bytes())).parent() {
        stale_dirs::remove_stale(runtime);
    }
    // SAFETY: the pattern ends with a zero byte.
    unsafe { sys::plimsoll_dpdk_log_level(MEMIF_LOG.as_ptr(), LEVEL_DEBUG) };
    Ok(())
}

/// Gives each allowed card the driver's argument for low latency, unless the card has a value for it.
fn with_low_latency(arguments: &[String], family_of: impl Fn(&str) -> Option<CardFamily>) -> Vec<String> {
    let mut all = arguments.to_vec();
    for (at, argument) in arguments.iter().enumerate() {
        let is_value = at > 0 && ["-a", "--allow"].contains(&arguments[at - 1].as_str());
        let joined = argument.strip_prefix("--allow=").or_else(|| argument.strip_prefix("-a"));
        let Some(card) = joined.or(is_value.then_some(argument)) else { continue };
        let mut parts = card.split(',');
        let setting = match parts.next().and_then(pci::parse_address).and_then(|address| family_of(&address)) {
            Some(CardFamily::Ice) => "rx_low_latency=1",
            Some(CardFamily::Mlx5) => "txqs_min_inline=1",
            None => continue,
        };
        if !parts.any(|part| part.split('=').next() == setting.split('=').next()) {
            all[at] = format!("{argument},{setting}");
        }
    }
    all
}

/// Adds defaults: all cores for DPDK's threads, separate runtime files, and huge pages only if some are free.
fn with_defaults(arguments: &[String], memory_mib: u64, pages: HugePages) -> Vec<String> {
    let has_any = |names: &[&str]| {
        let is = |argument: &String, name: &str| {
            let long = name.starts_with("--");
            let rest = argument.strip_prefix(name);
            rest.is_some_and(|rest| rest.is_empty() || !long || rest.starts_with('='))
        };
        arguments.iter().any(|argument| names.iter().any(|name| is(argument, name)))
    };
    let mut all = arguments.to_vec();
    if !has_any(&["-l", "-c", "--lcores", "-s", "-S"]) {
        let cores = core_affinity::get_core_ids().unwrap_or_default();
        let cores = cores.iter().map(|core| core.id.to_string()).collect::<Vec<_>>().join(",");
        if !cores.is_empty() {
            all.push(format!("--lcores=0@({cores})"));
        }
    }
    if !has_any(&["--no-huge", "--in-memory", "--huge-dir", "--huge-unlink"]) {
        // Pages without a file's name return to the system when the process is killed. Memif does not work in memory.
        let needs_names = has_any(&["--file-prefix", "--proc-type", "--single-file-segments"]);
        let needs_files = needs_names || has_any(&["--vdev", "--legacy-mem"]);
        match pages {
            HugePages::Anonymous | HugePages::Mounted if !needs_files => all.push("--in-memory".to_owned()),
            HugePages::Mounted if needs_names => {}
            HugePages::Mounted => all.push("--huge-unlink".to_owned()),
            HugePages::Anonymous | HugePages::None => all.push("--no-huge".to_owned()),
        }
    }
    if !has_any(&["--file-prefix", "--no-shconf"]) && !all.iter().any(|argument| argument == "--in-memory") {
        all.push(format!("--file-prefix={}{}", stale_dirs::PREFIX, std::process::id()));
    }
    let has_memory = has_any(&["-m", "--socket-mem"]);
    if !has_memory && all.iter().any(|argument| argument == "--no-huge") {
        all.extend(["-m".to_owned(), memory_mib.to_string()]);
    }
    if !has_any(&["--telemetry", "--no-telemetry"]) {
        all.push("--no-telemetry".to_owned());
    }
    all
}

fn huge_pages() -> HugePages {
    if pci::huge_pages(Path::new("/"), "free_hugepages") == 0 {
        return HugePages::None;
    }
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        if matches!(fields[..], [_, place, "hugetlbfs", ..] if access(place, Access::WRITE_OK).is_ok()) {
            return HugePages::Mounted;
        }
    }
    HugePages::Anonymous
}

pub(super) extern "C" fn log_sink(level: c_int, line: *const c_char, len_bytes: usize) {
    // SAFETY: libdpdk passes `len_bytes` bytes that are valid during this call.
    let line = unsafe { slice::from_raw_parts(line.cast::<u8>(), len_bytes) };
    let line = String::from_utf8_lossy(line);
    let line = line.trim();
    host::handle_log_line(line);
    if level <= LEVEL_WARNING && !line.is_empty() {
        diagnostics::keep_warning(line);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_arguments_are_added_and_given_ones_kept() {
        let owned = |list: &[&str]| list.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
        let bare = with_defaults(&owned(&["--no-pci", "--no-huge"]), 80, HugePages::Mounted);
        assert_eq!(bare[..2], owned(&["--no-pci", "--no-huge"]));
        assert!(bare.iter().any(|argument| argument.starts_with("--lcores=0@(")), "{bare:?}");
        assert!(bare.contains(&format!("--file-prefix=plimsoll-{}", std::process::id())));
        assert!(bare.ends_with(&owned(&["-m", "80", "--no-telemetry"])), "{bare:?}");
        let said = owned(&["--no-huge", "-m64", "-l", "1", "--file-prefix=own", "--no-telemetry"]);
        assert_eq!(with_defaults(&said, 80, HugePages::None), said);
        let said = owned(&["--in-memory", "-c1", "--telemetry"]);
        assert_eq!(with_defaults(&said, 80, HugePages::None), said);
    }

    #[test]
    fn allowed_cards_get_their_argument_for_low_latency() {
        let family_of = |address: &str| match address {
            "0000:01:00.0" => Some(CardFamily::Ice),
            "0000:02:00.0" => Some(CardFamily::Mlx5),
            _ => None,
        };
        for (given, expected) in [
            ("-a 01:00.0 -a02:00.0,x=1", "-a 01:00.0,rx_low_latency=1 -a02:00.0,x=1,txqs_min_inline=1"),
            ("--allow=01:00.0 --allow 03:00.0", "--allow=01:00.0,rx_low_latency=1 --allow 03:00.0"),
            ("-a 01:00.0,rx_low_latency=0 -b 02:00.0", "-a 01:00.0,rx_low_latency=0 -b 02:00.0"),
        ] {
            let given = Vec::from_iter(given.split(' ').map(str::to_owned));
            assert_eq!(with_low_latency(&given, family_of).join(" "), expected);
        }
    }

    #[test]
    fn huge_pages_do_not_outlive_the_process() {
        for (given, pages, expected) in [
            ("-a0000:01:00.0", HugePages::Anonymous, Some("--in-memory")),
            ("-a0000:01:00.0", HugePages::Mounted, Some("--in-memory")),
            ("-a0000:01:00.0", HugePages::None, Some("--no-huge")),
            ("--vdev=net_memif0", HugePages::Mounted, Some("--huge-unlink")),
            ("--vdev=net_memif0", HugePages::Anonymous, Some("--no-huge")),
            ("--file-prefix=own", HugePages::Mounted, None),
        ] {
            let all = with_defaults(&[given.to_owned()], 80, pages);
            let modes = ["--in-memory", "--huge-unlink", "--no-huge"];
            let added: Vec<&str> = all.iter().map(String::as_str).filter(|it| modes.contains(it)).collect();
            assert_eq!(added, expected.as_slice(), "{given} with {pages:?}");
        }
    }
}
