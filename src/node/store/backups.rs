//! The file `backups`, with the continuous backups that a node knows.
//! ```text
//! plimsoll-backups 1
//! ROWS    a row for each backup, as on the wire
//! CRC     the CRC32C of the rows, a u32
//! ```

use std::path::Path;
use std::{fs, io};

use super::files::if_exists;
use crate::logging::{Level, log};
use crate::os::durable_file;
use crate::types::crc32c;

pub(crate) const FILE: &str = "backups";

const TITLE: &[u8] = b"plimsoll-backups 1\n";

/// Returns the stored rows. The other nodes know the backups, too, so a file that cannot be read only costs a warning.
pub(crate) fn read(data_dir: &Path) -> Vec<u8> {
    let path = data_dir.join(FILE);
    let decode = |bytes: Vec<u8>| {
        let (rows, crc) = bytes.strip_prefix(TITLE)?.split_last_chunk()?;
        (crc32c(rows) == u32::from_le_bytes(*crc)).then(|| rows.to_vec())
    };
    let why = match if_exists(fs::read(&path)).map(|bytes| bytes.map(decode)) {
        Ok(None) => return Vec::new(),
        Ok(Some(Some(rows))) => return rows,
        Ok(Some(None)) => "it is damaged".to_owned(),
        Err(error) => error.to_string(),
    };
    log(
        Level::Warning,
        format_args!("cannot read {}: {why}; this node forgets the backups that do not run", path.display()),
    );
    Vec::new()
}

pub(crate) fn write(data_dir: &Path, rows: &[u8]) -> io::Result<()> {
    durable_file::replace(&data_dir.join(FILE), &[TITLE, rows, &crc32c(rows).to_le_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;
    use crate::wire::client::BackupRow;

    #[test]
    fn file_of_version_1_opens() {
        let rows = BackupRow::decode_all(&read(Path::new("tests/formats/backups-1"))).expect("the rows are whole");
        assert!(matches!(rows[..], [row] if row.is_at(&BackupRow::named(NodeId(2), b"/var/backups/plimsoll"))));
    }
}
