//! Founds a cluster without records.

use super::directory::{RestoredDirectory, check_founder, describe_refusal, has_cluster};
use super::log_writer::write_log;
use crate::config::Config;
use crate::log::restore::ShardCopy;
use crate::node::Node;
use crate::node::imported::CreateError;
use crate::node::store::devices::ClaimedDevices;
use crate::types::{EntryId, LaneId, StoreId};

impl Node {
    /// Founds a cluster in the data directory of a configuration, without starting the node. The cluster takes records
    /// once all members of the configuration have started. `may_format`: formats block devices for the log that hold
    /// something else.
    ///
    /// Call it once, for one voter, and only when a person asks for it. A program that calls it whenever its directory
    /// is empty mistakes a missing volume for a first start.
    ///
    /// # Errors
    /// If the data directory belongs to a cluster, or cannot be written. A cluster with `engine.streams` needs
    /// [`Node::create_empty`] or [`Node::import`] instead.
    pub fn create(config: &Config, may_format: bool) -> Result<(), CreateError> {
        if config.engine.streams {
            check(config)?;
            return Err(CreateError::NotEmpty);
        }
        Node::create_empty(config, may_format)
    }

    /// Like [`Node::create`], but also founds a cluster for an engine. Each engine's first
    /// [`load`](crate::Engine::load) then replaces its tables by empty tables.
    ///
    /// # Errors
    /// If the data directory belongs to a cluster, or cannot be written.
    pub fn create_empty(config: &Config, may_format: bool) -> Result<(), CreateError> {
        check(config)?;
        let storage = |error| CreateError::Storage(describe_refusal(error));
        let directory = RestoredDirectory::begin(config).map_err(storage)?;
        let written = write_logs(config, directory.store, may_format);
        written.inspect_err(|_| directory.abandon()).map_err(CreateError::Storage)?;
        directory.finish(config, 0).map_err(storage)
    }
}

fn check(config: &Config) -> Result<(), CreateError> {
    if has_cluster(config).map_err(|error| CreateError::Storage(error.to_string()))? {
        return Err(CreateError::HasCluster(config.data_dir.clone()));
    }
    check_founder(config).map_err(CreateError::Config)
}

fn write_logs(config: &Config, store: StoreId, may_format: bool) -> Result<(), String> {
    let claims = ClaimedDevices::claim_again(config, may_format, store);
    let devices = claims.and_then(|claims| claims.open(config, store)).map_err(|error| error.to_string())?;
    for lane in (0..config.lanes).map(LaneId) {
        write_log(config, lane, &devices, None, |_| {
            Ok(ShardCopy { before: EntryId::default(), state: Vec::new(), pieces: std::iter::empty() })
        })?;
    }
    Ok(())
}
