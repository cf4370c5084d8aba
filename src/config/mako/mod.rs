//! Conversion of Mako's YAML files to configurations of nodes that replace its replication.
//!
//! ```yaml
//! site:
//!   server:              # a line per partition; the column is the locale: 0 the preferred leader, a 4th a learner
//!     - ["s101:27001", "s201:27101", "s301:27201"]
//! process: {s101: localhost, s201: p1, s301: p2}     # site -> process
//! host: {localhost: 127.0.0.1, p1: 127.0.0.1, p2: 127.0.0.1}     # process -> address
//! ```
//! Each locale becomes a node (locale 0 is node 1) and each partition a shard of one cluster. A node's address for
//! peers is that of the locale's first partition. The address for clients has the control port, [`CONTROL_PORT_OFFSET`]
//! above. Several files are combined as in the engine: lists of sites are appended, other sections are merged by key.
//! If one process has all locales, it becomes a cluster of one node. Without `host`, all processes are on this machine.

pub(crate) mod consent;
#[cfg(test)]
mod tests;
pub(crate) mod words;

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::path::{Path, PathBuf};

use saphyr::{Mapping, Scalar, Yaml};

use super::reader::yaml;
use super::{Config, ConfigError, Member, MemberRole, in_file, invalid};
use crate::address::Address;
use crate::os::text_file::read_text;

/// Distance from a site's port to its control port.
pub const CONTROL_PORT_OFFSET: u16 = 10_000;

/// The locale that is a learner, if there are exactly that many others.
const LEARNER: usize = 3;

/// Maximum number of locales. Five vote, like one to three.
const LOCALES_MAX: usize = 5;

/// Contents of Mako's files, combined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MakoConfig {
    /// The sites of each partition, by locale.
    pub sites: Vec<Vec<Site>>,
    /// The process of each site.
    pub processes: BTreeMap<String, String>,
    /// The host of each process.
    pub hosts: BTreeMap<String, String>,
    /// The engine's modes.
    pub modes: BTreeMap<String, String>,
    /// Sections that do not concern replication.
    pub ignored: BTreeSet<String>,
}

/// A replica of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    /// The name, unique in its partition.
    pub name: String,
    /// The port on the host of its process.
    pub port: u16,
}

/// Settings of the new nodes that Mako's files lack.
#[derive(Clone, Debug)]
pub struct ConversionOptions {
    /// The name of the cluster.
    pub cluster: String,
    /// The number of lanes.
    pub lanes: u16,
    /// The parent of the nodes' data directories, which are named after the processes.
    pub data_dir: PathBuf,
}

/// The converted configurations.
#[derive(Clone, Debug)]
pub struct Conversion {
    /// The process and the configuration of each locale, in order.
    pub nodes: Vec<(String, Config)>,
    /// Settings that were not converted, one line each.
    pub warnings: Vec<String>,
}

/// Reads the host of each process from one file, as the engine's `getHosts` does.
pub fn hosts(file: &Path) -> Result<BTreeMap<String, String>, ConfigError> {
    Ok(MakoConfig::load(&[file])?.hosts)
}

impl MakoConfig {
    /// Reads and combines files. Fails if a file cannot be read or is invalid, or two files contradict each other.
    pub fn load(files: &[impl AsRef<Path>]) -> Result<MakoConfig, ConfigError> {
        let mut mako = MakoConfig::default();
        for file in files {
            let file = file.as_ref();
            let text = read_text(file).map_err(|what| invalid("", what));
            text.and_then(|text| mako.add(&text)).map_err(in_file(file))?;
        }
        Ok(mako)
    }

    /// Adds the contents of one file.
    pub fn add(&mut self, text: &str) -> Result<(), ConfigError> {
        let documents = yaml::parse(text).map_err(|what| invalid("", what))?;
        for document in &documents {
            for (section, value) in &mapping("the file", document)? {
                match scalar("a section's name", section)?.as_str() {
                    "site" => self.add_sites(value)?,
                    "process" => merge_section("process", &mut self.processes, value)?,
                    "host" => merge_section("host", &mut self.hosts, value)?,
                    "mode" => merge_section("mode", &mut self.modes, value)?,
                    other => {
                        self.ignored.insert(other.to_owned());
                    }
                }
            }
        }
        Ok(())
    }

    fn add_sites(&mut self, value: &Yaml<'_>) -> Result<(), ConfigError> {
        for (kind, lines) in &mapping("site", value)? {
            let kind = scalar("a key of site", kind)?;
            if kind != "server" {
                self.ignored.insert(format!("site.{kind}"));
                continue;
            }
            for line in sequence("site.server", lines)? {
                let replicas = sequence("a line of site.server", line)?;
                self.sites.push(replicas.iter().map(site).collect::<Result<_, _>>()?);
            }
        }
        Ok(())
    }

    /// Converts the sites to nodes. Fails if no cluster of nodes can replace the sites.
    pub fn convert(&self, target: &ConversionOptions) -> Result<Conversion, ConfigError> {
        let locales = self.locales()?;
        let processes = (0..locales).map(|locale| self.process_of(locale)).collect::<Result<Vec<_>, _>>()?;
        let is_alone = processes.iter().all(|process| *process == processes[0]);
        let mut members: Vec<Member> = Vec::new();
        for (locale, process) in processes.iter().enumerate().take(if is_alone { 1 } else { locales }) {
            if let Some(other) = processes[..locale].iter().position(|other| other == process) {
                let what = format!(
                    "{process} has the sites of locale {other} and of locale {locale}, but not all: a node holds one replica; \
                     give each locale a process"
                );
                return Err(invalid("process", what));
            }
            members.push(self.member(locale, process)?);
        }
        let hosts = members.iter().map(|member| member.peer.host()).collect::<Vec<_>>();
        let shares_host = (1..hosts.len()).any(|at| hosts[..at].contains(&hosts[at]));
        let mut nodes = Vec::new();
        for (member, process) in members.iter().zip(&processes) {
            let data_dir = target.data_dir.join(process);
            let mut config = Config::new(&target.cluster, member.node_id(), data_dir, members.clone());
            config.lanes = target.lanes;
            config.shards = self.sites.len() as u32;
            config.cpu.shared = shares_host;
            config.check_values()?;
            nodes.push(((*process).to_owned(), config));
        }
        let warnings = self.warnings(&nodes, shares_host);
        Ok(Conversion { nodes, warnings })
    }

    /// Returns the number of replicas of every partition.
    fn locales(&self) -> Result<usize, ConfigError> {
        let Some(first) = self.sites.first() else {
            let what = "is missing or empty; give one line per partition, as in [\"s101:27001\", \"s201:27101\"]";
            return Err(invalid("site.server", what));
        };
        if !(1..=LOCALES_MAX).contains(&first.len()) {
            let what = format!("has {} columns; allowed are 1 to {LOCALES_MAX}", first.len());
            return Err(invalid("site.server", what));
        }
        if let Some((partition, line)) = self.sites.iter().enumerate().find(|(_, line)| line.len() != first.len()) {
            let what = format!(
                "has {} columns for partition {partition} and {} for partition 0: all partitions are on the same nodes; \
                 give each line the same number",
                line.len(),
                first.len()
            );
            return Err(invalid("site.server", what));
        }
        for (partition, line) in self.sites.iter().enumerate() {
            let mut names = BTreeSet::new();
            if let Some(Site { name, .. }) = line.iter().find(|site| !names.insert(&site.name)) {
                let what =
                    format!("names {name} twice for partition {partition}; each of its sites has a name of its own");
                return Err(invalid("site.server", what));
            }
        }
        Ok(first.len())
    }

    /// Returns the process that has all sites of a locale.
    fn process_of(&self, locale: usize) -> Result<&str, ConfigError> {
        let mut found: Option<(&str, &str)> = None;
        for Site { name, .. } in self.sites.iter().map(|line| &line[locale]) {
            let Some(process) = self.processes.get(name) else {
                let what = format!("does not name {name}, a site of locale {locale}; add its process");
                return Err(invalid("process", what));
            };
            match found {
                Some((other, elsewhere)) if elsewhere != process => {
                    let what = format!(
                        "puts {other} in {elsewhere} and {name} in {process}: the sites of a locale become one node; \
                         put them in one process, or create a cluster for each"
                    );
                    return Err(invalid("process", what));
                }
                _ => found = Some((name, process)),
            }
        }
        let process = found.map_or("", |(_, process)| process);
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if process.is_empty() || process.starts_with('.') || !process.bytes().all(is_plain) {
            let what = format!("has {process:?}, which must be a valid file name; use letters, digits, - _ .");
            return Err(invalid("process", what));
        }
        Ok(process)
    }

    fn member(&self, locale: usize, process: &str) -> Result<Member, ConfigError> {
        let host = match self.hosts.get(process) {
            Some(host) => host,
            None if self.hosts.is_empty() => "localhost",
            None => return Err(invalid("host", format!("does not name {process}; add its address"))),
        };
        // A resolver may prefer IPv6 for this name.
        let host = if host == "localhost" { "127.0.0.1" } else { host };
        let at = |port: u16| {
            let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            address
                .parse::<Address>()
                .map_err(|_| invalid("host", format!("has {host} for {process}; give an IP address or a DNS name")))
        };
        let Site { name, port } = &self.sites[0][locale];
        let client = port.checked_add(CONTROL_PORT_OFFSET).ok_or_else(|| {
            let what = format!(
                "has {name}:{port}, whose control port would be {}; choose a port up to {}",
                u32::from(*port) + u32::from(CONTROL_PORT_OFFSET),
                u16::MAX - CONTROL_PORT_OFFSET
            );
            invalid("site.server", what)
        })?;
        let is_learner = locale == LEARNER && self.sites[0].len() == LEARNER + 1;
        let role = if is_learner { MemberRole::Learner } else { MemberRole::Voter };
        Ok(Member { id: locale as u32 + 1, peer: at(*port)?, client: at(client)?, kafka: None, role })
    }

    fn warnings(&self, nodes: &[(String, Config)], shares_host: bool) -> Vec<String> {
        let mut warnings = Vec::new();
        let (preferred, first) = &nodes[0];
        let voters = first.members_as(MemberRole::Voter).count();
        if voters < 3 {
            warnings.push(format!("{voters} of the processes vote, so none of them may fail; use 3"));
        }
        if self.hosts.is_empty() {
            warnings.push("there is no section host, so all processes are on this machine".to_owned());
        }
        if let Some(mode) = self.modes.get("ab").filter(|mode| *mode != "raft") {
            warnings.push(format!("mode.ab is {mode}, but Plimsoll always replicates by Raft"));
        }
        for what in &self.ignored {
            warnings.push(format!("{what} does not concern replication and is left out"));
        }
        if shares_host {
            warnings.push("several nodes share a host: cpu.shared is set".to_owned());
        }
        warnings.push(format!(
            "configurations have no preferred leader; `plimsoll transfer --shard N --to 1` moves a shard to {preferred}"
        ));
        warnings
    }
}

/// Parses `NAME:PORT`.
fn site(value: &Yaml<'_>) -> Result<Site, ConfigError> {
    let text = scalar("a site", value)?;
    let parsed = text.rsplit_once(':').and_then(|(name, port)| {
        let port = port.parse().ok().filter(|port| *port > 0)?;
        (!name.is_empty()).then(|| Site { name: name.to_owned(), port })
    });
    parsed.ok_or_else(|| {
        invalid("site.server", format!("has {text:?}; give each as NAME:PORT, the port 1 to {}", u16::MAX))
    })
}

/// Merges a section. Rejects a key that an earlier file has set to another value.
fn merge_section(section: &str, to: &mut BTreeMap<String, String>, value: &Yaml<'_>) -> Result<(), ConfigError> {
    for (key, value) in &mapping(section, value)? {
        let key = scalar(section, key)?;
        let value = scalar(&format!("{section}.{key}"), value)?;
        match to.entry(key) {
            Entry::Vacant(free) => {
                free.insert(value);
            }
            Entry::Occupied(taken) if *taken.get() != value => {
                let what = format!("is {value}, but was {} before; give it once", taken.get());
                return Err(invalid(&format!("{section}.{}", taken.key()), what));
            }
            Entry::Occupied(_) => {}
        }
    }
    Ok(())
}

fn mapping<'a>(what: &str, value: &Yaml<'a>) -> Result<Mapping<'a>, ConfigError> {
    yaml::entries(value).ok_or_else(|| invalid(what, "is not a mapping; give `key: value`"))
}

fn sequence<'a, 'b>(what: &str, value: &'a Yaml<'b>) -> Result<&'a Vec<Yaml<'b>>, ConfigError> {
    value.as_sequence().ok_or_else(|| invalid(what, "is not a list; give `[one, another]`"))
}

/// Returns a scalar as text. Numbers lose their notation, but no process is named 0x10.
fn scalar(what: &str, value: &Yaml<'_>) -> Result<String, ConfigError> {
    match value {
        Yaml::Value(Scalar::String(text)) => Ok(text.clone().into_owned()),
        Yaml::Value(Scalar::Integer(number)) => Ok(number.to_string()),
        Yaml::Value(Scalar::FloatingPoint(number)) => Ok(number.to_string()),
        Yaml::Value(Scalar::Boolean(truth)) => Ok(truth.to_string()),
        _ if value.is_null() => Err(invalid(what, "is not text, but empty; give it a value")),
        _ => Err(invalid(what, "is not text; put it in quotes")),
    }
}
