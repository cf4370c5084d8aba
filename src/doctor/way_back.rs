//! The hold on the way back to an earlier release.

use super::Report;
use crate::config::Config;
use crate::node::trial::{hold_file, read_hold};

const TOPIC: &str = "way back";

pub(super) fn examine(config: &Config, report: &mut Report) {
    if let Some(release) = config.compatible_with {
        let found = format!("compatible_with holds it for release {release}, whose programs cannot read this file");
        report.suboptimal(TOPIC, found, format!("run `plimsoll way-back hold {release}`, and remove the key"));
    }
    match read_hold(config) {
        Ok(Some(release)) => {
            report.ok(TOPIC, format!("{} holds it for release {release}", hold_file(config).display()))
        }
        Ok(None) if config.compatible_with.is_none() => report.ok(TOPIC, "not held: the node may begin new formats"),
        // An invalid file is among the reasons why the node would not start.
        Ok(None) | Err(_) => {}
    }
}
