//! The reservation of Kafka's shards, and the steps of an upgrade for its topics and consumer groups.

use std::time::Duration;

use super::Report;
use super::upgrade::TOPIC;
use crate::client::overview::Overview;
use crate::client::{Client, ClientOptions};
use crate::config::{Config, RoleConfig};
use crate::node::trial::{check_reservation, is_running};
use crate::types::NodeId;

/// Time limit for the answers of the running node.
const DEADLINE: Duration = Duration::from_secs(3);

/// Asks the running node for the owners of the shards that the configuration reserves. Only a node reads its log.
pub(super) fn examine_reservation(config: &Config, report: &mut Report) {
    if config.check().is_err() || config.first_reserved_shard().0 == config.shards || !is_running(config) {
        return;
    }
    let node = NodeId(config.node);
    let reserved = config.first_reserved_shard().0..config.shards;
    let client = Client::connect(ClientOptions { deadline: DEADLINE, ..config.client_options() });
    let overview = client.ok().map(|mut client| Overview::collect(&mut client, reserved, DEADLINE));
    let answers = overview.iter().flat_map(|it| &it.nodes).find(|it| it.node == node && it.answers());
    let Some((overview, answers)) = overview.as_ref().zip(answers) else {
        let found = "the running node does not answer, so the shards of kafka.shards were not checked";
        return report.missing("kafka", found, "check with `plimsoll charter` that no other program uses those shards");
    };
    for (shard, status) in &answers.shards {
        if let (Some(owner), Ok(status)) = (overview.owner_outside_kafka(node, *shard), status)
            && let Err(error) = check_reservation(config, *shard, owner, status.last.index)
        {
            report.unmet.push(error.to_string());
        }
    }
}

pub(super) fn examine(config: &Config, report: &mut Report) {
    if config.kafka.listen.is_none() {
        return;
    }
    examine_groups(config, report);
    report.suboptimal(
        TOPIC,
        "a Kafka topic keeps its retention, by default 0, so the log may overwrite its records. A new topic keeps \
         seven days, and refuses producers once it fills its share of the log",
        "set retention.ms on the topics that `plimsoll status` names, beside an engine to at most seven days; create \
         a topic with retention.ms=0 if the log should overwrite it",
    );
}

fn examine_groups(config: &Config, report: &mut Report) {
    let needs_grant = |(name, role): &(&String, &RoleConfig)| {
        matches!(role, RoleConfig::Reader | RoleConfig::WriterOf { .. }) && !config.kafka.groups.contains_key(*name)
    };
    let names = Vec::from_iter(config.security.roles.iter().filter(needs_grant).map(|(name, _)| format!("{name:?}")));
    if let Some(first) = names.first() {
        report.missing(
            TOPIC,
            format!("these clients can join no Kafka consumer group, and commit no offsets: {}", names.join(", ")),
            format!("list each client's groups in [kafka.groups], as in {first} = [\"GROUP\"], or give it []"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_without_groups_are_named() {
        let mut config = Config::example(1, 1);
        for (name, role) in
            [("audit", RoleConfig::Reader), ("report", RoleConfig::Reader), ("shop", RoleConfig::Writer)]
        {
            config.security.roles.insert(name.to_owned(), role);
        }
        config.kafka.groups.insert("report".to_owned(), Vec::new());
        let mut report = Report::default();
        examine_groups(&config, &mut report);
        assert!(report.findings[0].found.ends_with(": \"audit\""), "{report:?}");
    }
}
