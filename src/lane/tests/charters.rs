//! The requests that a shard of each purpose accepts, and the changes of its charter.

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use super::*;
use crate::lane::shard::charter::table::ShardUse;
use crate::types::{Access, KeepRule, Purpose, Stamp};
use crate::watermark::table::WatermarkTable;
use crate::wire::client::{CharterChange, StreamRequest};

const SHARD: ShardId = ShardId(1);

const USES: [ShardUse; 8] = [
    ShardUse::Record,
    ShardUse::Stamp,
    ShardUse::Register,
    ShardUse::Writer,
    ShardUse::Claim,
    ShardUse::State,
    ShardUse::Release,
    ShardUse::Gateway,
];

impl Bench {
    /// A lane in which a first use has given [`SHARD`] this purpose.
    fn with_purpose(purpose: Purpose, has_engine: bool) -> Bench {
        let shards = if purpose == Purpose::Catalog { 2 } else { 3 };
        let mut bench = Bench::with_shards(1, shards, 16);
        bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(REMOTE));
        if has_engine {
            let table = Arc::new(WatermarkTable::new(shards));
            table.has_takeover.store(purpose == Purpose::Takeover, Ordering::Relaxed);
            bench.lane.serve_engine(table);
        }
        bench.run_turns(100, &[]);
        bench.lane.context.clients.restrict(BOB, Access::Gateway);
        let command = StreamRequest::Register(ShardId(0));
        bench.try_request(ALICE, Request::Stream { request: 1, shard: ShardId(0), command });
        let first = match purpose {
            Purpose::Open => ShardUse::Record,
            Purpose::Writer => ShardUse::Writer,
            Purpose::Machine => ShardUse::State,
            Purpose::Stream | Purpose::Takeover => ShardUse::Register,
            Purpose::Partition | Purpose::Catalog => ShardUse::Gateway,
        };
        assert_eq!((bench.try_use(first), bench.purpose()), ('+', purpose));
        bench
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
            ShardUse::Record => (ALICE, Request::Submit(plain)),
            ShardUse::Stamp => (REMOTE, Request::Idle { request, shard, stamp: Stamp::new(Epoch(0), Timestamp(9)) }),
            ShardUse::Register => {
                (ALICE, Request::Stream { request, shard: ShardId(0), command: StreamRequest::Register(shard) })
            }
            ShardUse::Writer => (ALICE, Request::OpenWriter { request, shard, generation }),
            ShardUse::Claim => (ALICE, Request::Charter { request, shard, change: CharterChange::Claim }),
            ShardUse::State => (ALICE, Request::Submit(SubmitRequest { session: record::STATE_SESSION, ..plain })),
            ShardUse::Release => (ALICE, Request::Release { request, shard, through: Index(1) }),
            ShardUse::Gateway => {
                self.lane.reserve_shards(SHARD.0..self.lane.shards.len() as u32);
                (BOB, Request::Submit(plain))
            }
        };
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
fn each_purpose_accepts_its_requests_and_no_others() {
    // The purpose, whether the node has an engine, and the result of each of `USES`.
    let table = [
        (Purpose::Open, false, "+II+++++"),
        (Purpose::Open, true, "+U+I++I+"),
        (Purpose::Writer, false, "FII+FF+F"),
        (Purpose::Machine, false, "+III+++F"),
        (Purpose::Machine, true, "+FFI+++F"),
        (Purpose::Stream, true, "+++I+IIF"),
        (Purpose::Takeover, true, "+F+IFIIF"),
        (Purpose::Partition, false, "FIIFFFF+"),
        (Purpose::Partition, true, "FFFFFFF+"),
        (Purpose::Catalog, false, "FIIFFFF+"),
        (Purpose::Catalog, true, "FFFFFFF+"),
    ];
    let found = table.map(|(purpose, has_engine, _)| {
        alloc::string::String::from_iter(USES.map(|usage| Bench::with_purpose(purpose, has_engine).try_use(usage)))
    });
    assert_eq!(found, table.map(|(.., expected)| expected));
    assert!(Purpose::ALL.iter().all(|purpose| table.iter().any(|row| row.0 == *purpose)));
}

#[test]
fn former_topic_beside_an_engine_is_kept_until_it_is_given_up() {
    let mut bench = Bench::with_purpose(Purpose::Partition, true);
    assert_eq!([CharterChange::GiveUp, CharterChange::DropOldest].map(|change| bench.try_change(change)), ['I'; 2]);
    bench.lane.reserve_shards(0..0);
    assert_eq!((bench.try_use(ShardUse::Record), bench.lane.log().shard(SHARD).rule()), ('F', KeepRule::Released));
    assert_eq!((bench.try_change(CharterChange::GiveUp), bench.purpose()), ('+', Purpose::Open));
    assert!(!bench.lane.log().shard(SHARD).has_records());
    assert_eq!(bench.try_use(ShardUse::Register), '+');
}

#[test]
fn given_up_machine_leaves_its_shard_to_a_writer() {
    let mut bench = Bench::with_purpose(Purpose::Machine, false);
    assert_eq!((bench.try_change(CharterChange::GiveUp), bench.purpose()), ('+', Purpose::Open));
    assert_eq!((bench.try_use(ShardUse::Writer), bench.purpose()), ('+', Purpose::Writer));
    assert_eq!(bench.try_change(CharterChange::GiveUp), 'I');
}

#[test]
fn write_into_a_former_topic_gives_up_none_of_its_records() {
    let mut bench = Bench::with_purpose(Purpose::Partition, false);
    bench.lane.reserve_shards(0..0);
    assert_eq!((bench.try_use(ShardUse::Record), bench.purpose()), ('+', Purpose::Open));
    assert_eq!(bench.try_change(CharterChange::GiveUp), '+');
    assert_eq!(
        [bench.lane.log().shard(SHARD).charter().given_up, bench.lane.log().shard(SHARD).released()],
        [Index::ZERO; 2]
    );
}

#[test]
fn no_command_ends_the_checkpoints_of_a_takeover() {
    assert_eq!(Bench::with_purpose(Purpose::Takeover, true).try_change(CharterChange::DropOldest), 'I');
}

#[test]
fn plain_record_that_a_takeover_would_drop_is_refused() {
    let plain = Request::Submit(SubmitRequest { shard: SHARD, timestamp: Timestamp(0), ..submit(1, b"plain") });
    // The purpose, whether a takeover has attached, a change of the charter, the client, and the result.
    let cases = [
        (Purpose::Takeover, true, None, REMOTE, 'F'),
        (Purpose::Takeover, true, Some(CharterChange::Keep), REMOTE, 'F'),
        (Purpose::Takeover, true, None, ALICE, '+'),
        (Purpose::Open, true, None, REMOTE, 'F'),
        (Purpose::Open, true, Some(CharterChange::DropOldest), REMOTE, '+'),
        (Purpose::Open, false, None, REMOTE, '+'),
        (Purpose::Machine, true, None, REMOTE, '+'),
        (Purpose::Stream, false, Some(CharterChange::Keep), REMOTE, '+'),
    ];
    for case @ (purpose, has_takeover, change, client, expected) in cases {
        let mut bench = Bench::with_purpose(purpose, true);
        bench.lane.context.streams.as_ref().unwrap().table.has_takeover.store(has_takeover, Ordering::Relaxed);
        if let Some(change) = change {
            assert_eq!(bench.try_change(change), '+', "{case:?}");
        }
        assert_eq!(bench.try_request(client, plain), expected, "{case:?}");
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
