//! Checks what this machine offers a node, and gives advice. Changes no data: it measures writes on unnamed files, or
//! rewrites what a device holds.
//!
//! A finding is rated *ok*, *could be better* (a node runs, but slower or less steadily) or *missing*. No rating is an
//! error. Reasons why a node would not start with the configuration are listed separately, in [`Report::unmet`].

mod dpdk;
mod kafka;
mod kernel;
mod machine;
mod network;
mod processor;
mod rdma;
mod security;
mod service_user;
mod sockets;
mod storage;
#[cfg(test)]
mod tests;
mod topology;
mod unit;
mod upgrade;
mod way_back;

use core::fmt;

use serde::Serialize;

use self::machine::Machine;
use super::config::Config;
use crate::node::trial::check_start;

/// Rating of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Rating {
    /// No change is necessary.
    #[serde(rename = "ok")]
    Ok,
    /// A node runs, but not as well as it could.
    #[serde(rename = "could be better")]
    Suboptimal,
    /// Not available. A node works without it, or uses something else.
    #[serde(rename = "missing")]
    Missing,
}

/// Result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The subject, in one or two words, the same on every machine.
    pub topic: &'static str,
    /// The rating.
    pub standing: Rating,
    /// The result, as text.
    pub found: String,
    /// A command or setting that helps.
    #[serde(rename = "do", skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

/// Results of all checks.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// In reading order.
    pub findings: Vec<Finding>,
    /// Requirements of the configuration that this machine does not meet, one line each. Empty without a configuration.
    pub unmet: Vec<String>,
}

/// Checks this machine, for a configuration if there is one. Takes about a second for each disk. Before an
/// upgrade, and for Kafka's shards, it also asks the running nodes for their state.
pub fn examine(config: Option<&Config>) -> Report {
    let machine = Machine::this();
    let mut report = Report::default();
    kernel::examine(&machine, config, &mut report);
    processor::examine(&machine, config, &mut report);
    storage::examine(&machine, config, &mut report);
    sockets::examine(&machine, config, &mut report);
    network::examine(&machine, config, &mut report);
    if let Some(config) = config {
        topology::examine(&machine, config, &mut report);
        unit::examine(&machine, config, &mut report);
        security::examine(config, &mut report);
        way_back::examine(config, &mut report);
        upgrade::examine(config, &mut report);
        report.unmet.extend(check_start(config).iter().map(ToString::to_string));
        kafka::examine_reservation(config, &mut report);
    }
    report
}

impl Report {
    fn ok(&mut self, topic: &'static str, found: impl Into<String>) {
        self.findings.push(Finding { topic, standing: Rating::Ok, found: found.into(), advice: None });
    }

    fn suboptimal(&mut self, topic: &'static str, found: impl Into<String>, advice: impl Into<String>) {
        let (found, advice) = (found.into(), Some(advice.into()));
        self.findings.push(Finding { topic, standing: Rating::Suboptimal, found, advice });
    }

    fn missing(&mut self, topic: &'static str, found: impl Into<String>, advice: impl Into<String>) {
        let (found, advice) = (found.into(), Some(advice.into()));
        self.findings.push(Finding { topic, standing: Rating::Missing, found, advice });
    }
}

impl fmt::Display for Rating {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Rating::Ok => "ok",
            Rating::Suboptimal => "could be better",
            Rating::Missing => "missing",
        })
    }
}
