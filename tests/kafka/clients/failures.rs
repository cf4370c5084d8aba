//! librdkafka, Apache Kafka's clients and its tools, while nodes are killed, cut off, or full.

use std::time::Instant;

use plimsoll::client::Client;

use crate::harness::*;
use crate::proxy::Proxies;
use crate::{JAVA, Program, all_addresses, output};

const PARTITIONS: i32 = 4;

/// The shards of both clients' partitions, and of the catalog.
const LED_SHARDS: std::ops::Range<u32> = 2..14;

/// A client of each library. Both produce and consume all the time, and fail if a record is not at its place.
struct SteadyClients(Vec<(Program, Box<dyn Iterator<Item = String>>)>);

impl SteadyClients {
    fn start(cluster: &Cluster) -> SteadyClients {
        let java = "java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC tests/kafka/clients/Steady.java";
        let mut clients = SteadyClients(Vec::new());
        for (topic, command) in [("librdkafka", "python3 tests/kafka/clients/steady.py"), ("java", java)] {
            create_topic(cluster, topic, PARTITIONS);
            let mut program = Program::start(&format!("{command} {} {topic} {PARTITIONS}", all_addresses(cluster)));
            let lines = Box::new(program.lines());
            clients.0.push((program, lines));
        }
        clients.await_progress(cluster, "the start");
        clients
    }

    /// Waits until each client has produced and consumed new records in every partition.
    fn await_progress(&mut self, cluster: &Cluster, event: &str) {
        let (began, mut times) = (Instant::now(), Vec::new());
        for (program, _) in &mut self.0 {
            program.write("\n");
        }
        for (_, lines) in &mut self.0 {
            assert_eq!(lines.next().as_deref(), Some("ok"), "after {event}{}", cluster.all_log_tails());
            times.push(began.elapsed());
        }
        println!("after {event}, librdkafka and then Java have gone on within {times:.1?}");
    }

    fn finish(self) {
        for (mut program, mut lines) in self.0 {
            drop(program.0.stdin.take());
            let last = lines.next().unwrap_or_default();
            assert!(program.succeeds() && last.starts_with("done"), "{last}");
            println!("{last}");
        }
    }
}

fn options() -> ClusterOptions {
    ClusterOptions { shards: LED_SHARDS.end, kafka_shards: LED_SHARDS.len() as u32, ..shape(3) }
}

/// Gives each node some partitions, so that a failure meets batches of one producer for several leaders.
fn spread_leaders(cluster: &mut Cluster, round: u32) {
    cluster.await_leaders().unwrap();
    let mut operator = Client::connect(cluster.client_options()).unwrap();
    for shard in LED_SHARDS {
        let _ = operator.transfer(ShardId(shard), NodeId((shard + round / 2) % 3 + 1), CROWDED_PATIENCE);
    }
}

#[test]
fn twenty_kills_lose_double_and_reorder_nothing() {
    let mut cluster = start(&ClusterOptions { capacity_mib: 512, ..options() });
    let mut clients = SteadyClients::start(&cluster);
    for round in 0..20 {
        spread_leaders(&mut cluster, round);
        clients.await_progress(&cluster, "the transfers");
        cluster.kill(NodeId(round % 3 + 1)).unwrap();
        clients.await_progress(&cluster, "a kill");
        cluster.start_all().unwrap();
    }
    clients.finish();
}

#[test]
fn clients_leave_a_node_that_is_cut_off() {
    let mut cluster = create(&ClusterOptions { capacity_mib: 512, ..options() });
    let proxies = Proxies::between(&mut cluster);
    restart(&mut cluster);
    let mut clients = SteadyClients::start(&cluster);
    for node in cluster.ids() {
        spread_leaders(&mut cluster, 0);
        clients.await_progress(&cluster, "the transfers");
        proxies.cut(node);
        clients.await_progress(&cluster, "a cut");
        proxies.heal(node);
    }
    clients.finish();
}

fn tool(cluster: &Cluster, class: &str, arguments: &str) -> String {
    let class = match class {
        "kafka-topics" => format!("{JAVA}.TopicCommand"),
        "kafka-consumer-groups" => format!("{JAVA}.consumer.group.ConsumerGroupCommand"),
        "kafka-console-consumer" => format!("{JAVA}.consumer.ConsoleConsumer"),
        _ => format!("{JAVA}.ConfigCommand"),
    };
    let printed = output(&format!("{class} --bootstrap-server {} {arguments}", all_addresses(cluster))).join(" ");
    Vec::from_iter(printed.split_whitespace()).join(" ")
}

#[test]
fn groups_and_tools_work_in_a_full_log_and_make_room() {
    let cluster = start(&ClusterOptions { capacity_mib: 96, ..options() });
    let mut clients = SteadyClients::start(&cluster);
    fill_log(&cluster, "week");
    let consumed = output(&format!(
        r"kcat -b {} -G audit -X auto.offset.reset=earliest -c 2 -f %o\n week",
        all_addresses(&cluster)
    ));
    assert_eq!(consumed, ["0", "1"]);
    assert!(retry(&cluster, |it| it.committed("audit")).unwrap().is_some());
    tool(&cluster, "kafka-console-consumer", "--topic week --group late --from-beginning --max-messages 1");
    assert_eq!(retry(&cluster, |it| it.committed("late")), Ok(Some(1)));
    tool(&cluster, "kafka-configs", "--alter --topic week --add-config retention.ms=1");
    clients.await_progress(&cluster, "a shorter retention");

    delete_topic(&cluster, "week");
    fill_log(&cluster, "week");
    tool(&cluster, "kafka-topics", "--delete --topic week");
    clients.await_progress(&cluster, "a deletion");
    clients.finish();
}

#[test]
fn tools_work_with_one_node_down() {
    let mut cluster = start(&shape(3));
    let controller = retry(&cluster, |it| it.commit("audit", ("", -1), 0, "").map(|()| it.node)).unwrap();
    cluster.kill(controller).unwrap();
    for (class, arguments, expected) in [
        ("kafka-topics", "--create --topic events --config segment.ms=600000", "Created topic events"),
        ("kafka-topics", "--alter --topic events --partitions 3", ""),
        ("kafka-topics", "--describe --under-replicated-partitions", "Topic: events Partition: 2"),
        ("kafka-configs", "--alter --topic events --add-config retention.ms=5000", "Completed updating"),
        ("kafka-configs", "--describe --topic events", "retention.ms=5000"),
        ("kafka-consumer-groups", "--list", "audit"),
        ("kafka-consumer-groups", "--describe --group audit", "audit orders 0 0 0 0"),
        ("kafka-consumer-groups", "--delete-offsets --group audit --topic orders", "Successful"),
        ("kafka-topics", "--delete --topic events", ""),
    ] {
        let printed = tool(&cluster, class, arguments);
        assert!(printed.contains(expected), "{class} {arguments}: {printed}");
    }
    assert_eq!(tool(&cluster, "kafka-topics", "--list"), "orders quiet");
}
