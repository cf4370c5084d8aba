//! Threads that gather transactions, with a node that commits and a sealer. Under loom, each test tries every
//! interleaving with up to three preemptions. Otherwise it runs on real threads, also for Miri.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
#[cfg(not(loom))]
use std::thread;

#[cfg(loom)]
use loom::thread;

use super::*;
use crate::log::bundle::Bundle;
use crate::types::{EntryId, Term};
use crate::wire::client::Outcome;

const EPOCH: Epoch = Epoch(1);

/// A node that commits on command. The bundler's lock protects it.
#[derive(Debug, Default)]
struct ModelPort {
    /// The transactions of each bundle that was sent.
    sent: Vec<Vec<(Stamp, Vec<u8>)>>,
    committed: usize,
    reported: usize,
    wakes_sealer: bool,
    is_sealer_woken: bool,
}

impl StreamPort for ModelPort {
    fn send(&mut self, _: ShardId, _: Stamp, _: &[u8]) -> Option<u64> {
        unreachable!("a bundler sends only bundles")
    }

    fn send_bundle(&mut self, bundle: Bundle<'_>) -> Option<u64> {
        self.sent.push(bundle.transactions().map(|it| (it.stamp, it.bytes.to_vec())).collect());
        Some(self.sent.len() as u64)
    }

    fn poll(&mut self, mut each: impl FnMut(u64, Outcome)) {
        while self.reported < self.committed {
            self.reported += 1;
            let id = EntryId { term: Term(1), index: Index(self.reported as u64) };
            each(self.reported as u64, Outcome::Committed { id, timestamp: Timestamp(0) });
        }
    }

    fn wake_sealer_for_outcome(&mut self, is_wanted: bool) -> bool {
        self.wakes_sealer = is_wanted;
        false
    }

    fn wake_sealer(&mut self) {
        self.is_sealer_woken = true;
    }

    fn has_ended(&self) -> bool {
        false
    }
}

/// Returns a bundler whose bundles hold four transactions of 8 bytes. A longer transaction travels alone.
fn bundler() -> Arc<Bundler<ModelPort>> {
    let limit = StreamLimit { bytes: 1000, transactions: 100 };
    let options = BundleOptions {
        records: RecordLimits { streams: 2, log_room_bytes: 1000 },
        bundle_bytes: 64,
        pace: PaceOptions { few: 1, many: 2 },
        shared_limit: limit,
        owned_limit: limit,
    };
    let bundler = Bundler::new(ModelPort::default(), options);
    bundler.open(EPOCH);
    Arc::new(bundler)
}

#[cfg(not(loom))]
fn model(test: impl Fn()) {
    for _ in 0..10 {
        test();
    }
}

#[cfg(loom)]
fn model(test: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    builder.check(test);
}

fn submit(bundler: &Bundler<ModelPort>, bytes: &[u8]) -> Option<(Stamp, Vec<u8>)> {
    submit_in(bundler, bytes, Burst::MayEnd)
}

fn submit_in(bundler: &Bundler<ModelPort>, bytes: &[u8], burst: Burst) -> Option<(Stamp, Vec<u8>)> {
    let submitted =
        bundler.submit(SubmittingThread::AnyThread, ShardId(u32::from(bytes[0] % 2)), EPOCH, &[bytes], burst);
    submitted.ok().map(|stamp| (stamp, bytes.to_vec()))
}

fn spawn_submit(
    bundler: &Arc<Bundler<ModelPort>>,
    bytes: &'static [u8],
) -> thread::JoinHandle<Option<(Stamp, Vec<u8>)>> {
    let bundler = Arc::clone(bundler);
    thread::spawn(move || submit(&bundler, bytes))
}

/// Runs the sealer if a submit has woken it. Then commits the bundles that were sent, and runs the sealer if that wakes
/// it. Returns whether there was a bundle.
fn commit(bundler: &Bundler<ModelPort>) -> bool {
    if bundler.with_port(|port| core::mem::take(&mut port.is_sealer_woken)) {
        bundler.step_as_sealer(|_| ());
    }
    let (has_committed, wakes_sealer) = bundler.with_port(|port| {
        let has_committed = core::mem::replace(&mut port.committed, port.sent.len()) < port.sent.len();
        (has_committed, has_committed && core::mem::take(&mut port.wakes_sealer))
    });
    if wakes_sealer {
        bundler.step_as_sealer(|_| ());
    }
    has_committed
}

/// Checks that commits alone bring exactly these transactions to the node, with consecutive stamps.
fn assert_sent(bundler: &Bundler<ModelPort>, submitted: impl IntoIterator<Item = Option<(Stamp, Vec<u8>)>>) {
    let mut submitted: Vec<_> = submitted.into_iter().flatten().collect();
    submitted.sort();
    while commit(bundler) {}
    assert_eq!(bundler.with_port(|port| port.sent.concat()), submitted);
    assert!(submitted.iter().zip(CLAIM.0 + 1..).all(|((stamp, _), timestamp)| stamp.timestamp.0 == timestamp));
}

#[test]
fn no_transaction_waits_for_a_commit_that_has_passed() {
    model(|| {
        let bundler = bundler();
        let first = submit(&bundler, b"first");
        let threads = [spawn_submit(&bundler, b"a"), spawn_submit(&bundler, b"b")];
        commit(&bundler);
        let others = threads.map(|thread| Some(thread.join().unwrap().unwrap()));
        assert_sent(&bundler, others.into_iter().chain([first]));
    });
}

fn counts(bundler: &Bundler<ModelPort>) -> Vec<usize> {
    bundler.with_port(|port| port.sent.iter().map(Vec::len).collect())
}

/// Commits a burst of four transactions, so that the next burst is expected.
fn commit_burst(bundler: &Bundler<ModelPort>) -> [Option<(Stamp, Vec<u8>)>; 4] {
    let first = [b"1", b"2", b"3"].map(|bytes| submit_in(bundler, bytes, Burst::Continues));
    assert!(counts(bundler).is_empty());
    let last = submit(bundler, b"4");
    commit(bundler);
    bundler.take_step(StepCause::Other);
    let [one, two, three] = first;
    [one, two, three, last]
}

#[test]
fn burst_leaves_as_one_bundle_and_so_does_the_next_without_a_word() {
    model(|| {
        let bundler = bundler();
        commit_burst(&bundler);
        for bytes in [b"5", b"6", b"7", b"8"] {
            submit(&bundler, bytes);
        }
        assert_eq!(counts(&bundler), [4, 4]);
    });
}

#[test]
fn burst_that_is_shorter_than_expected_waits_for_no_timer() {
    model(|| {
        let bundler = bundler();
        let early = commit_burst(&bundler);
        let threads = [spawn_submit(&bundler, b"a"), spawn_submit(&bundler, b"b")];
        commit(&bundler);
        assert_sent(&bundler, early.into_iter().chain(threads.map(|thread| thread.join().unwrap())));
    });
}

#[test]
fn leadership_sends_a_forgotten_burst() {
    model(|| {
        let bundler = bundler();
        let burst = [b"1", b"2"].map(|bytes| submit_in(&bundler, bytes, Burst::Continues));
        assert!(bundler.resubmit(EPOCH));
        assert_sent(&bundler, burst);
    });
}

#[test]
fn end_of_a_burst_sends_the_transactions_of_other_threads_too() {
    model(|| {
        let bundler = bundler();
        let other = spawn_submit(&bundler, b"a");
        let own = [b"1", b"2"].map(|bytes| submit_in(&bundler, bytes, Burst::Continues));
        bundler.end_burst();
        assert_sent(&bundler, own.into_iter().chain([other.join().unwrap()]));
    });
}

#[test]
fn full_bundles_and_long_transactions_overtake_no_stamp() {
    model(|| {
        let bundler = bundler();
        let early = [b"1", b"2", b"3", b"4"].map(|bytes| submit(&bundler, bytes));
        let threads = [spawn_submit(&bundler, b"a"), spawn_submit(&bundler, b"travels alone")];
        let own = submit(&bundler, b"b");
        let others = threads.map(|thread| Some(thread.join().unwrap().unwrap()));
        assert_sent(&bundler, early.into_iter().chain(others).chain([own]));
    });
}

#[test]
fn closed_tenure_sends_exactly_the_accepted_transactions() {
    model(|| {
        let bundler = bundler();
        let threads = [spawn_submit(&bundler, b"a"), spawn_submit(&bundler, b"b")];
        bundler.close();
        let last = bundler.sealed();
        let submitted = threads.map(|thread| thread.join().unwrap());
        assert_eq!(last.0, CLAIM.0 + submitted.iter().flatten().count() as u64);
        assert_sent(&bundler, submitted);
    });
}

#[test]
fn late_thread_of_an_ended_tenure_disturbs_no_later_tenure() {
    model(|| {
        let bundler = bundler();
        let late = spawn_submit(&bundler, b"late");
        bundler.open(EPOCH.next());
        let stamp =
            bundler.submit(SubmittingThread::AnyThread, ShardId(0), EPOCH.next(), &[b"next"], Burst::MayEnd).unwrap();
        late.join().unwrap();
        while commit(&bundler) {}
        bundler.take_step(StepCause::Other);
        assert_eq!(stamp, Stamp::new(EPOCH.next(), Timestamp(CLAIM.0 + 1)));
        assert_eq!(bundler.with_port(|port| port.sent.pop()), Some(vec![(stamp, b"next".to_vec())]));
        let is_free = bundler.quotas.of(ShardId(0)).has_room(usize::MAX / 2, bundler.options.shared_limit);
        assert!(is_free, "the stream counts no transaction any more");
    });
}

#[test]
#[cfg(not(loom))]
fn transaction_that_is_never_written_counts_as_a_hung_submit() {
    use crate::engine::stuck::gets_stuck;
    use crate::engine::submits::SubmitPath;

    // The fourth later transaction seals the bundle.
    for later in [0, 1, 4] {
        let path = SubmitPath::Bundles(Arc::into_inner(bundler()).unwrap());
        let bundler = path.bundled().unwrap();
        assert!(!gets_stuck(&path));
        let hanging = bundler.stamp(ShardId(0), EPOCH, 8).unwrap();
        for _ in 0..later {
            path.submit(SubmittingThread::AnyThread, ShardId(0), EPOCH, &[b"8 bytes."], Burst::MayEnd).unwrap();
        }
        assert!(gets_stuck(&path), "{later}");
        bundler.write(hanging, &[b"8 bytes."], Burst::MayEnd);
        assert!(!gets_stuck(&path), "only the node is slow");
    }
}
