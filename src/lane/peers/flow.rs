//! Measures the links, and sends the entries that have waited for room in a [window](crate::lane::context::window).

use super::catch_up;
use crate::io::PeerTransport;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::window::{LinkWindow, WindowUser};
use crate::lane::shard::Shard;

/// Looks at each link that is due. The outbox must have passed all its frames to the links.
#[inline(never)]
pub(crate) fn run<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) {
    let due = cx.outbox.due_looks(cx.now);
    let mut with_room = due;
    // A shard sends to all its followers, so every link is measured before the first turn.
    for peer in due.iter() {
        let Some(window) = cx.outbox.window(peer) else { continue };
        if !window.begin_look(cx.now, link.queue_to(peer, window.has_waiting()), cx.options.heartbeat) {
            with_room = with_room.without(peer);
        }
    }
    for peer in due.iter() {
        while with_room.contains(peer)
            && let Some(user) = cx.outbox.window(peer).and_then(LinkWindow::next_turn)
        {
            match user {
                WindowUser::Rounds => catch_up::on_room(shards, cx, peer),
                WindowUser::Shard(position) => {
                    shards[position].replicate(cx);
                    cx.active.insert(position);
                }
            }
        }
        if let Some(window) = cx.outbox.window(peer) {
            window.end_look(cx.now, cx.options.heartbeat, cx.options.busy_poll);
        }
    }
}
