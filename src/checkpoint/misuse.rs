//! Finds the mistakes that would leave a checkpoint without its tables, or give an engine wrong tables.

use std::{fs, io};

use super::{AtPath as _, Checkpoint, CheckpointWriter, REPLICA};
use crate::types::ClusterId;

impl CheckpointWriter {
    /// Fails if the engine has left a file beside the directory. That file may hold a table.
    pub(crate) fn check_strays(&self) -> io::Result<()> {
        let Some(wrapper) = self.path.parent() else { return Ok(()) };
        for entry in fs::read_dir(wrapper).at("read", wrapper)? {
            let stray = entry.at("read", wrapper)?.path();
            if stray != self.path {
                let what = format!(
                    "{} lies outside of the checkpoint's directory; put a slash between the directory and the name, \
                     or delete it before `save` returns if it is temporary",
                    stray.display()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            }
        }
        Ok(())
    }

    /// Returns whether the engine has written any file into the directory.
    pub(crate) fn has_engine_file(&self) -> bool {
        fs::read_dir(&self.path).into_iter().flatten().flatten().any(|entry| entry.file_name() != REPLICA)
    }
}

impl Checkpoint {
    /// Fails if the checkpoint is from a cluster with another name.
    pub(crate) fn check_cluster(&self, cluster: ClusterId) -> io::Result<()> {
        if self.manifest.cluster == cluster {
            return Ok(());
        }
        let what =
            format!("{} belongs to another cluster; mount the right volume, or move it away", self.path.display());
        Err(io::Error::new(io::ErrorKind::InvalidInput, what))
    }
}
