//! Reports to an engine's thread after its node restarts: when the node accepts records, and how the epoch ended.

use plimsoll::client::ring::{EngineStream, StreamEvent, StreamRole};
use plimsoll::raft::Role;
use plimsoll::types::Stamp;

use crate::streams::{Engine, at, is_committed};
use crate::*;

const STREAMS: usize = 2;

/// A thread's stream through the socket, and everything that was reported to it.
struct StreamRecorder {
    stream: EngineStream,
    roles: Vec<StreamRole>,
    ends: Vec<Stamp>,
    outcomes: Vec<Outcome>,
    is_detached: bool,
}

impl StreamRecorder {
    fn new(cluster: &Cluster, shard: u32) -> StreamRecorder {
        let options = AttachOptions { shard: ShardId(shard), ..options(cluster, 8) };
        let stream = EngineStream::new(Attachment::connect(socket(cluster), options).unwrap());
        StreamRecorder { stream, roles: Vec::new(), ends: Vec::new(), outcomes: Vec::new(), is_detached: false }
    }

    fn poll(&mut self) {
        let StreamRecorder { stream, roles, ends, outcomes, is_detached } = self;
        stream.wait(Duration::from_millis(5));
        stream.poll(|event| match event {
            StreamEvent::Role(role) => roles.push(role),
            StreamEvent::EpochClosed(last) => ends.push(last),
            StreamEvent::Completed { outcome, .. } => outcomes.push(outcome),
            StreamEvent::Detached => *is_detached = true,
            StreamEvent::Watermark(_) => {}
            event => panic!("{event:?}"),
        });
    }

    fn submit(&mut self, stamp: Stamp) {
        let Stamp { epoch, timestamp } = stamp;
        self.stream.attachment().submit(b"an entry", timestamp, epoch, Acks::Quorum).unwrap();
        let before = self.outcomes.len();
        let until = Instant::now() + PATIENCE;
        while self.outcomes.len() == before {
            assert!(Instant::now() < until, "no outcome");
            self.poll();
        }
        assert!(is_committed(self.outcomes[before]), "{:?} after {:?}", self.outcomes, self.stream.role());
    }
}

fn poll_until(threads: &mut [StreamRecorder], what: &str, is_done: impl Fn(&StreamRecorder) -> bool) {
    let until = Instant::now() + PATIENCE;
    while !threads.iter().all(&is_done) {
        assert!(Instant::now() < until, "{what}");
        threads.iter_mut().for_each(StreamRecorder::poll);
    }
}

/// A restarted node leads its shards again while their streams are open. Each time it owes the epoch a cut in every
/// stream, and accepts no records before the next epoch. `replicas` tests the reports while it owes one.
#[test]
fn restarted_leader_accepts_records_only_in_the_next_epoch() {
    let mut engine = Engine::start("told-again");
    engine.register();
    assert!(is_committed(engine.streams[0].submit(0, 10)));
    assert!(is_committed(engine.streams[1].submit(0, 12)));
    let Engine { cluster, mut node, streams, watermarks } = engine;
    drop((streams, watermarks));
    let mut threads: Vec<_> = (0..STREAMS as u32).map(|shard| StreamRecorder::new(&cluster, shard)).collect();
    poll_until(&mut threads, "it accepts records", |thread| thread.stream.may_submit());
    let mut expected = Vec::new();
    for epoch in 1..=2 {
        node.stopper().stop();
        node.wait().unwrap();
        if epoch == 1 {
            poll_until(&mut threads, "the node is gone", |thread| thread.is_detached);
            assert!(threads.iter().all(|thread| !thread.stream.may_submit()));
        } else {
            // Detects the end by a failed submit, without polling. Regression: such a stream received no more reports.
            for thread in &mut threads {
                let rejected = thread.stream.attachment().reserve(8).map(drop);
                assert!(matches!(rejected, Err(RingError::Ended(_))), "{rejected:?}");
            }
        }
        node = cluster.embed(NODE).unwrap();
        for thread in &mut threads {
            (thread.is_detached, thread.roles) = (false, Vec::new());
            thread.stream.reattach().unwrap();
            assert_eq!(thread.stream.role(), None);
        }
        poll_until(&mut threads, "it accepts records again", |thread| thread.stream.may_submit());
        expected.push(at(epoch - 1, if epoch == 1 { 10 } else { 7 }));
        for thread in &mut threads {
            // The node reports other roles first, while it recovers its log.
            let mut accepting = thread.roles.iter().filter(|role| role.takes_records);
            assert!(accepting.clone().count() > 0);
            assert!(
                accepting.all(|role| role.epoch == Epoch(epoch) && role.role == Role::Leader && role.open),
                "{:?}",
                thread.roles
            );
            assert_eq!(thread.ends, expected);
            assert_eq!(thread.stream.epoch_closed(), expected.last().copied());
        }
        // The report is right: each first submit is accepted.
        for (thread, timestamp) in threads.iter_mut().zip([7, 9]) {
            thread.submit(at(epoch, timestamp));
        }
    }
    drop(threads);
    node.stopper().stop();
    node.wait().unwrap();
}
