//! The notice with which a reader of a damaged checkpoint tells its node. The node checks the checkpoint itself.

use std::fs;
use std::io::{self, ErrorKind};

use super::CheckpointStore;

/// The name of the notice. It is a directory, because creating one follows no symbolic link.
const NOTICE: &str = "damage-found";

impl CheckpointStore {
    /// Tells the node if `error` is damage of the newest checkpoint. Returns the error.
    pub(crate) fn report_damage(&self, error: io::Error) -> io::Error {
        if error.kind() != ErrorKind::InvalidData {
            return error;
        }
        match fs::create_dir(self.directory.join(NOTICE)) {
            Err(why) if why.kind() != ErrorKind::AlreadyExists => {
                io::Error::new(error.kind(), format!("{error} (cannot tell the node: {why})"))
            }
            _ => error,
        }
    }

    /// Returns whether a reader has reported damage since the last call.
    #[cfg(feature = "node")]
    pub(crate) fn take_damage_report(&self) -> bool {
        fs::remove_dir(self.directory.join(NOTICE)).is_ok()
    }
}
