//! Unmodified Kafka clients against clusters whose nodes are killed. `tests/kafka/run` installs them and runs this.

#![allow(clippy::unwrap_used)]

#[path = "../engine.rs"]
mod engine;
mod failures;
#[path = "../harness.rs"]
#[allow(dead_code, reason = "real clients make most requests here")]
mod harness;
#[path = "../../cluster/proxy.rs"]
#[allow(dead_code, reason = "the tests of clusters use the rest")]
mod proxy;
#[path = "../../support/mod.rs"]
mod support;

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use plimsoll::config::RoleConfig;
use plimsoll::node::authority::Authority;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::engine::Engine;
use crate::harness::*;

const RECORDS: i64 = 100_000;

const JAVA: &str = "java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC org.apache.kafka.tools";

/// A client's process. It ends when this is dropped, or after ten minutes.
struct Program(Child);

impl Program {
    fn start(line: &str) -> Program {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", "600"]).args(line.split_whitespace());
        Program(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    fn write(&mut self, text: &str) {
        self.0.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    fn lines(&mut self) -> impl Iterator<Item = String> + use<> {
        BufReader::new(self.0.stdout.take().unwrap()).lines().map(Result::unwrap)
    }

    /// Returns the events with this name that a verifiable producer or consumer reports.
    fn events(&mut self, name: &'static str) -> impl Iterator<Item = Value> + use<> {
        self.lines().filter_map(|line| serde_json::from_str::<Value>(&line).ok()).filter(move |it| it["name"] == name)
    }

    fn succeeds(mut self) -> bool {
        self.0.wait().unwrap().success()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
            let _ = self.0.wait();
        }
    }
}

fn output(line: &str) -> Vec<String> {
    let mut program = Program::start(line);
    let lines = program.lines().collect();
    assert!(program.succeeds(), "{line}: {lines:?}");
    lines
}

fn address(cluster: &Cluster, node: u32) -> String {
    cluster.config(NodeId(node)).kafka.listen.unwrap().to_string()
}

fn all_addresses(cluster: &Cluster) -> String {
    [1, 2, 3].map(|node| address(cluster, node)).join(",")
}

fn kill_leader(cluster: &mut Cluster, topic: &str) {
    cluster.kill(leader(cluster, topic).node).unwrap();
}

/// Starts the node that was killed before, and kills the coordinator.
fn kill_coordinator(cluster: &mut Cluster) {
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster.kill(retry(cluster, |it| it.committed("audit").map(|_| it.node)).unwrap()).unwrap();
}

#[test]
fn kcat_finds_all_brokers_and_loses_nothing_with_the_leader() {
    let mut cluster = start(&shape(3));
    leader(&cluster, "quiet");
    for node in 1..=3 {
        let listing = output(&format!("kcat -b {} -L", address(&cluster, node))).concat();
        assert!((1..=3).all(|id| listing.contains(&format!("broker {id} at {}", address(&cluster, id)))), "{listing}");
    }
    let kcat = format!("kcat -b {} -t orders -E", address(&cluster, leader(&cluster, "orders").node.0 % 3 + 1));
    let mut producer = Program::start(&format!("{kcat} -P -z lz4 -X enable.idempotence=true -X batch.num.messages=20"));
    for number in 0..RECORDS {
        producer.write(&format!("{number}\n"));
        if number == RECORDS / 2 {
            let has_begun = || retry(&cluster, |it| it.offset("orders", LATEST)).ok().filter(|offset| *offset > 0);
            wait_for(&cluster, "records arrive", has_begun);
            kill_leader(&mut cluster, "orders");
        }
    }
    assert!(producer.succeeds());
    let consumed = output(&format!(r"{kcat} -C -e -X check.crcs=true -f %o=%s\n"));
    assert!(consumed.into_iter().eq((0..RECORDS).map(|number| format!("{number}={number}"))));
}

#[test]
fn java_clients_lose_nothing_with_the_leader_and_the_coordinator() {
    let mut cluster = start(&shape(3));
    let (brokers, settings) =
        (format!("--bootstrap-server {}", all_addresses(&cluster)), cluster.directory().join("java"));
    std::fs::write(&settings, "enable.idempotence=true\nretries=2147483647\nbatch.size=1000\n").unwrap();
    let arguments = format!("{brokers} --topic orders --max-messages {RECORDS}");
    let programs: [(_, _, fn(&mut Cluster)); 2] = [
        (format!("Producer --producer.config {}", settings.display()), "producer_send_success", |it| {
            kill_leader(it, "orders")
        }),
        ("Consumer --group-id audit --verbose".to_owned(), "record_data", kill_coordinator),
    ];
    for (program, event, kill) in programs {
        let (mut program, mut count) = (Program::start(&format!("{JAVA}.Verifiable{program} {arguments}")), 0);
        for record in program.events(event) {
            assert!(record["offset"] == count && record["value"] == *count.to_string(), "{count}: {record}");
            count += 1;
            if count == RECORDS / 2 {
                kill(&mut cluster);
            }
        }
        assert_eq!(count, RECORDS);
    }
    restart(&mut cluster);
    let group =
        output(&format!("{JAVA}.consumer.group.ConsumerGroupCommand {brokers} --describe --group audit")).join(" ");
    assert!(Vec::from_iter(group.split_whitespace()).join(" ").contains("audit orders 0 100000 100000 0"), "{group}");
    output(&format!("{JAVA}.TopicCommand {brokers} --create --topic events --partitions 2"));
    let topic = output(&format!("{JAVA}.TopicCommand {brokers} --describe --topic events")).concat();
    assert!(topic.contains("PartitionCount: 2"), "{topic}");
}

#[test]
fn confluent_kafka_loses_nothing_with_the_leader_and_the_coordinator() {
    let mut cluster = start(&shape(3));
    leader(&cluster, "quiet");
    let mut program =
        Program::start(&format!("python3 tests/kafka/clients/with_confluent_kafka.py {}", all_addresses(&cluster)));
    let mut lines = program.lines();
    for kill in [|cluster: &mut Cluster| kill_leader(cluster, "events"), kill_coordinator] {
        assert_eq!(lines.next().unwrap(), "halfway");
        kill(&mut cluster);
        program.write("\n");
    }
    assert!(program.succeeds());
}

#[test]
fn kafka_python_continues_at_its_committed_offset() {
    let cluster = start(&shape(3));
    output(&format!("python3 tests/kafka/clients/with_kafka_python.py {}", address(&cluster, 2)));
}

#[test]
fn consumers_skip_the_gaps_in_a_stream() {
    let mut engine = Engine::start();
    engine.submit(0, 10, b"lives");
    engine.advance(1, 0, 20);
    // This record makes a batch without records.
    engine.submit(0, 30, &value(0, 2 << 20));
    engine.cut(0);
    engine.submit(1, 40, b"later");
    (0..2).for_each(|stream| engine.advance(stream, 1, 50));
    engine.submit(1, 60, b"undecided");
    let broker = address(&engine.cluster, leader(&engine.cluster, "ledger").node.0);
    let consumed = output(&format!(r"kcat -b {broker} -C -t ledger -e -X check.crcs=true -f %T,%h,%s\n"));
    assert_eq!(consumed, ["10,epoch=0,lives", "40,epoch=1,later"]);
    let java = format!("{JAVA}.consumer.ConsoleConsumer --bootstrap-server {broker} --topic ledger --from-beginning");
    assert_eq!(output(&format!("{java} --max-messages 2")), ["lives", "later"]);
}

#[test]
fn certificates_and_passwords_get_their_roles() {
    let mut cluster = create(&ClusterOptions { sealed: true, ..shape(1) });
    let (directory, node) = (cluster.directory().join("certificates"), NodeId(1));
    let authority = Authority::open(&directory, &cluster.config(node).cluster).unwrap();
    std::fs::write(directory.join("password"), "secret\n").unwrap();
    let add_roles = |config: &mut Config| {
        let roles = [(authority.name_of("shop"), RoleConfig::Writer), ("audit".to_owned(), RoleConfig::Reader)];
        config.security.roles.extend(roles);
        config.kafka.users.insert("audit".to_owned(), directory.join("password"));
    };
    cluster.reconfigure(node, add_roles).unwrap();
    restart(&mut cluster);
    let (at, broker) = (directory.display(), address(&cluster, 1));
    let plain = format!("kcat -b {broker} -t orders");
    let tls = format!("{plain} -X ssl.ca.location={at}/ca.pem -X ssl.endpoint.identification.algorithm=none");
    let certified = |holder| {
        authority.issue_for_client(holder).unwrap();
        format!(
            "{tls} -X security.protocol=SSL -X ssl.certificate.location={at}/{holder}.pem -X ssl.key.location={at}/{holder}.key"
        )
    };
    let user =
        format!("{tls} -X security.protocol=SASL_SSL -X sasl.mechanism=PLAIN -X sasl.username=audit -X sasl.password");
    for (client, may_write) in [(certified("shop"), true), (format!("{user}=secret"), false)] {
        let mut producer = Program::start(&format!("{client} -P"));
        producer.write("a record\n");
        assert_eq!(producer.succeeds(), may_write);
        assert_eq!(output(&format!("{client} -C -e")), ["a record"]);
    }
    for (client, reason) in [
        (plain.clone(), "requires TLS"),
        (format!("{tls} -X security.protocol=SSL"), "it has not authenticated"),
        (certified("stranger"), "lacks a role"),
        (format!("{user}=wrong"), "the password is wrong"),
    ] {
        wait_for(&cluster, reason, || {
            assert!(!Program::start(&format!("{client} -L -m 1")).succeeds(), "{client}");
            cluster.log(node).find(reason)
        });
    }
    // This client also verifies that the node's certificate names its address.
    let settings = format!(
        "security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={at}/ca.pem\nsasl.mechanism=PLAIN\n\
         sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required username=audit password=secret;"
    );
    std::fs::write(directory.join("java"), settings).unwrap();
    let topics = format!("{JAVA}.TopicCommand --bootstrap-server {broker} --command-config {at}/java");
    assert!(!Program::start(&format!("{topics} --create --topic forbidden")).succeeds());
    assert_eq!(output(&format!("{topics} --list")), ["orders", "quiet"]);
}
