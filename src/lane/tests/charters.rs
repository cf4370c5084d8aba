//! The requests that a shard of each purpose accepts, and the changes of its charter.

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use super::*;
use crate::lane::shard::charter::table::ShardUse;
use crate::types::{Access, ClientKind, ClusterLevel, KeepRule, Purpose, Stamp};
use crate::watermark::table::WatermarkTable;
use crate::wire::client::{CharterChange, StreamRequest};

const SHARD: ShardId = ShardId(1);

const USES: [ShardUse; 14] = [
    ShardUse::Plain,
    ShardUse::Command,
    ShardUse::Unmarked,
    ShardUse::Engine,
    ShardUse::Stamp,
    ShardUse::Register,
    ShardUse::Writer,
    ShardUse::Claim,
    ShardUse::SoleClaim,
    ShardUse::State,
    ShardUse::Release,
    ShardUse::MachineRelease,
    ShardUse::AnyRelease,
    ShardUse::Gateway,
];

impl Bench {
    /// A lane at this level in which [`SHARD`] is unused.
    fn with_open_shard(shards: u32, has_engine: bool, level: ClusterLevel) -> Bench {
        let mut bench = Bench::with_shards(1, shards, 16);
        bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(REMOTE));
        if has_engine {
            bench.lane.serve_engine(Arc::new(WatermarkTable::new(shards)));
        }
        bench.set_level(level);
        bench.run_turns(100, &[]);
        bench.lane.context.clients.restrict(BOB, Access::Gateway);
        let command = StreamRequest::Register(ShardId(0));
        bench.try_request(ALICE, Request::Stream { request: 1, shard: ShardId(0), command });
        bench
    }

    /// A lane in which a first use has given [`SHARD`] this purpose.
    fn with_purpose(purpose: Purpose, has_engine: bool) -> Bench {
        let first = match purpose {
            Purpose::Open => None,
            Purpose::Plain => Some(ShardUse::Plain),
            Purpose::Writer => Some(ShardUse::Writer),
            Purpose::Machine => Some(ShardUse::SoleClaim),
            Purpose::Stream | Purpose::Takeover => Some(ShardUse::Register),
            Purpose::Partition | Purpose::Catalog => Some(ShardUse::Gateway),
        };
        let shards = if purpose == Purpose::Catalog { 2 } else { 3 };
        let mut bench = Bench::with_open_shard(shards, has_engine, ClusterLevel::Own);
        if purpose == Purpose::Takeover {
            bench.attach_takeover();
        }
        assert_eq!((first.map_or('+', |first| bench.try_use(first)), bench.purpose()), ('+', purpose));
        bench
    }

    fn set_level(&mut self, level: ClusterLevel) {
        self.lane.context.with_founding(|state| {
            state.saved.level.is_held = true;
            state.saved.level.rise_to(level);
        });
        self.lane.context.refresh_level();
    }

    fn attach_takeover(&mut self) {
        self.lane.context.streams.as_ref().unwrap().table.has_takeover.store(true, Ordering::Relaxed);
    }

    fn purpose(&mut self) -> Purpose {
        self.lane.shards[1].review_charter(&mut self.lane.context);
        self.lane.log().shard(SHARD).charter().purpose
    }

    fn try_use(&mut self, usage: ShardUse) -> char {
        let (request, shard) = (1, SHARD);
        let plain = SubmitRequest { shard, timestamp: Timestamp(0), ..submit(request, &[0; 32]) };
        let generation = Epoch(1 + u32::from(self.lane.log().has_writers()));
        let (client, sent) = match usage {
            ShardUse::Plain | ShardUse::Command => (ALICE, Request::Submit(plain)),
            ShardUse::Unmarked => (REMOTE, Request::Submit(plain)),
            ShardUse::Engine => (ALICE, Request::Submit(SubmitRequest { timestamp: Timestamp(9), ..plain })),
            ShardUse::Stamp => (REMOTE, Request::Idle { request, shard, stamp: Stamp::new(Epoch(0), Timestamp(9)) }),
            ShardUse::Register => {
                (ALICE, Request::Stream { request, shard: ShardId(0), command: StreamRequest::Register(shard) })
            }
            ShardUse::Writer => (ALICE, Request::OpenWriter { request, shard, generation }),
            ShardUse::Claim | ShardUse::SoleClaim => {
                (ALICE, Request::Charter { request, shard, change: CharterChange::Claim })
            }
            ShardUse::State => (ALICE, Request::Submit(SubmitRequest { session: record::STATE_SESSION, ..plain })),
            ShardUse::Release | ShardUse::MachineRelease | ShardUse::AnyRelease => {
                (ALICE, Request::Release { request, shard, through: Index(1) })
            }
            ShardUse::Gateway => {
                self.lane.reserve_shards(SHARD.0..self.lane.shards.len() as u32);
                (BOB, Request::Submit(plain))
            }
        };
        let kind = match usage {
            ShardUse::Command | ShardUse::SoleClaim | ShardUse::MachineRelease => ClientKind::Machine,
            ShardUse::Unmarked | ShardUse::Claim | ShardUse::State | ShardUse::AnyRelease => ClientKind::Unmarked,
            _ => ClientKind::Plain,
        };
        self.lane.context.clients.mark(client, kind);
        self.try_request(client, sent)
    }

    fn try_change(&mut self, change: CharterChange) -> char {
        self.try_request(ALICE, Request::Charter { request: 1, shard: SHARD, change })
    }

    /// Returns `+` for an accepted request, or the initial of the refusal. A refusal must write nothing.
    fn try_request(&mut self, client: ClientId, request: Request<'_>) -> char {
        let ends = |bench: &Bench| [ShardId(0), SHARD].map(|shard| bench.lane.log().last(shard));
        let before = (ends(self), self.purpose());
        self.send(client, &[request]);
        let initial = match self.run_and_receive(client)[..] {
            [(_, Outcome::Committed { .. } | Outcome::Accepted)] => return '+',
            [(_, Outcome::Forbidden)] => 'F',
            [(_, Outcome::Invalid)] => 'I',
            [(_, Outcome::Unregistered)] => 'U',
            ref other => panic!("{other:?} for {request:?}"),
        };
        assert_eq!((ends(self), self.purpose()), before, "{request:?}");
        initial
    }
}

#[test]
fn each_owner_accepts_its_requests_and_no_others() {
    // The purpose, whether the node has an engine, and the result of each of `USES`. Without an engine, a stamped
    // record is a plain record.
    let table = [
        (Purpose::Open, false, "++++II++++++++"),
        (Purpose::Open, true, "+++UU+I+++III+"),
        (Purpose::Plain, false, "+F++IIIFFF+F+F"),
        (Purpose::Plain, true, "+F+FFFIFFF+F+F"),
        (Purpose::Writer, false, "FFFFII+FFF+F+F"),
        (Purpose::Machine, false, "F++FIII+++F++F"),
        (Purpose::Machine, true, "F++FFFI+++F++F"),
        (Purpose::Stream, true, "FF++++I+FIIIIF"),
        (Purpose::Takeover, true, "FFF+F+IFFIIIIF"),
        (Purpose::Partition, false, "FFFFIIFFFFFFF+"),
        (Purpose::Partition, true, "FFFFFFFFFFFFF+"),
        (Purpose::Catalog, false, "FFFFIIFFFFFFF+"),
        (Purpose::Catalog, true, "FFFFFFFFFFFFF+"),
    ];
    let results =
        |bench: &dyn Fn() -> Bench| alloc::string::String::from_iter(USES.map(|usage| bench().try_use(usage)));
    let found = table.map(|(purpose, has_engine, _)| results(&|| Bench::with_purpose(purpose, has_engine)));
    assert_eq!(found, table.map(|(.., expected)| expected));
    assert!(Purpose::ALL.iter().all(|purpose| table.iter().any(|row| row.0 == *purpose)));
    assert_eq!(results(&|| mixed(false)), "++++III+++F++F");
    assert_eq!(results(&|| mixed(true)), "+++FFFI+++F++F");
}

/// A lane in which a machine that may have plain records beside it has taken [`SHARD`].
fn mixed(has_engine: bool) -> Bench {
    let mut bench = Bench::with_purpose(Purpose::Open, has_engine);
    assert_eq!((bench.try_use(ShardUse::Command), bench.purpose()), ('+', Purpose::Machine));
    bench
}

#[test]
fn records_of_unmarked_clients_keep_a_shard_open_for_their_program() {
    let mut bench = Bench::with_purpose(Purpose::Open, false);
    assert_eq!([ShardUse::Unmarked, ShardUse::Plain].map(|usage| bench.try_use(usage)), ['+'; 2]);
    assert_eq!(bench.purpose(), Purpose::Open);
    assert_eq!([ShardUse::Command, ShardUse::Plain].map(|usage| bench.try_use(usage)), ['+'; 2]);
    assert_eq!(bench.try_use(ShardUse::Release), 'F');
}

#[test]
fn no_client_releases_a_stored_state() {
    let mut bench = mixed(false);
    assert_eq!(bench.try_use(ShardUse::State), '+');
    let state = bench.lane.log().last(SHARD).index;
    for kind in [ClientKind::Unmarked, ClientKind::Machine] {
        bench.lane.context.clients.mark(ALICE, kind);
        let release = |through| Request::Release { request: 1, shard: SHARD, through };
        assert_eq!([state, state.previous()].map(|through| bench.try_request(ALICE, release(through))), ['F', '+']);
    }
}

#[test]
fn sole_owner_enters_the_charter_only_at_the_new_level() {
    for (first, other) in [(ShardUse::Plain, ShardUse::Command), (ShardUse::SoleClaim, ShardUse::Plain)] {
        let mut bench = Bench::with_open_shard(3, false, ClusterLevel::Last);
        assert_eq!([first, other].map(|usage| bench.try_use(usage)), ['+', 'F']);
        let early = bench.lane.log().shard(SHARD).charter();
        assert_eq!(early, early.without_sole_owner());
        bench.set_level(ClusterLevel::Own);
        assert_eq!(bench.purpose(), early.with_sole_owner().purpose);
        assert_eq!(bench.lane.log().shard(SHARD).charter().is_sole, first == ShardUse::SoleClaim);
    }
}

#[test]
fn former_topic_beside_an_engine_is_kept_until_it_is_given_up() {
    let mut bench = Bench::with_purpose(Purpose::Partition, true);
    assert_eq!([CharterChange::GiveUp, CharterChange::DropOldest].map(|change| bench.try_change(change)), ['I'; 2]);
    bench.lane.reserve_shards(0..0);
    assert_eq!((bench.try_use(ShardUse::Plain), bench.lane.log().shard(SHARD).rule()), ('F', KeepRule::Released));
    assert_eq!((bench.try_change(CharterChange::GiveUp), bench.purpose()), ('+', Purpose::Open));
    assert!(!bench.lane.log().shard(SHARD).has_records());
    assert_eq!(bench.try_use(ShardUse::Register), '+');
}

#[test]
fn given_up_shard_goes_to_the_next_program() {
    for (purpose, next) in [(Purpose::Machine, ShardUse::Writer), (Purpose::Plain, ShardUse::SoleClaim)] {
        let mut bench = Bench::with_purpose(purpose, false);
        assert_eq!((bench.try_change(CharterChange::GiveUp), bench.purpose()), ('+', Purpose::Open));
        assert!(!bench.lane.log().shard(SHARD).has_records());
        assert_eq!(bench.try_use(next), '+');
    }
    assert_eq!(Bench::with_purpose(Purpose::Writer, false).try_change(CharterChange::GiveUp), 'I');
}

#[test]
fn former_topic_refuses_other_programs() {
    let mut bench = Bench::with_purpose(Purpose::Partition, false);
    bench.lane.reserve_shards(0..0);
    assert_eq!([ShardUse::Plain, ShardUse::Unmarked, ShardUse::Release].map(|usage| bench.try_use(usage)), ['F'; 3]);
}

#[test]
fn no_command_ends_the_checkpoints_of_a_takeover() {
    assert_eq!(Bench::with_purpose(Purpose::Takeover, true).try_change(CharterChange::DropOldest), 'I');
}

#[test]
fn plain_record_beside_a_takeover_is_kept_or_refused() {
    for usage in [ShardUse::Plain, ShardUse::Unmarked] {
        let cases = [(ClusterLevel::Last, 'F', KeepRule::Checkpointed), (ClusterLevel::Own, '+', KeepRule::Released)];
        for (level, result, rule) in cases {
            let mut bench = Bench::with_open_shard(3, true, level);
            bench.attach_takeover();
            assert_eq!((bench.try_use(usage), bench.lane.log().shard(SHARD).rule()), (result, rule));
        }
    }
}

#[test]
fn cluster_for_an_engine_awaits_a_takeover_until_shard_0_is_a_raw_stream() {
    let awaits_takeover = |bench: &mut Bench| {
        bench.lane.shards[0].review_charter(&mut bench.lane.context);
        let reports = bench.lane.health_reports();
        Vec::from_iter(reports.map(|(_, report)| report.has(crate::wire::client::Symptom::AwaitsTakeover)))
    };
    let mut bench = Bench::with_shards(1, 2, 16);
    assert_eq!(awaits_takeover(&mut bench), [false, false]);
    bench.lane.serve_engine(Arc::new(WatermarkTable::new(2)));
    bench.run_turns(100, &[]);
    assert_eq!(awaits_takeover(&mut bench), [true, false]);
    let command = StreamRequest::Register(ShardId(0));
    assert_eq!(bench.try_request(ALICE, Request::Stream { request: 1, shard: ShardId(0), command }), '+');
    assert_eq!(awaits_takeover(&mut bench), [false, false]);
}
