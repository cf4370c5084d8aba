//! The first rewrite waits for all members.

use super::peers::{THREE, TWO};
use super::*;
use crate::lane::health::space::all_members_read_rewrites;
use crate::types::NodeSet;

#[test]
fn log_of_an_earlier_process_waits_for_every_member_and_a_new_log_only_for_older_ones() {
    let set = |nodes: &[NodeId]| nodes.iter().copied().collect::<NodeSet>();
    let mut bench = Bench::with_voters(3, 16);
    for is_new in [true, false] {
        if !is_new {
            bench.run_turns(100, &[TWO, THREE]);
            let disk = MemDisk::with(bench.disk().image.clone(), 512, SEGMENT_BYTES);
            bench.lane.context.log = Log::open(disk, BufferPool::new(4), log_options(1, 16)).unwrap().0;
        }
        let cases = [
            (set(&[TWO, THREE]), set(&[]), true),
            (set(&[TWO]), set(&[THREE]), false),
            (set(&[TWO]), set(&[]), is_new),
        ];
        for (readers, older, expected) in cases {
            let Lane { shards, context: cx, .. } = &mut bench.lane;
            cx.connected_peers.features = Default::default();
            for peer in readers.union(older).iter() {
                cx.connected_peers.features.set(peer, Feature::Rewrites, readers.contains(peer));
            }
            assert_eq!(all_members_read_rewrites(shards, cx), expected, "{readers} read them, {older} not");
        }
    }
}
