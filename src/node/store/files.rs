//! Reads the small files of a data directory, and writes their numbers.

use std::path::Path;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::parse;
use crate::node::error::StartError;
use crate::os::errno::is_lost_data;
use crate::types::{StoreId, crc32c};

/// The start of an optional first line with the checksum of the others. The line is a comment in TOML.
const CHECKSUM: &str = "# checksum ";

/// The file whose content a node can learn anew.
pub(super) const HISTORY_FILE: &str = "history.toml";

/// Returns `None` instead of an error if there is no such file or directory.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the text of a file, or `None` if there is no such file.
pub(super) fn read_text(file: &Path) -> Result<Option<String>, StartError> {
    match if_exists(fs::read(file)) {
        Ok(bytes) => bytes.map(String::from_utf8).transpose().map_err(|error| damaged(file, error)),
        Err(error) if is_lost_data(&error) => {
            let what = format!("{error}. Check the disk, and try again. If the error stays: {}", advice_for(file));
            Err(StartError::data_dir(file, "cannot read it", io::Error::new(error.kind(), what)))
        }
        Err(error) => Err(StartError::data_dir(file, "cannot read it", error)),
    }
}

/// Returns the contents of a file, or `None` if there is no such file.
pub(crate) fn read_toml<T: DeserializeOwned>(file: &Path) -> Result<Option<T>, StartError> {
    let text = read_text(file)?;
    if let Some((line, rest)) = text.as_deref().and_then(|text| text.split_once('\n'))
        && line.starts_with(CHECKSUM)
        && line != checksum_line(rest)
    {
        return Err(damaged(file, "its checksum differs"));
    }
    let parsed = text.map(|text| parse(&text)).transpose();
    parsed.map_err(|what| damaged(file, what))
}

/// Returns the text of a file whose damage [`read_toml`] notices. Such damage could make the node reject sound peers.
pub(crate) fn to_checked_toml(content: &impl Serialize) -> io::Result<String> {
    let text = toml::to_string(content).map_err(io::Error::other)?;
    Ok(format!("{}\n{text}", checksum_line(&text)))
}

fn checksum_line(text: &str) -> String {
    format!("{CHECKSUM}{:08x}", crc32c(text.as_bytes()))
}

/// Returns the error for a small file that cannot be parsed.
pub(crate) fn damaged(file: &Path, what: impl std::fmt::Display) -> StartError {
    StartError::data_dir(file, "it is damaged", io::Error::other(format!("{what}. {}", advice_for(file))))
}

/// Returns the remedy for the loss of a small file.
fn advice_for(file: &Path) -> &'static str {
    if file.ends_with(HISTORY_FILE) {
        "Remove this file, and start the node again; it learns the content from its log and its peers"
    } else {
        "Treat this node's disk as lost, and replace it with `plimsoll members replace`; if it is the last disk, save \
         its records with `plimsoll backup --from`"
    }
}

pub(crate) fn parse_store(file: &Path, text: &str) -> Result<StoreId, StartError> {
    u64::from_str_radix(text, 16)
        .map(StoreId)
        .map_err(|error| StartError::data_dir(file, "a store id is not a hexadecimal number", io::Error::other(error)))
}

pub(crate) fn hex(number: u64) -> String {
    format!("{number:016x}")
}
