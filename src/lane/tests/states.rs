//! A leader accepts the parts of one state at a time.

use super::*;
use crate::wire::client::BusyReason;

#[test]
fn part_is_accepted_only_from_a_copy_that_has_read_all_parts() {
    let mut bench = Bench::with_shards(1, 1, 16);
    bench.run_turns(100, &[]);
    let mut offer = |unread: u64| {
        let part =
            SubmitRequest { session: record::STATE_SESSION, timestamp: Timestamp(unread), ..submit(1, &[0; 32]) };
        bench.send(ALICE, &[Request::Submit(part)]);
        bench.run_and_receive(ALICE)[0].1
    };
    let Outcome::Committed { id, .. } = offer(2) else { panic!("the first part is rejected") };
    assert_eq!(offer(id.index.0), Outcome::Busy(BusyReason::Earlier));
    assert!(matches!(offer(id.index.0 + 1), Outcome::Committed { .. }));
    assert!(matches!(offer(0), Outcome::Committed { .. }), "timestamp 0 sets no condition");
    assert_eq!(bench.lane.peek(ShardId(0), id.index).unwrap().timestamp, 0);
}
