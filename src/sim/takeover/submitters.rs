//! The threads of an engine that submit, and the sealer of bundles.
//!
//! An owner may be preempted between its reservation and its publication. With bundles, any thread may be preempted
//! between its stamp and the copy of its transaction. The sealer runs only when the port has woken it.

use super::connection::SimPort;
use crate::engine::SubmitRefusal;
use crate::engine::bundles::{BundleMemory, BundleOptions, Bundler, PaceOptions, StampedTransaction, StreamLimit};
use crate::engine::port::{Burst, RecordLimits, SubmittingThread};
use crate::engine::submits::SubmitPath;
use crate::sim::environment::Environment;
use crate::types::{Epoch, ShardId, Stamp};

/// A transaction that has got its stamp.
pub(super) type Submitted = (ShardId, Stamp, Vec<u8>);

/// The thread that owns a stream.
#[derive(Debug, Default)]
struct SimOwner {
    room: Option<BundleMemory>,
    /// The transaction in the room, until it is published.
    reserved: Option<(Epoch, Vec<u8>)>,
}

/// The threads that submit.
#[derive(Debug, Default)]
pub(super) struct SimSubmitters {
    preempted: Vec<(StampedTransaction, Vec<u8>)>,
    /// For each stream, its owner if it has one.
    owners: Vec<Option<SimOwner>>,
}

/// Creates a bundler whose bundles hold a few transactions, so that they fill up and the longer ones travel alone.
pub(super) fn draw_bundler(env: &mut Environment, streams: u32) -> Bundler<SimPort> {
    let random = &mut env.random;
    let few = random.between(1, 3) as usize;
    let mut limit =
        || StreamLimit { bytes: random.skewed(50, 5_000) as usize, transactions: random.skewed(1, 100) as usize };
    let shared_limit = limit();
    let owned_limit = limit();
    let options = BundleOptions {
        records: RecordLimits { streams, log_room_bytes: usize::MAX },
        bundle_bytes: random.between(100, 2_000) as usize,
        pace: PaceOptions { few, many: few + random.below(6) as usize },
        shared_limit,
        owned_limit,
    };
    Bundler::new(SimPort::default(), options)
}

impl SimSubmitters {
    pub(super) fn new(streams: u32) -> SimSubmitters {
        SimSubmitters { preempted: Vec::new(), owners: (0..streams).map(|_| None).collect() }
    }

    /// Takes a stream for a thread, or gives it back with its reservation.
    pub(super) fn toggle(&mut self, path: &SubmitPath<SimPort>, stream: ShardId) {
        let owner = &mut self.owners[stream.0 as usize];
        if owner.take().is_some() {
            path.disown(stream);
        } else {
            path.own(stream).expect("the stream has no other owner");
            *owner = Some(SimOwner::default());
        }
    }

    /// Begins a submit. Returns the transaction if it has got its stamp.
    pub(super) fn submit(
        &mut self,
        env: &mut Environment,
        path: &SubmitPath<SimPort>,
        (stream, epoch): (ShardId, Epoch),
        bytes: Vec<u8>,
    ) -> Option<Submitted> {
        let is_prompt = env.random.chance(prompt_ppm(env));
        let stamp = match &mut self.owners[stream.0 as usize] {
            Some(owner) if owner.reserved.is_some() => return None,
            Some(owner) => {
                // The transaction may turn out shorter than its reservation.
                let reserved_bytes = bytes.len() * env.random.between(1, 2) as usize;
                path.reserve(stream, epoch, reserved_bytes, &mut owner.room).ok()?;
                owner.room.as_mut()?.bytes_mut()[..bytes.len()].copy_from_slice(&bytes);
                owner.reserved = Some((epoch, bytes));
                return if is_prompt { owner.publish(path, stream) } else { None };
            }
            None => {
                if let Some(bundler) = path.bundled().filter(|it| !is_prompt && !it.travels_alone(bytes.len())) {
                    bundler.admit(SubmittingThread::AnyThread, stream, epoch, bytes.len()).ok()?;
                    let transaction = bundler.stamp(stream, epoch, bytes.len()).ok()?;
                    let stamp = transaction.stamp();
                    self.preempted.push((transaction, bytes.clone()));
                    stamp
                } else {
                    let (head, tail) = bytes.split_at(bytes.len() / 2);
                    // No thread ends its burst, so the next submit or the leadership must.
                    let burst = if bytes.len().is_multiple_of(4) { Burst::Continues } else { Burst::MayEnd };
                    path.submit(SubmittingThread::AnyThread, stream, epoch, &[head, tail], burst).ok()?
                }
            }
        };
        Some((stream, stamp, bytes))
    }

    /// Lets the threads go on, each perhaps. Returns the transactions that have got their stamps.
    pub(super) fn run(&mut self, env: &mut Environment, path: &SubmitPath<SimPort>) -> Vec<Submitted> {
        let ppm = prompt_ppm(env);
        for (transaction, bytes) in self.preempted.extract_if(.., |_| env.random.chance(ppm)) {
            path.bundled().expect("only a bundle has places").write(transaction, &[&bytes], Burst::MayEnd);
        }
        let mut published = Vec::new();
        for (stream, owner) in (0..).map(ShardId).zip(&mut self.owners) {
            if let Some(owner) = owner.as_mut().filter(|owner| owner.reserved.is_some() && env.random.chance(ppm)) {
                published.extend(owner.publish(path, stream));
            }
        }
        if let Some(bundler) = path.bundled()
            && env.random.chance(ppm)
            && bundler.with_port(SimPort::take_wake)
        {
            bundler.step_as_sealer(|_| ());
        }
        published
    }
}

impl SimOwner {
    fn publish(&mut self, path: &SubmitPath<SimPort>, stream: ShardId) -> Option<Submitted> {
        let (epoch, bytes) = self.reserved.take()?;
        let published = path.publish(stream, epoch, bytes.len(), &mut self.room);
        assert!(matches!(published, Ok(_) | Err(SubmitRefusal::NotLeading)), "a reserved record gets {published:?}");
        Some((stream, published.ok()?, bytes))
    }
}

/// The probability that a thread takes its next step without delay.
fn prompt_ppm(env: &Environment) -> u32 {
    if env.calm { super::ALWAYS_PPM } else { 700_000 }
}
