//! Checks of the certificates.

use std::time::SystemTime;

use super::Report;
use crate::config::Config;
use crate::node::tls::certificate;
use crate::security::EXPIRY_NOTICE;

pub(super) fn examine(config: &Config, report: &mut Report) {
    let topic = "certificates";
    let Some(credentials) = config.security.credentials() else {
        return report.ok(topic, "none: connections are plain, and everybody who reaches a port may use it");
    };
    if credentials.load().is_err() {
        // The checks of the start report the reason.
        return;
    }
    if let Err(error) = certificate::check_own(&config.security) {
        return report.unmet.push(format!("no peer would accept this node: {error}"));
    }
    if let Some(found) = certificate::check_kafka_host(config) {
        report.suboptimal(topic, found, "renew it with `plimsoll cert`, and run `plimsoll reload`");
    }
    let left = certificate::first_expiry(&credentials)
        .map(|expiry| expiry.duration_since(SystemTime::now()).unwrap_or_default());
    let days = left.map_or(0, |left| left.as_secs() / 86_400);
    if left.is_some_and(|left| left > EXPIRY_NOTICE) {
        report.ok(topic, format!("valid for {days} more days"));
    } else {
        let advice = "renew them with `plimsoll cert`, and run `plimsoll reload`";
        report.suboptimal(topic, format!("valid for {days} more days; then no new connection succeeds"), advice);
    }
}
