//! Topics with the default retention, and their share of the log.

use std::process::Command;

use crate::engine::Engine;
use crate::harness::*;
use crate::health::await_problems;
use crate::space::{LAP, LONG, produce};

/// Leaves the retention of `quiet` open. The log may overwrite `orders`.
fn with_default_retention(config: &mut Config) {
    declare_topics(config);
    config.kafka.topics.insert("quiet".to_owned(), TopicConfig { partitions: 1, ..TopicConfig::default() });
}

#[test]
fn new_topic_keeps_its_records_and_is_refused_at_its_share() {
    let mut cluster = start(&ClusterOptions { tune: with_default_retention, ..shape(1) });
    produce(&cluster, "quiet", 0..1);
    retry(&cluster, |it| it.create_topic("busy", 1, ("cleanup.policy", "delete"))).unwrap();
    let offer = |cluster: &Cluster, at| retry(cluster, |it| it.produce("busy", batch(at..at + 1, LONG)));
    let refused = (0..LAP / 2).find(|at| offer(&cluster, *at).is_err()).unwrap();
    assert!(refused > LAP / 8, "{refused}");
    let response = leader(&cluster, "busy").call(9, &produce_request("busy", batch(refused..refused + 1, LONG), -1));
    let answer = &response.responses[0].partition_responses[0];
    assert_eq!(check(answer.error_code), Err(ResponseError::PolicyViolation));
    let message = answer.error_message.as_ref().unwrap();
    assert!(message.contains("set retention.ms") && message.contains("restart the producer"), "{message}");
    assert_eq!(offer(&cluster, refused - 1), Ok((refused - 1).into()), "a duplicate needs no room");
    let advice = await_problems(&cluster, &[("kafka_share_full", &[])]);
    assert!(advice.contains("refused: busy. ") && advice.contains("restart the producers"), "{advice}");

    produce(&cluster, "quiet", 1..2);
    produce(&cluster, "orders", 0..2 * LAP);
    restart(&mut cluster);
    for topic in ["quiet", "busy"] {
        assert!(retry(&cluster, |it| it.fetch(topic, 0)).unwrap().starts_with(&batch(0..1, LONG)), "{topic}");
    }
    assert_eq!(offer(&cluster, refused), Err(ResponseError::PolicyViolation));

    // The error's advice works.
    retry(&cluster, |it| it.alter("busy", "retention.ms", Some("1"))).unwrap();
    produce(&cluster, "busy", refused..LAP);
}

#[test]
fn status_names_the_topics_that_the_log_may_overwrite() {
    let cluster = start(&ClusterOptions { tune: with_default_retention, ..shape(1) });
    leader(&cluster, "quiet");
    // A report cuts both names to the same text.
    let stem = "x".repeat(63);
    create_topic(&cluster, &format!("{stem}.events"), 1);
    retry(&cluster, |it| it.create_topic(&format!("{stem}.errors"), 1, ("cleanup.policy", "delete"))).unwrap();
    leader(&cluster, &format!("{stem}.errors"));
    let line = format!("may overwrite at any time: orders, {stem}*\n");
    wait_for(&cluster, "status names only the topics with 0", || {
        let output = Command::new(PROGRAM).args(["status", "--config"]).arg(cluster.config_path(NodeId(1))).output();
        String::from_utf8(output.unwrap().stdout).unwrap().find(&line)
    });
}

#[test]
fn advice_on_retentions_works_beside_an_engine() {
    let mut cluster = start(&ClusterOptions { lanes: 1, ..Engine::shape(1) });
    // A topic of release 0.1.3 has the retention 0.
    create_topic(&cluster, "busy", 1);
    let set = |retention| retry(&cluster, |it| it.alter("busy", "retention.ms", Some(retention)));
    assert_eq!(["1209600000", "604800000"].map(set), [Err(ResponseError::InvalidConfig), Ok(())]);

    let offer = |at| retry(&cluster, |it| it.produce("busy", batch(at..at + 1, LONG)));
    let refused = (0..LAP / 2).find(|at| offer(*at).is_err()).unwrap();
    let response = leader(&cluster, "busy").call(9, &produce_request("busy", batch(refused..refused + 1, LONG), -1));
    let message = response.responses[0].partition_responses[0].error_message.clone().unwrap();
    assert!(message.contains("retention_ms in kafka.topics"), "{message}");
    let advice = await_problems(&cluster, &[("kafka_share_full", &[])]);
    assert!(advice.contains("retention_ms in kafka.topics"), "{advice}");

    let declared = TopicConfig { partitions: 1, retention_ms: 86_400_000, ..TopicConfig::default() };
    cluster.reconfigure(NodeId(1), |config| drop(config.kafka.topics.insert("busy".to_owned(), declared))).unwrap();
    restart(&mut cluster);
    wait_for(&cluster, "the topic leaves the share", || {
        retry(&cluster, |it| it.produce("busy", batch(refused..refused + 1, LONG))).ok()
    });
}
