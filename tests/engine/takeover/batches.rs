//! Engines that take several records in one call.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};

use plimsoll::engine::{Engine, SafeBatch, SafeRecord, SubmitFate, Takeover};
use plimsoll::types::Stamp;

use super::fixture::POISON;
use super::small;
use crate::support::wait_for_some;
use crate::*;

also_with_bundles!(batches_are_bounded_and_other_threads_read_them);

const BATCH_RECORDS: usize = 7;

/// Reads each record of a batch on a thread of its own. Its first call waits for the test.
struct ParallelEngine {
    batches: Sender<Vec<(Stamp, Vec<u8>)>>,
    start: Option<Receiver<()>>,
}

impl Engine for ParallelEngine {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        Err(io::Error::other("an engine with batches gets no single records"))
    }

    fn apply_batch(&mut self, batch: SafeBatch<'_>) -> io::Result<()> {
        if let Some(start) = self.start.take() {
            start.recv().unwrap();
        }
        if batch.iter().any(|record| record.bytes == POISON) {
            return Err(io::Error::other("poisoned"));
        }
        let records = std::thread::scope(|scope| {
            let read = |at: usize| scope.spawn(move || (batch[at].stamp, batch[at].bytes.to_vec()));
            let threads: Vec<_> = (0..batch.len()).map(read).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        self.batches.send(records).map_err(io::Error::other)
    }
}

#[test]
fn batches_are_bounded_and_other_threads_read_them() {
    let cluster = with_streams("batches", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let mut options = node.takeover_options();
    options.batch_records = 0;
    assert!(Takeover::new(options.clone()).unwrap_err().to_string().starts_with("`batch_records` is 0; give 1 to"));
    options.batch_records = BATCH_RECORDS;
    options.timeout = PATIENCE;
    let takeover = Takeover::new(options).unwrap();
    let (sender, batches) = channel();
    let (start, started) = channel();
    takeover.start(ParallelEngine { batches: sender, start: Some(started) }).unwrap();
    let epoch = takeover.wait_until_leading(PATIENCE).unwrap();

    let mut submitted = Vec::new();
    for number in 0..100_u8 {
        let bytes = vec![number; 1 + usize::from(number)];
        submitted.push((takeover.submit(ShardId(u32::from(number % 2)), epoch, &bytes).unwrap(), bytes));
    }
    let last = submitted[99].0;
    assert_eq!(takeover.wait_for_log(last, PATIENCE), SubmitFate::Safe, "records commit while the engine is busy");
    start.send(()).unwrap();
    assert_eq!(takeover.wait(last, PATIENCE), SubmitFate::Safe);
    let batches: Vec<_> = batches.try_iter().collect();
    assert_eq!(batches.iter().map(Vec::len).max(), Some(BATCH_RECORDS));
    assert!(batches.iter().all(|batch| !batch.is_empty()));
    assert_eq!(batches.concat(), submitted);

    let stamp = takeover.submit(SHARD, epoch, POISON).unwrap();
    let failure = wait_for_some("the failure", || takeover.failure()).to_string();
    assert_eq!(failure, format!("the engine's `apply_batch` has failed: poisoned (records {stamp} to {stamp})"));
    assert!(takeover.stop(PATIENCE).is_err());
}
