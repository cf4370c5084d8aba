//! Configuration files of the legacy release: keys that are gone, and a `data_dir` in the working directory.

use std::path::{Path, PathBuf};

use toml::de::DeValue;

use super::directory;
use crate::config::Config;
use crate::config::reader::toml::convert;

/// Keys of `[log]` without an effect, each with the reason.
const REMOVED_KEYS: [(&str, &str); 2] = [
    ("segments_ahead", "log.preallocate says when segments are created"),
    ("io_poll", "lanes choose by themselves whether to poll a device"),
];

/// Parses a configuration, with a warning for each key that is gone.
pub(crate) fn parse(text: &str) -> Result<Config, String> {
    let mut table = crate::config::reader::toml::parse(text)?;
    if table.get_ref().contains_key("members") && !table.get_ref().contains_key("node") {
        return Err("is the file of a client; give the file of a node".to_owned());
    }
    let mut warnings = Vec::new();
    if let Some(DeValue::Table(log)) = table.get_mut().get_mut("log").map(toml::Spanned::get_mut) {
        for (key, reason) in REMOVED_KEYS {
            if log.remove(key).is_some() {
                warnings.push(format!("log.{key} has no effect any more, because {reason}; remove it"));
            }
        }
    }
    if table.get_mut().remove("compatible_with").is_some() {
        let remedy = "remove it, and run `plimsoll way-back hold 0.1.3` to keep a downgrade possible";
        warnings.push(format!("compatible_with has no effect any more; {remedy}"));
    }
    Ok(Config { warnings, ..convert(text, table)? })
}

/// Makes a relative `data_dir` start at `working_directory` if only that place holds the node's data. The legacy
/// release has accepted no other relative path.
pub(crate) fn keep_legacy_data_dir(config: &mut Config, file_directory: &Path, working_directory: &Path) {
    let (legacy, current) = (working_directory.join(&config.data_dir), file_directory.join(&config.data_dir));
    let is_candidate = !config.join && !config.data_dir.as_os_str().is_empty() && !is_same(&legacy, &current);
    if !is_candidate || !directory::belongs_to(&legacy, config) {
        return;
    }
    let (legacy_text, current_text) = (legacy.display(), current.display());
    if directory::may_have_identity(&current) {
        config.warnings.push(format!(
            "data_dir is {current_text}, but {legacy_text} is a data directory of this node, too, and may hold other \
             records; write the absolute path of the right one"
        ));
    } else {
        config.warnings.push(format!(
            "data_dir is {legacy_text}, as in the earlier release, although relative paths now start at the \
             configuration's directory ({current_text}); write the absolute path"
        ));
        config.data_dir = legacy;
    }
}

fn is_same(one: &Path, other: &Path) -> bool {
    resolved(one) == resolved(other)
}

fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}
