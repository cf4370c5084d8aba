//! A client's certificate, which follows its files. A running client thus outlives a renewal or a withdrawal.

use std::time::{Duration, Instant};

use super::{ClientError, ClientOptions};
use crate::security::{Credentials, Handshake, TlsIdentity};

/// The shortest time between two readings of the files.
const RELOAD_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct ClientIdentity {
    pub(super) loaded: TlsIdentity,
    loaded_at: Instant,
    files: Credentials,
    node_name: Option<String>,
}

impl ClientIdentity {
    /// Loads the files that the options name. Returns `None` for plain connections.
    pub(super) fn load(options: &ClientOptions) -> Result<Option<ClientIdentity>, ClientError> {
        let Some(files) = options.credentials.clone() else { return Ok(None) };
        let node_name = options.node_name.clone();
        let loaded = files.load_for(node_name.as_deref()).map_err(|error| ClientError::Credentials(error.0))?;
        Ok(Some(ClientIdentity { loaded, loaded_at: Instant::now(), files, node_name }))
    }

    /// Starts a handshake. Reads the files again if an earlier connection has ended.
    pub(super) fn dial(&mut self, is_retry: bool, now: Instant) -> Handshake {
        if is_retry && now >= self.loaded_at + RELOAD_PAUSE {
            self.loaded_at = now;
            // The files may be half replaced, or the program may have given up the right to read them.
            if let Ok(loaded) = self.files.load_for(self.node_name.as_deref()) {
                self.loaded = loaded;
            }
        }
        self.loaded.dial()
    }
}
