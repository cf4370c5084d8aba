//! `[kafka]`: the gateway for Kafka clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, Member, SecurityConfig, check_range, invalid, is_default};
use crate::address::Address;
pub use crate::kafka::TopicConfig;
use crate::kafka::{RESERVED_SHARDS_MAX, check_topic_name};
use crate::types::ShardId;

/// The gateway for Kafka clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KafkaConfig {
    /// The address that the gateway listens on. `None`: the node has no gateway.
    pub listen: Option<SocketAddr>,
    /// The number of the cluster's last shards that are reserved for the gateway. Equal on every node.
    pub shards: u32,
    /// Topics that the gateway creates if they are missing.
    #[serde(skip_serializing_if = "is_default")]
    pub topics: BTreeMap<String, TopicConfig>,
    /// The file with the password of each user of SASL/PLAIN.
    #[serde(skip_serializing_if = "is_default")]
    pub users: BTreeMap<String, PathBuf>,
    /// The consumer groups of each client that may not use all groups. A final `*` stands for any end of a name.
    #[serde(skip_serializing_if = "is_default")]
    pub groups: BTreeMap<String, Vec<String>>,
    /// Whether a topic is created when a client first asks for it.
    #[serde(skip_serializing_if = "is_default")]
    pub auto_create_topics: bool,
    /// The partitions of a topic whose creator gives no number. `None`: 1.
    pub default_partitions: Option<u32>,
    /// Time for which a group that was empty waits for a further member. `None`: 3 s.
    pub initial_rebalance_delay_ms: Option<u64>,
}

impl Config {
    /// Returns the first shard that is reserved for Kafka clients. Engines and other clients use the shards before it.
    pub fn first_reserved_shard(&self) -> ShardId {
        ShardId(self.shards.saturating_sub(self.kafka.shards))
    }

    /// Returns the address at which Kafka clients reach a member. `None` without `[kafka]`.
    pub fn kafka_address(&self, member: &Member) -> Option<Address> {
        let port = self.kafka.listen?.port();
        Some(member.kafka.clone().unwrap_or_else(|| member.client.with_port(port)))
    }
}

impl KafkaConfig {
    pub(super) fn check(&self, config: &Config) -> Result<(), ConfigError> {
        if is_default(self) {
            return Ok(());
        }
        let listen = self.listen.ok_or_else(|| invalid("kafka.listen", "is missing; add it, or remove [kafka]"))?;
        config.check_listener("kafka.listen", listen)?;
        self.check_shards(config)?;
        if let Some(partitions) = self.default_partitions {
            check_range("kafka.default_partitions", partitions.into(), 1..=u64::from(self.shards - 1).max(1))?;
        }
        check_range("kafka.initial_rebalance_delay_ms", self.initial_rebalance_delay_ms.unwrap_or(0), 0..=300_000)?;
        for (at, member) in config.members.iter().enumerate() {
            let address = config.kafka_address(member);
            if let Some(other) = config.members[..at].iter().find(|other| config.kafka_address(other) == address) {
                let what = format!("is equal for nodes {} and {}; give each its own address", other.id, member.id);
                return Err(invalid("member.kafka", what));
            }
        }
        // `plimsoll cert` reads the file before it has roles.
        if config.security.is_enabled() {
            self.check_users(&config.security)?;
        }
        self.topics.iter().try_for_each(|(name, topic)| check_topic(config, name, topic))
    }

    pub(super) fn check_users(&self, security: &SecurityConfig) -> Result<(), ConfigError> {
        let users = self.users.keys().map(|name| ("kafka.users", name));
        let mut names = users.chain(self.groups.keys().map(|name| ("kafka.groups", name)));
        let Some((key, name)) = names.find(|(_, name)| !security.roles.contains_key(*name)) else { return Ok(()) };
        Err(invalid(key, format!("has {name:?}, who has no role; add one to security.roles")))
    }

    fn check_shards(&self, config: &Config) -> Result<(), ConfigError> {
        let partitions: u64 = self.topics.values().map(|topic| u64::from(topic.partitions)).sum();
        if u64::from(self.shards) <= partitions {
            let what = format!(
                "is {}; raise it to at least {}: one shard for each partition, and one for topics and groups",
                self.shards,
                partitions + 1
            );
            return Err(invalid("kafka.shards", what));
        }
        // An engine needs shard 0.
        let available = config.shards - u32::from(config.engine.streams);
        if self.shards > available {
            let what = format!("is {}, but only {available} are available; lower it, or raise shards", self.shards);
            return Err(invalid("kafka.shards", what));
        }
        check_range("kafka.shards", self.shards.into(), 1..=RESERVED_SHARDS_MAX.into())
    }
}

fn check_topic(config: &Config, name: &str, topic: &TopicConfig) -> Result<(), ConfigError> {
    check_topic_name(name).map_err(|what| invalid("kafka.topics", format!("has an {what}")))?;
    let rejected = |what: &str| Err(invalid(&format!("kafka.topics.{name}"), what));
    let (has_streams, first_reserved) = (!topic.streams.is_empty(), config.first_reserved_shard().0);
    if has_streams == (topic.partitions > 0) {
        rejected("needs either `partitions` or `streams`; give one of them")
    } else if has_streams && !config.engine.streams {
        rejected("has `streams`, which only an engine writes; set engine.streams = true, or give `partitions`")
    } else if has_streams && config.engine.bundles {
        rejected(
            "has `streams`, but with engine.bundles one entry holds the transactions of many streams; remove the topic, \
             and read the transactions with `plimsoll read`",
        )
    } else if has_streams && topic.stated_retention_ms() > Some(0) {
        rejected("has `streams`, which the engine's checkpoints shorten; remove `retention_ms`")
    } else if let Some(stream) = topic.streams.iter().find(|stream| **stream >= first_reserved) {
        rejected(&format!("has stream {stream}; choose from the engine's shards 0 to {}", first_reserved - 1))
    } else {
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(kafka: &str) -> Result<Config, ConfigError> {
        let member = |id| format!("[[member]]\nid = {id}\npeer = 'db{id}:7100'\nclient = 'db{id}:7200'\n");
        let head = "cluster = 'a'\nnode = 1\ndata_dir = 'b'\nshards = 4\nengine.streams = true\n";
        Config::from_toml(&format!("{head}{}{}[kafka]\nlisten = '0.0.0.0:9092'\n{kafka}", member(1), member(2)))
    }

    #[test]
    fn brokers_are_at_the_hosts_of_the_members() {
        let mut config = parse("shards = 3\ntopics.a.partitions = 2\ntopics.b.streams = [0]").unwrap();
        assert_eq!(config.kafka_address(&config.members[1]).unwrap().to_string(), "db2:9092");
        config.members[1].kafka = "db2:9093".parse().ok();
        assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
        config.members[1].kafka = "db1:9092".parse().ok();
        assert_eq!(config.check_values().unwrap_err().key, "member.kafka");
    }

    #[test]
    fn only_topics_of_streams_are_refused_beside_bundles() {
        let mut config = parse("shards = 3\ntopics.a.partitions = 2\ntopics.b.streams = [0]").unwrap();
        config.engine.bundles = true;
        let error = config.check().unwrap_err();
        assert!(error.key == "kafka.topics.b" && error.to_string().contains("engine.bundles"), "{error}");
        config.kafka.topics.remove("b");
        assert_eq!(config.check_values(), Ok(()));
    }

    #[test]
    fn missing_retention_stays_apart_from_every_stated_one() {
        for (key, stated_ms) in [("", None), ("retention_ms = 0", Some(0)), ("retention_ms = '7d'", Some(604_800_000))]
        {
            let config = parse(&format!("shards = 2\n[kafka.topics.a]\npartitions = 1\n{key}")).unwrap();
            assert_eq!(config.kafka.topics["a"].stated_retention_ms(), stated_ms);
            assert_eq!(config.to_toml().unwrap().contains("retention_ms"), stated_ms.is_some());
        }
    }

    #[test]
    fn mistakes_name_their_remedy() {
        for (kafka, remedy) in [
            ("", "raise it to at least 1"),
            ("shards = 2\ntopics.a.partitions = 2", "raise it to at least 3"),
            ("shards = 4", "only 3 are available"),
            ("shards = 2\ntopics.a = {}", "give one of them"),
            ("shards = 2\ntopics.'a b'.partitions = 1", "letters"),
            ("shards = 2\ntopics.a.streams = [2]", "shards 0 to 1"),
            ("shards = 2\ntopics.a = { streams = [0], retention_ms = 1 }", "remove `retention_ms`"),
            ("shards = 3\ndefault_partitions = 3", "kafka.default_partitions"),
            ("shards = 2\nusers.audit = 'password'", "security.roles"),
            ("shards = 2\ngroups.audit = ['audit']", "kafka.groups"),
        ] {
            let error = parse(kafka).and_then(|config| config.check()).unwrap_err().to_string();
            assert!(error.contains(remedy), "{kafka}: {error}");
        }
    }
}
