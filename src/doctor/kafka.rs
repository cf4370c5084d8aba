//! The steps of an upgrade for Kafka's topics and consumer groups.

use super::Report;
use super::upgrade::TOPIC;
use crate::config::{Config, RoleConfig};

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
