//! A follower knows that it is behind.

use super::trio::{TIMEOUT, Trio};
use super::*;

fn reports_itself_behind(trio: &Trio, node: usize) -> bool {
    trio.lanes[node].health_reports().any(|(_, report)| report.behind.contains(NodeId(node as u32 + 1)))
}

#[test]
fn follower_is_behind_from_the_first_append_until_it_has_the_entries() {
    let mut trio = Trio::new(1);
    trio.isolate(2);
    trio.submit(0, b"record");
    trio.run_for(10 * TIMEOUT + Duration::from_secs(2));
    trio.drops_entries_of = Some(ShardId(0));
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| trio.statuses(2).all(|status| status.leader.is_some()));
    for _ in 0..30 {
        assert!(reports_itself_behind(&trio, 2) && !reports_itself_behind(&trio, 1));
        trio.run_for(Duration::from_millis(100));
    }
    trio.drops_entries_of = None;
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0 && !reports_itself_behind(trio, 2));
}
