//! Keys that have no effect any more. A file with such a key still loads, because nodes and engines share the file.

use toml::de::{DeTable, DeValue};

/// Keys of `[log]` without an effect, each with the reason.
const LOG_KEYS: [(&str, &str); 2] = [
    ("segments_ahead", "log.preallocate says when segments are created"),
    ("io_poll", "lanes choose by themselves whether to poll a device"),
];

/// Takes the removed keys out of a file's table, and returns a warning for each.
pub(super) fn take_removed_keys(table: &mut DeTable<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    if table.remove("compatible_with").is_some() {
        let remedy = "remove it, and run `plimsoll way-back hold 0.1.3` if a downgrade must stay possible";
        warnings.push(format!("compatible_with has no effect any more; {remedy}"));
    }
    if let Some(DeValue::Table(log)) = table.get_mut("log").map(toml::Spanned::get_mut) {
        for (key, reason) in LOG_KEYS {
            if log.remove(key).is_some() {
                warnings.push(format!("log.{key} has no effect any more, because {reason}; remove it"));
            }
        }
    }
    warnings
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::config::Config;

    const CONFIG: &str = r#"
cluster = "00000000000000aa"
node = 1
data_dir = "data"
[[member]]
id = 1
peer = "127.0.0.1:7100"
client = "127.0.0.1:7200"
[log]
segment_mib = 8
capacity_mib = 32
"#;

    #[test]
    fn removed_keys_load_with_a_warning() {
        let text = format!("compatible_with = \"0.1.2\"{CONFIG}segments_ahead = 3\nio_poll = false\n");
        let found = Config::from_toml(&text).unwrap();
        let keys: Vec<&str> = found.warnings.iter().filter_map(|warning| warning.split(' ').next()).collect();
        assert_eq!(keys, ["compatible_with", "log.segments_ahead", "log.io_poll"]);
        assert_eq!(Config { warnings: Vec::new(), ..found }, Config::from_toml(CONFIG).unwrap());
        let error = Config::from_toml(&format!("{CONFIG}io_poll = false\nio_pol = false\n")).unwrap_err().to_string();
        assert!(error.contains("line 13") && error.contains("io_pol`"), "{error}");
    }
}
