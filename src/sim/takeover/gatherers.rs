//! The threads of an engine with bundles: the submitting threads, and the sealer.
//!
//! A thread may be preempted between its stamp and the copy of its transaction, and an owner between its reservation
//! and its publication. The sealer runs only when the port has woken it.

use super::connection::SimPort;
use super::process::prompt_ppm;
use crate::engine::bundles::{
    BundleMemory, BundleOptions, Bundler, PaceOptions, StampedTransaction, StreamLimit, SubmittingThread,
};
use crate::engine::port::RecordLimits;
use crate::sim::environment::Environment;
use crate::types::{Epoch, ShardId, Stamp};

/// A transaction that has got its stamp.
pub(super) type Submitted = (ShardId, Stamp, Vec<u8>);

/// The thread that owns a stream.
#[derive(Debug, Default)]
struct BundleOwner {
    room: Option<BundleMemory>,
    /// The transaction in the room, until it is published.
    reserved: Option<(Epoch, Vec<u8>)>,
}

/// The threads that submit to a bundler.
#[derive(Debug, Default)]
pub(super) struct SimGatherers {
    preempted: Vec<(StampedTransaction, Vec<u8>)>,
    /// For each stream, its owner if it has one.
    owners: Vec<Option<BundleOwner>>,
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

impl SimGatherers {
    pub(super) fn new(streams: u32) -> SimGatherers {
        SimGatherers { preempted: Vec::new(), owners: (0..streams).map(|_| None).collect() }
    }

    /// Takes a stream for a thread, or gives it back with its reservation.
    pub(super) fn toggle(&mut self, bundler: &Bundler<SimPort>, stream: ShardId) {
        let owner = &mut self.owners[stream.0 as usize];
        if owner.take().is_some() {
            bundler.disown(stream);
        } else {
            bundler.own(stream).expect("the stream has no other owner");
            *owner = Some(BundleOwner::default());
        }
    }

    /// Begins a submit. Returns the transaction if it has got its stamp.
    pub(super) fn submit(
        &mut self,
        env: &mut Environment,
        bundler: &Bundler<SimPort>,
        (stream, epoch): (ShardId, Epoch),
        bytes: Vec<u8>,
    ) -> Option<Submitted> {
        let is_prompt = env.random.chance(prompt_ppm(env));
        let stamp = match &mut self.owners[stream.0 as usize] {
            Some(owner) if owner.reserved.is_some() => return None,
            Some(owner) => {
                // The transaction may turn out shorter than its reservation.
                let reserved_bytes = bytes.len() * env.random.between(1, 2) as usize;
                bundler.reserve(stream, epoch, reserved_bytes, &mut owner.room).ok()?;
                owner.room.as_mut()?.bytes_mut()[..bytes.len()].copy_from_slice(&bytes);
                owner.reserved = Some((epoch, bytes));
                return if is_prompt { owner.publish(bundler, stream) } else { None };
            }
            None if is_prompt || bundler.travels_alone(bytes.len()) => {
                let (head, tail) = bytes.split_at(bytes.len() / 2);
                bundler.submit(SubmittingThread::AnyThread, stream, epoch, &[head, tail]).ok()?
            }
            None => {
                bundler.admit(SubmittingThread::AnyThread, stream, epoch, bytes.len()).ok()?;
                let transaction = bundler.stamp(stream, epoch, bytes.len()).ok()?;
                let stamp = transaction.stamp();
                self.preempted.push((transaction, bytes.clone()));
                stamp
            }
        };
        Some((stream, stamp, bytes))
    }

    /// Lets the threads go on, each perhaps. Returns the transactions that have got their stamps.
    pub(super) fn run(&mut self, env: &mut Environment, bundler: &Bundler<SimPort>) -> Vec<Submitted> {
        let ppm = prompt_ppm(env);
        for (transaction, bytes) in self.preempted.extract_if(.., |_| env.random.chance(ppm)) {
            bundler.write(transaction, &[&bytes]);
        }
        let mut published = Vec::new();
        for (stream, owner) in (0..).map(ShardId).zip(&mut self.owners) {
            if let Some(owner) = owner.as_mut().filter(|owner| owner.reserved.is_some() && env.random.chance(ppm)) {
                published.extend(owner.publish(bundler, stream));
            }
        }
        if env.random.chance(ppm) && bundler.with_port(SimPort::take_wake) {
            bundler.step_as_sealer(|_| ());
        }
        published
    }
}

impl BundleOwner {
    fn publish(&mut self, bundler: &Bundler<SimPort>, stream: ShardId) -> Option<Submitted> {
        let (epoch, bytes) = self.reserved.take()?;
        let stamp = bundler.publish(stream, epoch, bytes.len(), &mut self.room).ok()?;
        Some((stream, stamp, bytes))
    }
}
