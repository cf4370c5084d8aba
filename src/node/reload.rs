//! Loads addresses, certificates and roles again while a node runs.

use std::collections::BTreeSet;

use super::roster::MemberLoader;
use super::tls::credentials::{CheckedSecurity, SharedSecurity};
use super::tls::dial::PEER_TIMEOUT;
use super::tls::probe::{self, LostPeers};
use crate::client::Client;
use crate::config::{Config, ConfigError, MemberRole, invalid};
use crate::logging::{Level, log_answer};
use crate::os::fork::INHERITED;
use crate::security::SecurityError;
use crate::types::{NodeId, NodeSet, ShardId};

/// Keys that a reload applies, or that have no effect.
const LOADED_KEYS: [&str; 10] = [
    "member",
    "join",
    "dpdk.peer",
    "kafka.groups",
    "kafka.users",
    "security.ca",
    "security.certificate",
    "security.key",
    "security.node_name",
    "security.roles",
];

/// Keys that no start may change.
const FIXED_KEYS: [&str; 5] = ["engine.bundles", "engine.streams", "lanes", "log.segment_mib", "shards"];

/// Gives a running node a changed configuration, from any thread. It does for an embedded node what SIGHUP does for
/// `plimsoll node`.
#[derive(Clone, Debug)]
pub struct Reloader {
    pub(super) security: Option<SharedSecurity>,
    pub(super) members: MemberLoader,
}

/// The effects of a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReloadReport {
    /// The nodes that are new or have another address.
    pub moved: Vec<NodeId>,
    /// The names whose connections have ended, because their certificate is withdrawn or their role has changed.
    pub disconnected: Vec<String>,
    /// The changed keys that take effect only at the next start, as in `log.capacity_mib`.
    pub restart_keys: Vec<String>,
    /// A sentence for each peer that can no longer connect, and for each change that would fail the next start.
    risks: Vec<String>,
}

impl ReloadReport {
    /// Returns a sentence for each effect that the operator may not expect.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.risks.clone();
        if !self.disconnected.is_empty() {
            let names = self.disconnected.join(", ");
            warnings.push(format!("ended the connections of {names}: withdrawn, or with another role"));
        }
        if !self.restart_keys.is_empty() {
            warnings.push(format!("these changes need a restart of the node: {}", self.restart_keys.join(", ")));
        }
        warnings
    }
}

impl Reloader {
    /// Like [`Reloader::apply`], but logs the warnings. Returns the nodes that are new or have another address.
    ///
    /// # Errors
    /// As [`Reloader::apply`].
    pub fn reload(&self, config: &Config) -> Result<Vec<NodeId>, ConfigError> {
        let report = self.apply(config)?;
        for warning in report.warnings() {
            log_answer(Level::Warning, format_args!("reload: {warning}"));
        }
        Ok(report.moved)
    }

    /// Applies the members' addresses of `config`, and reads its certificates, roles and Kafka passwords again.
    /// Established connections continue, unless their certificate is withdrawn or their role has changed. Other keys
    /// take effect at the next start. With `[security]`, it first tries the files on each peer, which can take seconds.
    ///
    /// # Errors
    /// If a file is invalid, `config` belongs to another node, the change needs a restart, or a running peer would no
    /// longer connect. Nothing has changed then.
    pub fn apply(&self, config: &Config) -> Result<ReloadReport, ConfigError> {
        if self.members.roster.generation.is_inherited() {
            return Err(invalid("", INHERITED));
        }
        let running = self.members.roster.config();
        // The node still knows the members that the file lacks.
        let merged = Config { members: self.members.roster.check(config)?.members, ..config.clone() };
        let checked = match (&self.security, config.security.is_enabled()) {
            (Some(_), true) | (None, false) => {
                self.check_security(&merged).map_err(|error| invalid("security", error.0))?
            }
            (None, true) => return Err(invalid("security", "was not set when the node started; restart the node")),
            (Some(_), false) => {
                return Err(invalid("security", "was set when the node started; set it, or restart the node"));
            }
        };
        let mut risks =
            self.check_majority(probe::check_addresses(&running, config)).map_err(|what| invalid("member", what))?;
        let moved = self.members.load(config)?;
        let mut restart_keys = restart_keys(&running, config);
        for key in restart_keys.extract_if(.., |key| FIXED_KEYS.contains(&key.as_str())) {
            risks.push(format!("{key} is fixed for this data directory; undo its change, or the next start fails"));
        }
        let report = ReloadReport { moved, restart_keys, risks, ..ReloadReport::default() };
        Ok(self.install(config, checked, report))
    }

    /// Loads the files of `[security]`, and tries them on the peers. Changes nothing.
    fn check_security(&self, config: &Config) -> Result<Option<CheckedSecurity>, SecurityError> {
        let Some(security) = &self.security else { return Ok(None) };
        let Some(mut files) = security.check(config)? else { return Ok(None) };
        let risks = self.check_majority(probe::check_peers(config, &security.get(), &files)?).map_err(SecurityError)?;
        files.warnings.extend(risks);
        Ok(Some(files))
    }

    /// Fails if the loss of these peers leaves no majority of the voters. Returns the warnings otherwise.
    fn check_majority(&self, lost: LostPeers) -> Result<Vec<String>, String> {
        if lost.warnings.is_empty() {
            return Ok(Vec::new());
        }
        let voters = self.voters();
        if voters.difference(lost.absent).len() < voters.majority() {
            return Err(format!("would leave this node without a majority: {}", lost.warnings.join("; ")));
        }
        Ok(lost.warnings)
    }

    /// Returns the voters of the cluster. Without a leader, returns those of the configuration.
    fn voters(&self) -> NodeSet {
        let roster = &self.members.roster;
        let asked = Client::connect(roster.client_options(PEER_TIMEOUT))
            .and_then(|mut it| it.members(ShardId(0), PEER_TIMEOUT));
        asked.map_or_else(|_| roster.config().members_as(MemberRole::Voter).collect(), |(_, members)| members.voters)
    }

    fn install(&self, config: &Config, checked: Option<CheckedSecurity>, mut report: ReloadReport) -> ReloadReport {
        if let (Some(security), Some(checked)) = (&self.security, checked) {
            report.risks.extend_from_slice(&checked.warnings);
            report.disconnected = security.install(checked);
            self.members.announce_security(config);
        }
        report
    }
}

/// Returns the keys that differ, and that only a start applies.
fn restart_keys(running: &Config, loaded: &Config) -> Vec<String> {
    let mut keys = Vec::new();
    let as_value = |config: &Config| toml::Value::try_from(config).ok();
    compare("", as_value(running).as_ref(), as_value(loaded).as_ref(), &mut keys);
    let deleted = running.members.iter().filter(|known| loaded.members.iter().all(|member| member.id != known.id));
    keys.extend(deleted.map(|member| format!("member {} (deleted; recoveries know it already)", member.id)));
    keys
}

/// Adds the keys below `path` that differ. A section with only default values may be missing on one side.
fn compare(path: &str, running: Option<&toml::Value>, loaded: Option<&toml::Value>, keys: &mut Vec<String>) {
    if running == loaded || LOADED_KEYS.contains(&path) {
        return;
    }
    let (Some(running), Some(loaded)) = (running.and_then(|it| it.as_table()), loaded.and_then(|it| it.as_table()))
    else {
        return keys.push(path.to_owned());
    };
    for key in running.keys().chain(loaded.keys()).collect::<BTreeSet<_>>() {
        let below = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        compare(&below, running.get(key), loaded.get(key), keys);
    }
}

/// Loads the files and roles of `[security]` again, from any thread.
#[derive(Clone, Debug)]
pub struct SecurityReloader(pub(super) Reloader);

impl SecurityReloader {
    /// Applies the files and roles that `config` names, with the checks and effects of [`Reloader::apply`]. After an
    /// error, those from before stay in use. Has no effect if the node started without `[security]`.
    pub fn reload(&self, config: &Config) -> Result<(), SecurityError> {
        if self.0.members.roster.generation.is_inherited() {
            return Err(SecurityError(INHERITED.to_owned()));
        }
        let checked = self.0.check_security(config)?;
        self.0.install(config, checked, ReloadReport::default());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_that_a_reload_ignores_need_a_restart() {
        let running = Config::example(1, 3);
        let mut loaded = running.clone();
        loaded.members[1].peer = loaded.members[1].peer.with_port(9);
        loaded.join = true;
        assert_eq!(restart_keys(&running, &loaded), [""; 0]);
        loaded.members.pop();
        loaded.raft.heartbeat_ms += 1;
        loaded.log.capacity_mib = Some(1 << 20);
        assert_eq!(
            restart_keys(&running, &loaded),
            ["log.capacity_mib", "raft.heartbeat_ms", "member 3 (deleted; recoveries know it already)"]
        );
    }
}
