//! Numbers in a data directory: from a node for a following backup, which may not run at the time, or from a restore.

use std::{fs, io};

use crate::config::Config;
use crate::os::durable_file;

/// The name of a file with one number.
#[derive(Clone, Copy)]
pub(crate) struct BackupNote(pub(crate) &'static str);

impl BackupNote {
    /// The capacity of a log on a block device, in MiB. The backup has no right to open the device.
    pub(crate) const CAPACITY: BackupNote = BackupNote("capacity");
    /// The number of segments that a restored log may have until its engine has saved.
    pub(crate) const BORROWED: BackupNote = BackupNote("borrowed");
    /// A random id of the last resync.
    pub(crate) const RESYNC: BackupNote = BackupNote("resync");

    pub(crate) fn read(self, config: &Config) -> Option<u64> {
        fs::read_to_string(config.data_dir.join(self.0)).ok()?.trim().parse().ok()
    }

    pub(crate) fn write(self, config: &Config, number: u64) -> io::Result<()> {
        durable_file::replace(&config.data_dir.join(self.0), format!("{number}\n").as_bytes())
    }
}
