//! The id of a cluster whose first entry is damaged before any node has read it.

use super::peers::TWO;
use super::*;
use crate::lane::shard::noop::draw;
use crate::wire::founding::FoundingNote;

#[test]
fn only_voter_with_a_damaged_first_entry_draws_no_id_before_a_former_member_has_answered() {
    let mut bench = Bench::new().elected();
    bench.lane.context.options.peers.push(TWO);
    bench.lane.evict_durable();
    let number = draw(bench.lane.context.options.seed, Term(1)).to_le_bytes();
    bench.disk().image.erase_sector_with(&number);
    bench.lane.context.observer.1 = FixedHost::default();
    bench.lane.peers.founding = Default::default();

    let wait = |bench: &mut Bench| {
        for _ in 0..100 {
            bench.advance_clock(Duration::from_millis(10));
            bench.turn().unwrap();
        }
        bench.lane.context.observer.1.founding.origin()
    };
    let origin = wait(&mut bench);
    assert_eq!(origin.founding, None);
    let Lane { peers, context, .. } = &mut bench.lane;
    peers.founding.on_note(context, TWO, FoundingNote { origin, unnamed_in: Some(Term(0)) });
    assert!(wait(&mut bench).founding.is_some());
}
