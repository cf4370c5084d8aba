//! The results of `Node::import` and `Node::create`.

use std::path::PathBuf;

use crate::config::ConfigError;

/// A database that [`Node::import`](crate::Node::import) has copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportedDatabase {
    /// The beginning of a SHA-256 of the files' names and contents.
    pub id: u64,
    /// The number of files.
    pub files: usize,
    /// The length of all files.
    pub bytes: u64,
}

/// The reason why [`Node::import`](crate::Node::import) has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The configuration is invalid, or does not allow an import.
    #[error(transparent)]
    Config(ConfigError),
    /// The directory is no database, or cannot be read.
    #[error("{0}")]
    Database(String),
    /// This data directory already belongs to a node. Nothing was changed.
    #[error(
        "data directory {0} already holds a log; nothing was changed. A database can only begin a new cluster: import \
         it into an empty data_dir"
    )]
    HasLog(PathBuf),
    /// The data directory or a device for the log cannot be used or written.
    #[error("{0}")]
    Storage(String),
}

/// The reason why [`Node::create`](crate::Node::create) has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CreateError {
    /// The configuration is invalid, or its node is no voter.
    #[error(transparent)]
    Config(ConfigError),
    /// The cluster is for an engine, and the caller has not allowed empty tables.
    #[error(
        "this cluster is for an engine, whose first `load` would replace its tables by empty tables; nothing was \
         changed. To keep an existing database, run `plimsoll import` instead. To begin with empty tables, run \
         `plimsoll create --empty`"
    )]
    NotEmpty,
    /// This data directory has founded or joined a cluster. Nothing was changed.
    #[error(
        "data directory {0} already belongs to a cluster; nothing was changed. Start the node, or give a new cluster \
         an empty data_dir"
    )]
    HasCluster(PathBuf),
    /// The data directory or a device for the log cannot be used or written.
    #[error("{0}")]
    Storage(String),
}
