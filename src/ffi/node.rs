//! A node in the engine's own process.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::c_char;
use std::sync::Arc;

use super::Status;
use super::barrier::{OutArray, OutParam, ProcessBound, ffi_call, path, reference, text};
use super::call_error::CallError;
use super::types::{Stamp, StreamStamp};
use crate::config::{Config, ConfigError};
use crate::engine::TakeoverOptions;
use crate::node::{AttachPoint, CreateError, ImportError, Level, Node, Reloader, StartError, log_answer, log_info};
use crate::os::fork::ForkGeneration;
use crate::watermark::table::WatermarkTable;

/// A node in this process.
#[derive(Debug)]
pub struct NodeHandle {
    node: Node,
    pub(super) attach_point: AttachPoint,
    pub(super) shards: u32,
    watermarks: Option<Arc<WatermarkTable>>,
    takeover_options: TakeoverOptions,
    reloader: Reloader,
    generation: ForkGeneration,
}

impl ProcessBound for NodeHandle {
    fn generation(&self) -> ForkGeneration {
        self.generation
    }
}

// Any thread may call functions on a node handle. They use only these fields.
const _: () = {
    const fn any_thread<T: Send + Sync>() {}
    any_thread::<AttachPoint>();
    any_thread::<TakeoverOptions>();
    any_thread::<Reloader>();
    any_thread::<Arc<WatermarkTable>>();
};

impl NodeHandle {
    pub(super) fn start(config: Config) -> Result<*mut NodeHandle, CallError> {
        NodeHandle::start_with(config, Node::start, |_| {})
    }

    /// Starts a node for Mako, whose leader must neither wait for its followers nor be replaced. The library decides
    /// that, because programs contain the drop-in of their own release.
    pub(super) fn start_for_mako(config: Config) -> Result<*mut NodeHandle, CallError> {
        NodeHandle::start_with(config, Node::start_for_mako, |options| {
            options.spare_within = None;
            options.yield_after = None;
        })
    }

    fn start_with(
        config: Config,
        start: fn(Config) -> Result<Node, StartError>,
        tune: impl FnOnce(&mut TakeoverOptions),
    ) -> Result<*mut NodeHandle, CallError> {
        let shards = config.first_reserved_shard().0;
        let node = start(config)?;
        let (attach_point, watermarks) = (node.attach_point(), node.watermarks());
        let mut takeover_options = node.takeover_options();
        tune(&mut takeover_options);
        let reloader = node.reloader();
        Ok(Box::into_raw(Box::new(NodeHandle {
            node,
            attach_point,
            shards,
            watermarks,
            takeover_options,
            reloader,
            generation: ForkGeneration::current(),
        })))
    }

    pub(super) fn takeover_options(&self) -> Result<TakeoverOptions, CallError> {
        self.watermarks()?;
        Ok(self.takeover_options.clone())
    }

    fn reload(&self, config: Result<Config, ConfigError>) -> Result<(), CallError> {
        let reloaded = config.and_then(|config| self.reloader.reload(&config));
        let nodes = reloaded.map_err(|error| CallError::with_message(Status::Config, &error))?;
        log_answer(Level::Info, format_args!("reloaded addresses, certificates and roles"));
        for node in nodes {
            log_info(format_args!("loaded the addresses of node {node}"));
        }
        Ok(())
    }

    fn watermarks(&self) -> Result<&WatermarkTable, CallError> {
        const OFF: CallError = CallError::with_static(
            Status::NoStreams,
            "the node keeps no watermarks: set engine.streams = true in its configuration, with a new data_dir",
        );
        self.watermarks.as_deref().ok_or(OFF)
    }
}

/// Starts a node in this process, with the configuration file at this path, as `plimsoll node` does. On PLIMSOLL_OK,
/// `*node` is a new handle: free it with plimsoll_node_close. Blocks until the node is ready. A node with an empty data
/// directory then waits for its cluster: see plimsoll_node_create. If a lane fails later,
/// the whole node stops: its streams end, and plimsoll_node_close returns the reason. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_open(config_path: *const c_char, node: *mut *mut NodeHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (path, mut out) = unsafe { (path(config_path)?, OutParam::new(node)?) };
        let config = Config::load(path).map_err(|error| CallError::with_message(Status::Config, &error))?;
        out.set(NodeHandle::start(config)?);
        Ok(())
    })
}

/// Starts a node like plimsoll_node_open, with the configuration in this text. Relative paths in it start at the
/// working directory. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_open_text(config: *const c_char, node: *mut *mut NodeHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (config, mut out) = unsafe { (text(config)?, OutParam::new(node)?) };
        let config = Config::from_toml(config).map_err(|error| CallError::with_message(Status::Config, &error))?;
        out.set(NodeHandle::start(config)?);
        Ok(())
    })
}

/// Founds a cluster in the data directory of the configuration file at this path, as `plimsoll create` does. Call it
/// once, for one voter, and only when a person asks for it: an empty directory may be a missing volume. With `empty`,
/// each engine's first `load` replaces its tables by empty tables. A cluster with engine.streams needs that, or
/// plimsoll_node_import instead; otherwise the call returns PLIMSOLL_CONFIG. PLIMSOLL_DATA_FOREIGN: the data directory
/// already belongs to a cluster, and is unchanged. PLIMSOLL_DATA_DIR: the data directory or a device cannot be used.
/// Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_create(config_path: *const c_char, empty: bool) -> Status {
    // SAFETY: the caller passes a string or null.
    ffi_call(|| create(Config::load(unsafe { path(config_path)? }), empty))
}

/// Founds a cluster like plimsoll_node_create, with the configuration in this text. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_create_text(config: *const c_char, empty: bool) -> Status {
    // SAFETY: the caller passes a string or null.
    ffi_call(|| create(Config::from_toml(unsafe { text(config)? }), empty))
}

fn create(config: Result<Config, ConfigError>, empty: bool) -> Result<(), CallError> {
    let config = config.map_err(|error| CallError::with_message(Status::Config, &error))?;
    let create = if empty { Node::create_empty } else { Node::create };
    create(&config, false).map_err(|error| {
        let status = match error {
            CreateError::Config(_) | CreateError::NotEmpty => Status::Config,
            CreateError::HasCluster(_) => Status::DataForeign,
            CreateError::Storage(_) => Status::DataDir,
        };
        CallError::with_message(status, &error)
    })
}

/// Founds a cluster with an existing database in the data directory of the configuration file at this path, as
/// `plimsoll import` does. `directory` holds files such as the engine's `save` writes; each engine's first `load` gets
/// a copy of them. Call it for one voter only, before its first start. On PLIMSOLL_OK, `*id` is a digest of the files.
/// PLIMSOLL_DATA_FOREIGN: the data directory already holds a log, and is
/// unchanged. PLIMSOLL_CHECKPOINT: the files cannot be read, or cannot be a checkpoint. PLIMSOLL_DATA_DIR: the data
/// directory or a device cannot be used. Blocks until the copy is durable. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_import(
    config_path: *const c_char,
    directory: *const c_char,
    id: *mut u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (config_path, directory, mut out) = unsafe { (path(config_path)?, path(directory)?, OutParam::new(id)?) };
        let config = Config::load(config_path).map_err(|error| CallError::with_message(Status::Config, &error))?;
        let imported = Node::import(directory, &config, false).map_err(|error| {
            let status = match error {
                ImportError::Config(_) => Status::Config,
                ImportError::Database(_) => Status::Checkpoint,
                ImportError::HasLog(_) => Status::DataForeign,
                ImportError::Storage(_) => Status::DataDir,
            };
            CallError::with_message(status, &error)
        })?;
        out.set(imported.id);
        Ok(())
    })
}

/// Applies the members' addresses of the configuration file at this path, and reads its certificates, roles and Kafka
/// passwords again, as `plimsoll node` does on SIGHUP. New connections use them, and established connections continue.
/// Other keys take effect at the next start. PLIMSOLL_CONFIG: a file is invalid, the configuration belongs to another
/// node, or the change needs a restart. Any thread may call it, but no signal handler.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_reload(node: *const NodeHandle, config_path: *const c_char) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (node, path) = unsafe { (reference(node)?, path(config_path)?) };
        node.reload(Config::load(path))
    })
}

/// Reloads like plimsoll_node_reload, with the configuration in this text. Relative paths in it start at the working
/// directory. Any thread may call it, but no signal handler.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_reload_text(node: *const NodeHandle, config: *const c_char) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (node, config) = unsafe { (reference(node)?, text(config)?) };
        node.reload(Config::from_toml(config))
    })
}

/// Stops the node and frees the handle, whatever the status; null is allowed. Blocks for a few seconds at most, until
/// every submitted record has its outcome. Attached streams can still be polled for these outcomes.
/// PLIMSOLL_DISK_FAILED, PLIMSOLL_PANICKED: the node had already stopped by itself. Any thread may call it while no
/// other uses the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_close(node: *mut NodeHandle) -> Status {
    ffi_call(|| {
        if node.is_null() {
            return Ok(());
        }
        // SAFETY: the caller passes a live handle.
        unsafe { reference(node)? };
        // SAFETY: the pointer comes from `plimsoll_node_open`, and the caller gives up ownership.
        let handle = unsafe { Box::from_raw(node) };
        handle.node.stopper().stop();
        Ok(handle.node.wait()?)
    })
}

/// Returns the watermark that this node knows: everything up to it is committed in every registered stream. It covers
/// records of its own epoch. After the epoch changes, records of the earlier epoch may be dead; the event
/// PLIMSOLL_EVENT_EPOCH_CLOSED reports which ones live. Takes no lock and makes no system call. The value may go back
/// when an epoch has just begun: keep the largest. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_watermark(node: *const NodeHandle, watermark: *mut Stamp) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (node, mut out) = unsafe { (reference(node)?, OutParam::new(watermark)?) };
        out.set(node.watermarks()?.watermark().into());
        Ok(())
    })
}

/// Returns the position of each registered stream, by ascending shard. Their minimum is the watermark. `*count` is the
/// number of streams. PLIMSOLL_TOO_SMALL: only the first `capacity` were written. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_node_vector(
    node: *const NodeHandle,
    stamps: *mut StreamStamp,
    capacity: usize,
    count: *mut usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (node, mut array, mut out) =
            unsafe { (reference(node)?, OutArray::new(stamps, capacity)?, OutParam::new(count)?) };
        let vector = node.watermarks()?.vector();
        out.set(vector.len());
        for &(shard, stamp) in &vector {
            array.push(StreamStamp { stamp: stamp.into(), shard: shard.0, reserved: 0 });
        }
        if vector.len() > array.len() { Err(CallError::new(Status::TooSmall)) } else { Ok(()) }
    })
}
