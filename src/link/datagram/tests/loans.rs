//! Long frames that are sent from the pool.

use super::net::*;
use crate::io::PeerTransport;
use crate::io::pool::{BufferPool, Chunk};
use crate::limits::CHUNK_BYTES;
use crate::types::Time;

const LONG_BYTES: usize = 100_000;

/// Returns connected nodes, of which node 0 sends from the returned pool.
fn lending(nodes: usize, chunks: usize) -> (World<false>, BufferPool) {
    let mut world = World::new(nodes, 21, CALM);
    let pool = BufferPool::new(chunks);
    world.link(0).send_from(&pool);
    world.meet();
    (world, pool)
}

/// Sends a frame as a lane does: its head from elsewhere, and its records from `chunk`. One part is too short to hold.
fn send_from(world: &mut World<false>, chunk: &mut Chunk, to: usize, frame: &[u8]) {
    let (head, body) = frame.split_at(96);
    chunk.spare_mut(0..body.len()).copy_from_slice(body);
    let body = chunk.freeze(body.len());
    let parts = [head, &body[..5000], &body[5000..5100], &body[5100..7000], &body[7000..]];
    world.link(0).send(id(to), &parts).unwrap();
    world.link(0).flush();
}

/// Uses a free chunk for other bytes.
fn overwrite(pool: &BufferPool) {
    pool.acquire().expect("the link has released the chunk").spare_mut(0..CHUNK_BYTES).fill(0xee);
}

/// Lets many response timeouts pass. Then node 0 hears from node 1.
fn settle(world: &mut World<false>) {
    world.advance(100 * MS);
    assert!(world.send(1, 0, &frame(0, 96)));
    world.advance(MS);
}

fn is_fifth_fragment(sent: &SentDatagram) -> bool {
    sent.bytes[4] == 5 && sent.bytes[6..8] == [4, 0]
}

#[test]
fn lost_fragments_are_sent_again_without_a_copy() {
    let (mut world, pool) = lending(2, 1);
    world.net.borrow_mut().adversary.loss = 100_000;
    let mut chunk = pool.acquire().unwrap();
    let sent: Vec<_> = (0..10).map(|at| frame(at, LONG_BYTES + 8 * at as usize)).collect();
    for frame in &sent {
        send_from(&mut world, &mut chunk, 1, frame);
    }
    assert!(world.until(500 * MS, |world| world.frames(1).len() == sent.len()));
    assert!(sent.iter().all(|frame| world.frames(1).contains(&frame)), "the received frames differ");
    let counters = world.counters(0);
    assert!(counters.retransmitted > 20, "{counters:?}");
    assert_eq!((counters.held_bytes, counters.spilled_bytes), (counters.bytes_out - 10 * (96 + 100), 0));
}

#[test]
fn silent_peer_keeps_no_chunk_from_the_other_peer() {
    let (mut world, pool) = lending(3, 1);
    let sent: Vec<_> = (0..12).map(|at| frame(at, LONG_BYTES)).collect();
    for frame in &sent {
        let mut chunk = pool.acquire().expect("the link has released the chunk");
        send_from(&mut world, &mut chunk, 1, frame);
        send_from(&mut world, &mut chunk, 2, frame);
        world.advance_where(MS, |node| node != 2);
        assert!(world.frames(1).last() == Some(&frame));
        drop(chunk);
        assert_eq!(world.link(0).next_wake(), Time(0), "the lane may not block while its log waits for the chunk");
        world.poll(0);
    }
    overwrite(&pool);
    assert!(world.until(100 * MS, |world| world.frames(2).len() == sent.len()));
    assert!(world.frames(2).into_iter().eq(&sent), "the frames that have waited differ");
}

#[test]
fn requested_frame_outlives_its_chunk() {
    let (mut world, pool) = lending(2, 1);
    world.net.borrow_mut().filter = is_fifth_fragment;
    let sent = frame(1, LONG_BYTES);
    let mut chunk = pool.acquire().unwrap();
    send_from(&mut world, &mut chunk, 1, &sent);
    assert!(world.until(100 * MS, |world| world.counters(0).retransmitted > 0));
    // Later nacks are lost, so the frame looks finished but for the first one.
    world.net.borrow_mut().filter = |sent| sent.bytes[4] == 6 || is_fifth_fragment(sent);
    settle(&mut world);
    drop(chunk);
    world.poll(0);
    overwrite(&pool);
    world.net.borrow_mut().filter = |_| false;
    assert!(world.until(500 * MS, |world| !world.frames(1).is_empty()));
    assert!(world.frames(1) == [&sent], "the received frame differs");
}

#[test]
fn settled_frame_is_neither_copied_nor_sent_after_its_chunk_is_reused() {
    let (mut world, pool) = lending(2, 1);
    world.net.borrow_mut().filter = |sent| sent.bytes[4] == 6 || is_fifth_fragment(sent);
    let mut chunk = pool.acquire().unwrap();
    send_from(&mut world, &mut chunk, 1, &frame(1, LONG_BYTES));
    settle(&mut world);
    drop(chunk);
    world.poll(0);
    overwrite(&pool);
    world.net.borrow_mut().filter = |_| false;
    world.advance(300 * MS);
    let counters = world.counters(0);
    assert!(counters.nacks_missed > 0, "{counters:?}");
    assert_eq!((counters.spilled_bytes, counters.retransmitted, world.frames(1).len()), (0, 0, 0));
}

#[test]
fn ended_session_holds_no_chunk() {
    let (mut world, pool) = lending(2, 1);
    world.kill(1);
    let mut chunk = pool.acquire().unwrap();
    send_from(&mut world, &mut chunk, 1, &frame(1, LONG_BYTES));
    assert!(world.until(100 * MS, |world| !world.is_up(0, 1)));
    drop(chunk);
    assert_eq!((world.counters(0).held_bytes > 0, pool.available()), (true, 1));
}
