//! [`SealedCarrier`]: datagrams that are sealed with keys from a TLS handshake over TCP.
//!
//! The node with the lower id requests the handshake: at its first datagram to a peer, and again when the peer has been
//! silent, because a restarted peer has no keys. Another thread does it. Datagrams are lost meanwhile, as on any bad
//! path. The other end learns the address that belongs to new keys from the first datagram that they open.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Carrier, CarrierEvent};
use crate::io::Full;
use crate::types::{NodeId, Time};
use crate::wire::seal::{DATAGRAM_OVERHEAD_BYTES, DatagramKeys, SEALED_MAGIC};

/// Silence of a peer after which new keys are requested, and the pause between two requests.
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// Silence after which a peer may have returned to plain datagrams, if those are accepted.
const PLAIN_AFTER: Duration = Duration::from_secs(2);

/// Minimum interval at which a lane looks for keys that it has requested.
const KEYS_PAUSE: Duration = Duration::from_millis(5);

/// Keys that are kept. Those unused for longest give way.
const SESSIONS_MAX: usize = 64;

/// Known addresses of a peer. The first one stays, and newer ones replace the others.
const ADDRESSES_MAX: usize = 4;

/// Keys that a handshake has agreed on. `peer` is the one that this node has dialled.
#[derive(Debug)]
pub struct DatagramSession {
    /// The keys.
    pub keys: DatagramKeys,
    /// The peer, if this node has dialled.
    pub peer: Option<NodeId>,
}

/// The lane's end of the thread that does the handshakes.
pub trait KeyExchange {
    /// Requests a handshake with this peer. Its keys come later, or never.
    fn request(&mut self, peer: NodeId);

    /// Returns the keys of the next finished handshake, of this end or of a peer.
    fn next(&mut self) -> Option<DatagramSession>;

    /// Whether datagrams are sent and accepted without keys, too.
    fn accepts_plain(&self) -> bool;
}

/// A peer with a higher id. This node dials it.
#[derive(Debug)]
pub struct DialledPeer<A> {
    /// The peer.
    pub id: NodeId,
    /// Its address for datagrams.
    pub address: A,
    /// Time of the next request.
    pub next_dial: Time,
}

#[derive(Debug)]
struct Sealing<A, K> {
    exchange: K,
    peers: Vec<DialledPeer<A>>,
    /// The newest ones come last.
    sessions: Vec<SealedSession<A>>,
    buffer: Vec<u8>,
    now: Time,
}

#[derive(Debug)]
struct SealedSession<A> {
    keys: DatagramKeys,
    /// Addresses of the other end, as far as they are known.
    addresses: Vec<A>,
    added_at: Time,
    /// Time of the last new datagram. An attacker can repeat an old one.
    opened_at: Time,
}

/// A carrier whose datagrams are sealed, or a plain one.
#[derive(Debug)]
pub struct SealedCarrier<C: Carrier, K> {
    carrier: C,
    sealing: Option<Sealing<C::Address, K>>,
}

impl<C: Carrier, K: KeyExchange> SealedCarrier<C, K> {
    /// Seals the datagrams of `carrier`, if nodes exchange keys.
    pub fn new(carrier: C, sealing: Option<(K, Vec<DialledPeer<C::Address>>)>) -> SealedCarrier<C, K> {
        let sealing = sealing.map(|(exchange, peers)| {
            let (sessions, buffer, now) = (Vec::new(), Vec::new(), Time(0));
            Sealing { exchange, peers, sessions, buffer, now }
        });
        SealedCarrier { carrier, sealing }
    }

    /// The carrier below.
    pub fn inner(&self) -> &C {
        &self.carrier
    }

    /// Returns the carrier below, for changes.
    #[cfg(feature = "node")]
    pub(crate) fn inner_mut(&mut self) -> &mut C {
        &mut self.carrier
    }

    /// Sets the address of a peer that this node dials. Returns the key exchange, which needs an address, too.
    #[cfg(feature = "node")]
    pub(crate) fn dial_peer(&mut self, id: NodeId, address: C::Address) -> Option<&mut K> {
        let sealing = self.sealing.as_mut()?;
        sealing.peers.retain(|peer| peer.id != id);
        sealing.peers.push(DialledPeer { id, address, next_dial: Time(0) });
        Some(&mut sealing.exchange)
    }
}

impl<A: Copy + Eq, K: KeyExchange> Sealing<A, K> {
    /// Adds the keys of finished handshakes. Reports the peers that can be reached with them.
    fn add_sessions(&mut self, sink: &mut impl FnMut(CarrierEvent<'_, A>)) {
        while let Some(DatagramSession { keys, peer }) = self.exchange.next() {
            let dialled = self.peers.iter().filter(|known| Some(known.id) == peer);
            let addresses: Vec<A> = dialled.map(|known| known.address).collect();
            addresses.iter().for_each(|address| sink(CarrierEvent::Reachable(*address)));
            if self.sessions.len() >= SESSIONS_MAX {
                let sessions = self.sessions.iter().enumerate();
                let unused = sessions.min_by_key(|(_, it)| (!it.addresses.is_empty(), it.opened_at));
                self.sessions.remove(unused.map_or(0, |(at, _)| at));
            }
            self.sessions.push(SealedSession { keys, addresses, added_at: self.now, opened_at: self.now });
        }
    }

    /// Requests new keys for a peer that this node dials, if it has none or was silent.
    fn renew(&mut self, to: A) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.address == to) else { return };
        let known = self.sessions.iter().filter(|session| session.addresses.contains(&to));
        let newest = known.map(|session| session.opened_at).max();
        let is_alive = newest.is_some_and(|at| self.now.since(at) < SILENCE_MAX);
        if !is_alive && self.now >= peer.next_dial {
            peer.next_dial = self.now.plus(SILENCE_MAX);
            self.exchange.request(peer.id);
        }
    }

    /// Returns when to look for requested keys. The pause grows with the time since the request.
    fn next_wake(&self) -> Time {
        let pauses = self.peers.iter().filter(|peer| self.now < peer.next_dial).filter_map(|peer| {
            let mut known = self.sessions.iter().filter(|session| session.addresses.contains(&peer.address));
            let has_keys = known.any(|session| session.added_at.plus(SILENCE_MAX) >= peer.next_dial);
            let passed = SILENCE_MAX.saturating_sub(peer.next_dial.since(self.now));
            (!has_keys).then_some(KEYS_PAUSE.max(passed / 2))
        });
        pauses.min().map_or(Time::NEVER, |pause| self.now.plus(pause))
    }

    /// Returns the keys for datagrams to this address: those that the peer has used last, or newer ones.
    fn session_to(&mut self, to: A) -> Option<&mut SealedSession<A>> {
        let known = self.sessions.iter_mut().filter(|session| session.addresses.contains(&to));
        let newest = known.max_by_key(|session| session.opened_at)?;
        let may_be_plain = self.exchange.accepts_plain() && self.now.since(newest.opened_at) >= PLAIN_AFTER;
        (!may_be_plain).then_some(newest)
    }

    /// Opens a datagram. Returns `None` if nobody with these keys has sealed it.
    fn open(&mut self, from: A, bytes: &[u8]) -> Option<&[u8]> {
        let session = self.sessions.iter_mut().rev().find(|session| session.keys.match_id(bytes))?;
        self.buffer.clear();
        self.buffer.extend_from_slice(bytes);
        let (opened, is_newest) = session.keys.open(&mut self.buffer)?;
        if is_newest {
            session.opened_at = self.now;
            session.add_address(from);
        }
        // A datagram that was only repeated gets no answer at a new address.
        session.addresses.contains(&from).then_some(opened)
    }
}

impl<A: Eq> SealedSession<A> {
    fn add_address(&mut self, address: A) {
        if !self.addresses.contains(&address) {
            if self.addresses.len() == ADDRESSES_MAX {
                self.addresses.remove(1);
            }
            self.addresses.push(address);
        }
    }
}

impl<C: Carrier, K: KeyExchange> Carrier for SealedCarrier<C, K> {
    type Address = C::Address;

    const RELIABLE: bool = C::RELIABLE;

    fn datagram_bytes_max(&self) -> usize {
        let overhead = if self.sealing.is_some() { DATAGRAM_OVERHEAD_BYTES } else { 0 };
        self.carrier.datagram_bytes_max() - overhead
    }

    fn window(&self) -> usize {
        self.carrier.window()
    }

    fn poll(&mut self, now: Time, sink: &mut impl FnMut(CarrierEvent<'_, C::Address>)) -> usize {
        let Some(sealing) = &mut self.sealing else { return self.carrier.poll(now, sink) };
        sealing.now = now;
        sealing.sessions.retain(|session| !session.keys.is_withdrawn());
        sealing.add_sessions(sink);
        self.carrier.poll(now, &mut |event| match event {
            CarrierEvent::Datagram { from, bytes } if bytes.starts_with(&SEALED_MAGIC.to_le_bytes()) => {
                if let Some(bytes) = sealing.open(from, bytes) {
                    sink(CarrierEvent::Datagram { from, bytes });
                }
            }
            CarrierEvent::Datagram { .. } if !sealing.exchange.accepts_plain() => {}
            event => sink(event),
        })
    }

    fn send(&mut self, to: C::Address, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let Some(sealing) = &mut self.sealing else { return self.carrier.send(to, parts) };
        sealing.renew(to);
        let (mut buffer, accepts_plain) = (core::mem::take(&mut sealing.buffer), sealing.exchange.accepts_plain());
        let sent = match sealing.session_to(to) {
            Some(session) => {
                session.keys.seal(parts, &mut buffer);
                self.carrier.send(to, &[&buffer])
            }
            None if accepts_plain => self.carrier.send(to, parts),
            // Lost: the keys are not there yet.
            None => Ok(()),
        };
        sealing.buffer = buffer;
        sent
    }

    fn flush(&mut self) {
        self.carrier.flush();
    }

    fn next_wake(&self) -> Time {
        self.carrier.next_wake().min(self.sealing.as_ref().map_or(Time::NEVER, Sealing::next_wake))
    }

    fn locate(&mut self, peer: NodeId, before: C::Address) -> Option<C::Address> {
        let found = self.carrier.locate(peer, before)?;
        let known = self.sealing.iter_mut().flat_map(|sealing| &mut sealing.peers).find(|known| known.id == peer);
        if let Some(known) = known {
            known.address = found;
        }
        Some(found)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use alloc::collections::VecDeque;
    use alloc::format;
    use alloc::string::String;

    use super::*;
    use crate::wire::seal::SECRET_BYTES;

    /// Addresses of a node that dials, and of its peer.
    const DIALLER: u16 = 1;
    const ACCEPTOR: u16 = 2;

    #[derive(Debug, Default)]
    struct TestCarrier {
        arrived: Vec<(u16, Vec<u8>)>,
        sent: Vec<(u16, Vec<u8>)>,
    }

    impl Carrier for TestCarrier {
        type Address = u16;

        const RELIABLE: bool = false;

        fn datagram_bytes_max(&self) -> usize {
            1472
        }

        fn window(&self) -> usize {
            64
        }

        fn poll(&mut self, _now: Time, sink: &mut impl FnMut(CarrierEvent<'_, u16>)) -> usize {
            let arrived = core::mem::take(&mut self.arrived);
            arrived.iter().for_each(|(from, bytes)| sink(CarrierEvent::Datagram { from: *from, bytes }));
            arrived.len()
        }

        fn send(&mut self, to: u16, parts: &[&[u8]]) -> Result<(), Full<()>> {
            self.sent.push((to, parts.concat()));
            Ok(())
        }

        fn flush(&mut self) {}
    }

    #[derive(Debug, Default)]
    struct TestExchange {
        finished: VecDeque<DatagramSession>,
        requests: usize,
        accepts_plain: bool,
    }

    impl KeyExchange for TestExchange {
        fn request(&mut self, _peer: NodeId) {
            self.requests += 1;
        }

        fn next(&mut self) -> Option<DatagramSession> {
            self.finished.pop_front()
        }

        fn accepts_plain(&self) -> bool {
            self.accepts_plain
        }
    }

    struct End {
        carrier: SealedCarrier<TestCarrier, TestExchange>,
    }

    impl End {
        /// Creates an end that dials the peer at `dials`, if any.
        fn new(dials: Option<u16>, accepts_plain: bool) -> End {
            let exchange = TestExchange { accepts_plain, ..TestExchange::default() };
            let peers = dials.into_iter().map(|address| {
                let id = NodeId(u32::from(address));
                DialledPeer { id, address, next_dial: Time(0) }
            });
            End { carrier: SealedCarrier::new(TestCarrier::default(), Some((exchange, peers.collect()))) }
        }

        fn exchange(&mut self) -> &mut TestExchange {
            &mut self.carrier.sealing.as_mut().unwrap().exchange
        }

        /// Finishes a handshake. `peer` is the one that this end has dialled.
        fn add_keys(&mut self, number: u8, peer: Option<u16>) {
            let mut secret = [number; SECRET_BYTES];
            secret[0] = !number;
            let keys = DatagramKeys::new(&secret, peer.is_some());
            self.exchange()
                .finished
                .push_back(DatagramSession { keys, peer: peer.map(|peer| NodeId(u32::from(peer))) });
        }

        /// Polls at this time. Returns the events.
        fn poll(&mut self, ms: u64) -> Vec<String> {
            let mut events = Vec::new();
            self.carrier.poll(at(ms), &mut |event| events.push(format!("{event:?}")));
            events
        }

        /// Returns whether the datagram is accepted.
        fn receive(&mut self, ms: u64, from: u16, datagram: &[u8]) -> bool {
            self.carrier.carrier.arrived.push((from, datagram.to_vec()));
            self.poll(ms).iter().any(|event| event.starts_with("Datagram"))
        }

        /// Sends a datagram. Returns it, if there are keys for the address.
        fn send(&mut self, to: u16) -> Option<Vec<u8>> {
            self.carrier.send(to, &[b"plain"]).unwrap();
            self.carrier.carrier.sent.pop().map(|(_, datagram)| datagram)
        }
    }

    fn at(ms: u64) -> Time {
        Time(1).plus(Duration::from_millis(ms))
    }

    /// Returns two ends that have exchanged sealed datagrams, and the last of them.
    fn pair(accepts_plain: bool) -> (End, End, Vec<u8>) {
        let (mut dialler, mut acceptor) = (End::new(Some(ACCEPTOR), accepts_plain), End::new(None, accepts_plain));
        dialler.add_keys(1, Some(ACCEPTOR));
        acceptor.add_keys(1, None);
        dialler.poll(0);
        assert!(acceptor.receive(0, DIALLER, &dialler.send(ACCEPTOR).unwrap()));
        let answer = acceptor.send(DIALLER).unwrap();
        assert!(dialler.receive(0, ACCEPTOR, &answer));
        (dialler, acceptor, answer)
    }

    /// Regression: a repeated datagram of a peer that had restarted kept the node from requesting new keys.
    #[test]
    fn repeated_datagrams_do_not_delay_new_keys() {
        let (mut dialler, _, answer) = pair(false);
        for ms in (0..2000).step_by(100) {
            dialler.receive(ms, ACCEPTOR, &answer);
            dialler.send(ACCEPTOR);
        }
        assert_eq!(dialler.exchange().requests, 3);
    }

    /// Regression: keys belonged to the address of the first datagram, even if an attacker had repeated it from there.
    #[test]
    fn repeated_datagram_moves_no_peer() {
        let (mut dialler, mut acceptor) = (End::new(Some(ACCEPTOR), false), End::new(None, false));
        dialler.add_keys(1, Some(ACCEPTOR));
        acceptor.add_keys(1, None);
        dialler.poll(0);
        let (first, second) = (dialler.send(ACCEPTOR).unwrap(), dialler.send(ACCEPTOR).unwrap());
        acceptor.receive(0, 66, &first);
        assert!(acceptor.receive(0, DIALLER, &second));
        assert!(!acceptor.receive(0, 67, &second));
        assert_eq!((acceptor.send(DIALLER).is_some(), acceptor.send(67).is_some()), (true, false));
    }

    /// Regression: a host with several addresses may answer from another one, and was not heard.
    #[test]
    fn peer_may_answer_from_another_address() {
        let (mut dialler, mut acceptor, _) = pair(false);
        assert!(dialler.receive(0, 3, &acceptor.send(DIALLER).unwrap()));
        assert!(acceptor.receive(0, DIALLER, &dialler.send(ACCEPTOR).unwrap()));
    }

    /// Regression: a peer whose datagrams were lost repeated its handshakes until the keys of other peers were dropped.
    #[test]
    fn keys_in_use_are_kept() {
        let (mut dialler, mut acceptor, _) = pair(false);
        for number in 2..200 {
            acceptor.add_keys(number, None);
            let ms = 500 * u64::from(number);
            assert!(acceptor.receive(ms, DIALLER, &dialler.send(ACCEPTOR).unwrap()), "after {number} handshakes");
        }
    }

    /// Regression: an established peer was cut off if it rejected the handshake for new keys, for example because a
    /// certificate had expired. The node that dials cannot see that.
    #[test]
    fn keys_that_the_peer_still_uses_are_preferred() {
        let (mut dialler, mut acceptor, _) = pair(false);
        dialler.add_keys(2, Some(ACCEPTOR));
        dialler.poll(600);
        assert!(!acceptor.receive(600, DIALLER, &dialler.send(ACCEPTOR).unwrap()), "sealed with the new keys");
        assert!(dialler.receive(700, ACCEPTOR, &acceptor.send(DIALLER).unwrap()));
        assert!(acceptor.receive(700, DIALLER, &dialler.send(ACCEPTOR).unwrap()));
    }

    /// Regression: a peer that returned to a configuration without certificates could not read the answers.
    #[test]
    fn peer_may_return_to_plain_datagrams() {
        for accepts_plain in [false, true] {
            let (mut dialler, mut acceptor, _) = pair(accepts_plain);
            for (end, peer) in [(&mut dialler, ACCEPTOR), (&mut acceptor, DIALLER)] {
                assert_ne!(end.send(peer).unwrap(), b"plain");
                assert_eq!(end.receive(5000, peer, b"plain"), accepts_plain);
                assert_eq!(end.send(peer).unwrap() == b"plain", accepts_plain);
            }
        }
    }

    /// Regression: a lane slept while new keys for a restarted peer were ready.
    #[test]
    fn lane_wakes_for_new_keys() {
        let (mut dialler, ..) = pair(false);
        assert_eq!(dialler.carrier.next_wake(), Time::NEVER);
        dialler.poll(600);
        dialler.send(ACCEPTOR);
        assert_eq!(dialler.carrier.next_wake(), at(605));
        dialler.add_keys(2, Some(ACCEPTOR));
        assert_eq!(dialler.poll(605), ["Reachable(2)"]);
        assert_eq!(dialler.carrier.next_wake(), Time::NEVER);
    }
}
