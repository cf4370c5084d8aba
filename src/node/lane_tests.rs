//! The incarnation that a lane sends to its peers, and the level of its greetings.
#![allow(clippy::unwrap_used)]

use std::sync::mpsc::channel;

use super::*;
use crate::io::{Full, PeerEvent};
use crate::types::Time;

/// Records the recipients and the numbers that they are sent.
#[derive(Default)]
struct SentNumbers(Vec<(u32, u32)>);

impl PeerTransport for SentNumbers {
    fn poll(&mut self, _now: Time, _sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        0
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        self.0.push((to.0, wire::incarnation::decode(&parts.concat()).unwrap().number));
        Ok(())
    }

    fn next_wake(&self) -> Time {
        Time::NEVER
    }
}

fn registry() -> LanePeerRegistry {
    LanePeerRegistry {
        records: SharedPeerRecords::default(),
        event_sender: channel().0,
        run: 7,
        number: Arc::default(),
        announced: Cell::default(),
        met: Cell::default(),
        rejected: Rc::default(),
        is_newly_rejected: Cell::default(),
        lifelines: Lifelines::default(),
    }
}

#[test]
fn greetings_use_the_new_level_only_after_the_rise() {
    let registry = registry();
    let founding = &registry.records.founding;
    founding.update(&registry.event_sender, |state| state.saved.concluded_level = ClusterLevel::Own);
    assert_eq!(registry.level(), ClusterLevel::Last);
    founding.update(&registry.event_sender, |state| state.saved.level.rise_to(ClusterLevel::Own));
    assert_eq!(registry.level(), ClusterLevel::Own);
}

#[test]
fn incarnation_is_sent_when_it_rises_or_a_peer_connects() {
    let registry = registry();
    let connect = |peer| registry.connected(NodeId(peer), StoreId(2), Extensions::CLIENT);
    let announce = |number| {
        let mut link = SentNumbers::default();
        registry.number.store(number, Ordering::Relaxed);
        registry.announce_incarnation(&mut link);
        link.0
    };
    connect(2);
    assert_eq!(announce(4), [(2, 4)]);
    assert_eq!(announce(4), [], "it has not risen");
    connect(3);
    assert_eq!(announce(4), [(2, 4), (3, 4)], "a peer has connected");
    assert_eq!(announce(5), [(2, 5), (3, 5)]);
}
