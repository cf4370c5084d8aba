//! Tells the checkpoints of two clusters with one name apart, as when an old volume is mounted at `checkpoints`.
//!
//! A manifest has only the cluster's name, so the directory carries the id of the founding as an extended attribute.
//! A filesystem without such attributes gives no protection.

use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};

use crate::checkpoint::CheckpointStore;
use crate::config::Config;
use crate::node::error::StartError;
use crate::node::store::founding::SharedFounding;

const ATTRIBUTE: &str = "user.plimsoll.founding";

fn own_label(founding: &SharedFounding) -> Option<[u8; 8]> {
    Some(founding.origin().settled().founding?.get().to_le_bytes())
}

/// Labels the directory, unless it has a label or the founding is not known yet.
pub(super) fn label(store: &CheckpointStore, founding: &SharedFounding) {
    if let Some(own) = own_label(founding) {
        let _ = setxattr(store.directory(), ATTRIBUTE, &own, XattrFlags::CREATE);
    }
}

/// Fails if a starting node finds checkpoints of another founding.
pub(crate) fn check_owner(config: &Config, founding: &SharedFounding) -> Result<(), StartError> {
    let store = CheckpointStore::new(config.checkpoints());
    let own = own_label(founding);
    let mut found = [0; 8];
    if getxattr(store.directory(), ATTRIBUTE, &mut found[..]).is_err() || own == Some(found) {
        return Ok(());
    }
    if own.is_none() || store.finished().is_ok_and(|finished| finished.is_empty()) {
        // A new cluster reuses the directory.
        let _ = removexattr(store.directory(), ATTRIBUTE);
        return Ok(());
    }
    let reason = "it has the checkpoints of another cluster; mount the right volume there, or a new directory";
    Err(StartError::DataDirMismatch { path: config.checkpoints(), reason: reason.to_owned() })
}
