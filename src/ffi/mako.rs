//! Functions for the drop-in `include/plimsoll/replication_helper.hpp`: read Mako's files, and start a node from them.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::c_char;
use core::ops::Range;
use core::time::Duration;
use std::path::{Path, PathBuf};

use super::Status;
use super::barrier::{OutParam, ffi_call, path, slice, structure, text, write_text};
use super::call_error::CallError;
use super::node::NodeHandle;
use crate::client::{CharterChange, Client, Submit};
use crate::config::mako::{ConversionOptions, MakoConfig, consent, words};
use crate::config::{Config, Reclaim};
use crate::node::log_info;
use crate::node::mako_runs;
use crate::types::ShardId;

/// Mako's configuration files. Read-only; any thread may use the handle.
#[derive(Debug)]
pub struct MakoHandle {
    mako: MakoConfig,
    /// The name of the run, or empty.
    run: String,
}

impl MakoHandle {
    /// Returns the nodes of one shard of the engine with their processes, in the order of the locales.
    fn nodes(&self, shard: u32, lanes: u16, data_dir: &Path) -> Result<Vec<(String, Config)>, CallError> {
        let run = if self.run.is_empty() { String::new() } else { format!("-{}", self.run) };
        let data_dir = data_dir.join(format!("shard-{shard}{run}"));
        let target = ConversionOptions { cluster: format!("mako-{shard}{run}"), lanes, data_dir };
        let converted = self.mako.convert(&target).map_err(|error| CallError::with_message(Status::Config, &error))?;
        Ok(converted.nodes)
    }

    /// Returns the locale and the node of a process in a run, and the name of its cluster in earlier releases.
    fn node_in_run(&self, run: &MakoRun, process: &str, root: &Path) -> Result<(usize, Config, String), CallError> {
        let (locale, mut config) = node_of(self.nodes(run.shard, run.lanes, root)?, process)?;
        // The name tells this run's data from a stored log without stamps, which has the earlier name.
        let cluster = config.cluster.replacen("mako-", "mako-shard-", 1);
        let earlier_cluster = std::mem::replace(&mut config.cluster, cluster);
        config.shards += 1;
        config.engine.streams = true;
        if !run.has_snapshots {
            config.log.reclaim = Reclaim::Oldest;
        }
        config.log.capacity_mib = (run.log_mib > 0).then_some(run.log_mib);
        if run.election_timeout_ms > 0 {
            config.raft.election_timeout_ms = run.election_timeout_ms;
            config.raft.heartbeat_ms = config.raft.heartbeat_ms.min(run.election_timeout_ms / 3);
        }
        Ok((locale, config, earlier_cluster))
    }
}

/// The settings of one process in a run of the drop-in.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct MakoRun {
    /// The name of the process in Mako's files.
    pub process: *const c_char,
    /// The directory of all logs. The process uses shard-SHARD-RUN/PROCESS below it.
    pub data_dir: *const c_char,
    /// The space for each lane's log in MiB; 0 means 4096.
    pub log_mib: u64,
    /// The shard of the engine. Each shard is a separate cluster.
    pub shard: u32,
    /// The node's raft.election_timeout_ms; 0 means its default.
    pub election_timeout_ms: u32,
    /// The number of lanes, the same in all processes.
    pub lanes: u16,
    /// Whether the engine saves checkpoints. Otherwise a full log overwrites its oldest records.
    pub has_snapshots: bool,
}

impl MakoRun {
    /// Returns the process and the directory of all logs.
    ///
    /// # Safety
    /// Both pointers are strings or null.
    unsafe fn names<'a>(&self) -> Result<(&'a str, &'a Path), CallError> {
        // SAFETY: as the caller promises.
        unsafe { Ok((text(self.process)?, path(self.data_dir)?)) }
    }
}

/// Returns a process's node and its locale.
fn node_of(nodes: Vec<(String, Config)>, process: &str) -> Result<(usize, Config), CallError> {
    let names: Vec<String> = nodes.iter().map(|(name, _)| name.clone()).collect();
    let found = nodes.into_iter().enumerate().find(|(_, (name, _))| name == process);
    found.map(|(locale, (_, config))| (locale, config)).ok_or_else(|| {
        let what = format!("process {process} has no replica; those that have: {}", names.join(", "));
        CallError::with_message(Status::BadArgument, &what)
    })
}

fn apply_consent(config: &mut Config) -> Result<(), CallError> {
    consent::apply(config).map_err(|what| CallError::with_message(Status::Config, &what))
}

/// Reads Mako's YAML files in this order. Each `run` has clusters and logs of its own; null for those without a name.
/// It may have letters, digits, `-`, `_` and `.`, and must be the same in all processes. On PLIMSOLL_OK, `*mako` is a
/// new handle: free it with plimsoll_mako_free. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_load(
    files: *const *const c_char,
    count: usize,
    run: *const c_char,
    mako: *mut *mut MakoHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (files, mut out) = unsafe { (slice(files, count)?, OutParam::new(mako)?) };
        // SAFETY: as above.
        let paths = files.iter().map(|&file| unsafe { path(file) });
        let paths = paths.collect::<Result<Vec<_>, CallError>>()?;
        let mako = MakoConfig::load(&paths).map_err(|error| CallError::with_message(Status::Config, &error))?;
        // SAFETY: the caller passes a string or null.
        let run = if run.is_null() { String::new() } else { unsafe { text(run)? }.to_owned() };
        if !run.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            let what = format!("the run {run:?} must be a valid file name; use letters, digits, - _ .");
            return Err(CallError::with_message(Status::BadArgument, &what));
        }
        out.set(Box::into_raw(Box::new(MakoHandle { mako, run })));
        Ok(())
    })
}

/// Frees the handle; null is allowed. Any thread may call it while no other uses the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_free(mako: *mut MakoHandle) {
    ffi_call(|| {
        if !mako.is_null() {
            // SAFETY: the pointer comes from `plimsoll_mako_load`, and the caller gives up ownership.
            drop(unsafe { Box::from_raw(mako) });
        }
        Ok(())
    });
}

/// Returns the number of partitions, and of replicas of each, learners included. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_size(
    mako: *const MakoHandle,
    partitions: *mut u32,
    replicas: *mut u32,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut partitions, mut replicas) =
            unsafe { (structure(mako)?, OutParam::new(partitions)?, OutParam::new(replicas)?) };
        partitions.set(handle.mako.sites.len() as u32);
        replicas.set(handle.mako.sites.first().map_or(0, |line| line.len() as u32));
        Ok(())
    })
}

/// Checks that plimsoll_mako_node_open accepts the files, the process and the number of lanes. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_check(mako: *const MakoHandle, process: *const c_char, lanes: u16) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, process) = unsafe { (structure(mako)?, text(process)?) };
        let (_, mut config) = node_of(handle.nodes(0, lanes, Path::new("."))?, process)?;
        apply_consent(&mut config)
    })
}

/// Writes the name of a process's site in a partition, as a string of at most `capacity` bytes. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_site(
    mako: *const MakoHandle,
    partition: u32,
    process: *const c_char,
    name: *mut c_char,
    capacity: usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, process) = unsafe { (structure(mako)?, text(process)?) };
        let Some(line) = handle.mako.sites.get(partition as usize) else {
            return Err(CallError::with_static(Status::BadArgument, "there is no such partition in Mako's files"));
        };
        let is_there = |name: &str| handle.mako.processes.get(name).is_some_and(|at| at == process);
        let site = line.iter().find(|site| is_there(&site.name)).ok_or_else(|| {
            let what = format!(
                "no site of partition {partition} is in process {process}; check -P and the section `process:`"
            );
            CallError::with_message(Status::BadArgument, &what)
        })?;
        // SAFETY: the caller passes writable pointers or null.
        unsafe { write_text(&site.name, name, capacity) }
    })
}

/// Writes entry number `at` of the `host:` map, sorted by process. PLIMSOLL_BAD_ARGUMENT: no such entry. Any thread may
/// call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_host(
    mako: *const MakoHandle,
    at: usize,
    process: *mut c_char,
    process_capacity: usize,
    host: *mut c_char,
    host_capacity: usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        let handle = unsafe { structure(mako)? };
        let Some((name, address)) = handle.mako.hosts.iter().nth(at) else {
            return Err(CallError::with_static(Status::BadArgument, "there are no more hosts in Mako's files"));
        };
        // SAFETY: the caller passes writable pointers or null.
        unsafe {
            write_text(name, process, process_capacity)?;
            write_text(address, host, host_capacity)
        }
    })
}

/// Starts the node that replaces a process's sites in one shard of the engine. Each shard is a separate cluster,
/// `mako-SHARD-RUN`, with its log in `data_dir`/shard-SHARD-RUN/PROCESS, so a host can run several. `lanes` must be the
/// same on every node of the cluster. `log_mib` is the space for each lane's log; 0 means 4096. A full log overwrites
/// its oldest records. On PLIMSOLL_OK, `*node` is a new handle: free it with plimsoll_node_close. `*locale` is the
/// column of the process's sites. Blocks until the node is ready. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_node_open(
    mako: *const MakoHandle,
    process: *const c_char,
    shard: u32,
    data_dir: *const c_char,
    lanes: u16,
    log_mib: u64,
    node: *mut *mut NodeHandle,
    locale: *mut u32,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, process, data_dir) = unsafe { (structure(mako)?, text(process)?, path(data_dir)?) };
        // SAFETY: as above.
        let (mut out, mut column) = unsafe { (OutParam::new(node)?, OutParam::new(locale)?) };
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| PathBuf::from(data_dir));
        if handle.mako.hosts.is_empty() {
            log_info(format_args!("Mako's files have no section host, so all processes must run on this machine"));
        }
        let (at, mut config) = node_of(handle.nodes(shard, lanes, &data_dir)?, process)?;
        apply_consent(&mut config)?;
        // The node reports roles only to subscribers of streams.
        config.engine.streams = true;
        // Mako saves no checkpoints, so its logs would fill up.
        config.log.reclaim = Reclaim::Oldest;
        config.log.capacity_mib = (log_mib > 0).then_some(log_mib);
        if config.data_dir.exists() {
            log_info(format_args!(
                "{} holds logs of earlier runs, which are applied first; set PLIMSOLL_RUN to begin with an empty log",
                config.data_dir.display()
            ));
        }
        if let Some(first) = mako_runs::first_release_log(&config, &data_dir) {
            log_info(format_args!(
                "{} has the log of an earlier release, which this run does not apply; to apply it, run that release",
                first.display()
            ));
        }
        out.set(NodeHandle::start_for_mako(config)?);
        column.set(at as u32);
        Ok(())
    })
}

/// Starts a process's node for a takeover. The node has a shard for each partition, and one more for
/// plimsoll_mako_run_prefer. The log of an ended run, or of an earlier release, is renamed first. From now on, the log
/// lines of this process use Mako's words. On PLIMSOLL_OK, `*node` is a new handle: free it with plimsoll_node_close.
/// `*locale` is the column of the process's sites. `*continues`: the node has the log of an unfinished run. Blocks
/// until the node is ready. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_run_open(
    mako: *const MakoHandle,
    run: *const MakoRun,
    node: *mut *mut NodeHandle,
    locale: *mut u32,
    continues: *mut bool,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, run, mut out) = unsafe { (structure(mako)?, structure(run)?, OutParam::new(node)?) };
        // SAFETY: as above.
        let (mut column, mut has_log) = unsafe { (OutParam::new(locale)?, OutParam::new(continues)?) };
        // SAFETY: as above.
        let (process, root) = unsafe { run.names()? };
        let partitions = handle.mako.sites.len() as u32;
        words::translate_log(partitions);
        let (at, started, is_continued) = open_run(handle, run, process, root)
            .map_err(|error| CallError::with_message(error.status, &words::translate(&error.text, partitions)))?;
        out.set(started);
        column.set(at as u32);
        has_log.set(is_continued);
        Ok(())
    })
}

/// Returns the locale, the node, and whether it continues a run.
fn open_run(
    handle: &MakoHandle,
    run: &MakoRun,
    process: &str,
    root: &Path,
) -> Result<(usize, *mut NodeHandle, bool), CallError> {
    let (locale, mut config, earlier_cluster) = handle.node_in_run(run, process, root)?;
    apply_consent(&mut config)?;
    config.check_values().map_err(|error| CallError::with_message(Status::Config, &error))?;
    if handle.mako.hosts.is_empty() {
        log_info(format_args!("Mako's files have no section host, so all processes must run on this machine"));
    }
    let start = mako_runs::begin(&config, root, &earlier_cluster)?;
    for note in &start.notes {
        log_info(format_args!("{note}"));
    }
    Ok((locale, NodeHandle::start_for_mako(config)?, start.continues))
}

/// Records whether the run has ended. The next plimsoll_mako_run_open after an end begins with an empty log. Any thread
/// may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_run_record_end(
    mako: *const MakoHandle,
    run: *const MakoRun,
    has_ended: bool,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, run) = unsafe { (structure(mako)?, structure(run)?) };
        // SAFETY: as above.
        let (process, root) = unsafe { run.names()? };
        let (_, config, _) = handle.node_in_run(run, process, root)?;
        mako_runs::record_end(&config.data_dir, has_ended).map_err(|error| {
            CallError::with_message(Status::DataDir, &format!("{}: {error}", config.data_dir.display()))
        })
    })
}

/// Submits the preferred locale, as a decimal number, to the shard after the partitions. Blocks until it is committed,
/// for ten seconds at most. PLIMSOLL_UNKNOWN: it may not be in the log. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_run_prefer(mako: *const MakoHandle, run: *const MakoRun, locale: i32) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, run) = unsafe { (structure(mako)?, structure(run)?) };
        // SAFETY: as above.
        let (process, root) = unsafe { run.names()? };
        let (_, config, _) = handle.node_in_run(run, process, root)?;
        let last = config.shards - 1;
        if run.has_snapshots {
            // Only the newest call counts. Beside an engine, a shard that keeps plain records needs the new level.
            let options = config.client_options();
            let timeout = options.deadline;
            let mut client = Client::connect(options).map_err(unknown)?;
            client.change_charter(ShardId(last), CharterChange::DropOldest, timeout).map_err(unknown)?;
        }
        submit_to(&config, last..config.shards, locale.to_string().as_bytes())
    })
}

/// Submits a record to each of these shards, and waits for the commits.
fn submit_to(config: &Config, shards: Range<u32>, record: &[u8]) -> Result<(), CallError> {
    let mut client = Client::connect(config.client_options()).map_err(unknown)?;
    for shard in shards {
        client.submit(Submit::new(ShardId(shard), record)).map_err(unknown)?;
    }
    let mut ends = Vec::new();
    while client.outstanding() > 0 {
        client.poll(Duration::from_secs(1), &mut ends);
    }
    match ends.iter().find(|end| !end.outcome.is_committed()) {
        Some(end) => Err(unknown(format!("partition {}: {}", end.shard, end.outcome))),
        None => Ok(()),
    }
}

fn unknown(error: impl core::fmt::Display) -> CallError {
    CallError::with_message(Status::Unknown, &error)
}

/// Submits one record to each partition, through its current leader in any process. Blocks until all are committed, for
/// ten seconds at most. PLIMSOLL_UNKNOWN: some may not be in the log. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_mako_submit(
    mako: *const MakoHandle,
    shard: u32,
    lanes: u16,
    bytes: *const u8,
    len: usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, record) = unsafe { (structure(mako)?, slice(bytes, len)?) };
        let nodes = handle.nodes(shard, lanes, Path::new("."))?;
        submit_to(&nodes[0].1, 0..nodes[0].1.shards, record)
    })
}
