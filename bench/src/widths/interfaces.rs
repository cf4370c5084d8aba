//! The steps of the interfaces for programs: Rust, tokio, the store and Kafka.

use std::process::Command;

use plimsoll::client::{AsyncClient, ClientOptions, Reader, Writer};
use plimsoll::config::{Config, TopicConfig};
use plimsoll::local::program::{CommandError, LocalClusterArgs};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::machine::{KeyValueStore, KeyWrite, Replicated};
use plimsoll::types::{Index, NodeId, ShardId};
use tokio::task::JoinSet;

use super::records::{roomy, start};
use super::stopwatch::run_to_end;
use super::{IN_FLIGHT, PATIENCE, RECORD, WidthRound, c_interface};

/// The store's writes have one value each, and replace the values of these keys in turn.
const VALUE_BYTES: usize = 256 << 10;
const KEYS: u64 = 64;

const SHARD: ShardId = ShardId(0);

/// Writes and reads records from Rust and from C, each in a cluster of its own.
pub(super) fn libraries(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let count = (round.mib << 20) / RECORD.len() as u64;
    let mut cluster = start(round)?;
    round.watch.own("`Writer`, 4 KiB", &mut cluster, |cluster| write(cluster.client_options(), count))?;
    round.watch.own("`Reader`, 4 KiB", &mut cluster, |cluster| read(cluster.client_options(), count))?;
    drop(cluster);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CommandError::new)?;
    let append = |cluster: &Cluster| runtime.block_on(append_in_tasks(cluster.client_options(), count));
    let mut cluster = start(round)?;
    round.watch.own("`AsyncClient`, 4 KiB", &mut cluster, append)?;
    drop(cluster);
    let mut cluster = start(round)?;
    round.watch.own("writer in C, 4 KiB", &mut cluster, |cluster| c_interface::write(cluster, count))?;
    round.watch.own("reader in C, 4 KiB", &mut cluster, |cluster| c_interface::read(cluster, count))
}

/// Writes values to the store, and replays the writes.
pub(super) fn store(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let count = (round.mib << 20) / VALUE_BYTES as u64;
    let cluster = &mut start(round)?;
    round
        .watch
        .own("store, one write of 256 KiB at a time", cluster, |cluster| put(cluster.client_options(), count))?;
    round.watch.configured("kv get", cluster, &[&"kv", &"get", &"0"])
}

/// Produces and consumes lines with `kcat`.
pub(super) fn kafka(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let tune = |config: &mut Config| {
        config
            .kafka
            .topics
            .insert("lines".to_owned(), TopicConfig { partitions: 1, retention_ms: 0, ..TopicConfig::default() });
    };
    let shape = LocalClusterArgs { shards: 2, ..round.cluster.clone() };
    let cluster = &mut shape.start("widths", ClusterOptions { kafka_shards: 2, tune, ..roomy(round.mib) })?;
    cluster.await_leaders().map_err(CommandError::new)?;
    let broker = cluster.config(NodeId(1)).kafka.listen.expect("each node has a gateway").to_string();
    let kcat = || {
        let mut kcat = Command::new("kcat");
        kcat.args(["-b", &broker, "-t", "lines"]);
        kcat
    };
    round.watch.step("kcat -P, lines", cluster, |_| run_to_end(kcat().args(["-P", "-l"]).arg(&round.input)))?;
    round.watch.step("kcat -C, lines", cluster, |_| run_to_end(kcat().args(["-C", "-e"])))
}

fn write(options: ClientOptions, count: u64) -> Result<(), CommandError> {
    let mut writer = Writer::open(options, SHARD).map_err(CommandError::new)?;
    while writer.committed() < count {
        for number in writer.next_number()..=count.min(writer.committed() + IN_FLIGHT) {
            writer.submit(number, &RECORD).map_err(CommandError::new)?;
        }
        writer.poll(PATIENCE).map_err(CommandError::new)?;
    }
    Ok(())
}

fn read(options: ClientOptions, count: u64) -> Result<(), CommandError> {
    let mut reader = Reader::open_any(options, SHARD, Index(1))?;
    for number in 1..=count {
        reader.next_record(PATIENCE)?.ok_or_else(|| CommandError(format!("record {number} does not arrive")))?;
    }
    Ok(())
}

async fn append_in_tasks(options: ClientOptions, count: u64) -> Result<(), CommandError> {
    let client = AsyncClient::connect(options).await?;
    let tasks: JoinSet<_> = (0..IN_FLIGHT).map(|_| append(client.clone(), count / IN_FLIGHT)).collect();
    tasks.join_all().await.into_iter().collect()
}

async fn append(client: AsyncClient, count: u64) -> Result<(), CommandError> {
    for _ in 0..count {
        client.append(SHARD, RECORD).await.map_err(CommandError::new)?;
    }
    Ok(())
}

fn put(options: ClientOptions, count: u64) -> Result<(), CommandError> {
    let mut store = Replicated::open(options, SHARD, KeyValueStore::default(), None).map_err(CommandError::new)?;
    let value = vec![b'v'; VALUE_BYTES];
    for number in 0..count {
        let key = (number % KEYS).to_string();
        let write = KeyWrite { key: key.as_bytes(), value: Some(&value), expected: None };
        store.execute(&write.encode()).map_err(CommandError::new)?;
    }
    Ok(())
}
