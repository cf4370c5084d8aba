//! Datagrams that wait to be sent, in memory that is allocated once.
//!
//! Consecutive datagrams of equal length to one address form one [`QueuedMessage`]. The kernel accepts it with one call
//! and splits it (UDP_SEGMENT). Memory is freed in order.

use std::collections::VecDeque;
use std::net::SocketAddr;

use super::socket::SocketAddress;

/// Datagrams in one message, at most. Every kernel with UDP_SEGMENT accepts this number.
const SEGMENTS_MAX: usize = 64;

/// Bytes in a message of several datagrams, at most. With its headers it must fit an IP packet.
const SEGMENTED_BYTES_MAX: usize = 65_000;

/// One or more datagrams that the kernel accepts with one call.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedMessage {
    pub(super) to: SocketAddr,
    /// The address `to` in the kernel's format.
    pub(super) name: SocketAddress,
    offset: usize,
    pub(super) len_bytes: usize,
    /// Length of every datagram except the last, which may be shorter.
    pub(super) segment_bytes: usize,
}

impl QueuedMessage {
    pub(super) fn datagrams(&self) -> usize {
        self.len_bytes.div_ceil(self.segment_bytes.max(1)).max(1)
    }

    /// Whether the kernel can split a datagram of `len` bytes off the end of this message.
    fn can_join(&self, to: SocketAddr, len: usize) -> bool {
        self.to == to
            && (1..=self.segment_bytes).contains(&len)
            && self.len_bytes.is_multiple_of(self.segment_bytes)
            && self.len_bytes / self.segment_bytes < SEGMENTS_MAX
            && self.len_bytes + len <= SEGMENTED_BYTES_MAX
    }
}

/// The waiting messages, and a ring of their bytes.
pub(super) struct UdpSendQueue {
    memory: Box<[u8]>,
    /// Never grows.
    messages: VecDeque<QueuedMessage>,
    /// Offset for the next bytes.
    end: usize,
    /// Whether consecutive datagrams may form one message.
    pub(super) joins: bool,
    is_v6: bool,
}

impl UdpSendQueue {
    /// Allocates room for `bytes` and `messages`.
    pub(super) fn new(bytes: usize, messages: usize, joins: bool, is_v6: bool) -> UdpSendQueue {
        let mut memory = vec![0; bytes].into_boxed_slice();
        // Touch every page now, so that no page fault interrupts a turn.
        memory.fill(1);
        UdpSendQueue { memory, messages: VecDeque::with_capacity(messages), end: 0, joins, is_v6 }
    }

    /// Queues one datagram. Returns false, and queues nothing, if there is no room.
    pub(super) fn push(&mut self, to: SocketAddr, parts: &[&[u8]]) -> bool {
        let len = parts.iter().map(|part| part.len()).sum();
        let has_room = self.room_at_end() >= len;
        if let Some(last) = self.messages.back_mut().filter(|last| self.joins && has_room && last.can_join(to, len)) {
            last.len_bytes += len;
        } else {
            if self.messages.len() == self.messages.capacity() {
                return false;
            }
            let Some(offset) = self.place(len) else { return false };
            self.end = offset;
            let name = SocketAddress::of(to, self.is_v6);
            self.messages.push_back(QueuedMessage { to, name, offset, len_bytes: len, segment_bytes: len });
        }
        for part in parts {
            self.memory[self.end..self.end + part.len()].copy_from_slice(part);
            self.end += part.len();
        }
        true
    }

    /// Returns the contiguous free bytes after `end`.
    fn room_at_end(&self) -> usize {
        match self.messages.front() {
            // One byte before the oldest message stays free, to distinguish full from empty.
            Some(oldest) if oldest.offset > self.end => oldest.offset - self.end - 1,
            _ => self.memory.len() - self.end,
        }
    }

    /// Returns an offset with room for a message of `len` bytes.
    fn place(&mut self, len: usize) -> Option<usize> {
        let Some(oldest) = self.messages.front() else { return (len <= self.memory.len()).then_some(0) };
        if self.room_at_end() >= len {
            return Some(self.end);
        }
        // The rest of the memory stays unused until the messages before it are complete.
        (self.end >= oldest.offset && len < oldest.offset).then_some(0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the waiting messages with their bytes, oldest first.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (&QueuedMessage, &[u8])> {
        self.messages.iter().map(|message| {
            let end = message.offset + message.len_bytes;
            (message, &self.memory[message.offset..end])
        })
    }

    /// Removes the oldest message, which was sent or is lost.
    pub(super) fn pop(&mut self) {
        self.messages.pop_front().expect("a message waits");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn lens(queue: &UdpSendQueue) -> Vec<(u16, usize, usize)> {
        queue.waiting().map(|(m, _)| (m.to.port(), m.len_bytes, m.datagrams())).collect()
    }

    #[test]
    fn datagrams_of_one_length_to_one_address_are_one_message() {
        let mut queue = UdpSendQueue::new(4096, 16, true, false);
        let sent: [(u16, usize); 8] = [(1, 10), (1, 10), (1, 4), (1, 4), (2, 4), (1, 4), (1, 5), (1, 0)];
        for (port, len) in sent {
            assert!(queue.push(address(port), &[&vec![len as u8; len]]));
        }
        assert_eq!(
            lens(&queue),
            [(1, 24, 3), (1, 4, 1), (2, 4, 1), (1, 4, 1), (1, 5, 1), (1, 0, 1)],
            "a shorter datagram ends a message, a longer one begins another, and an empty one stays alone"
        );
        let (message, bytes) = queue.waiting().next().unwrap();
        assert_eq!((message.segment_bytes, &bytes[18..22]), (10, &[10, 10, 4, 4][..]));
        let mut alone = UdpSendQueue::new(4096, 16, false, false);
        assert!(alone.push(address(1), &[b"ab"]) && alone.push(address(1), &[b"cd"]));
        assert_eq!(lens(&alone).len(), 2);
    }

    #[test]
    fn messages_have_bounded_length() {
        let mut queue = UdpSendQueue::new(1 << 20, 16, true, false);
        for _ in 0..SEGMENTS_MAX + 1 {
            assert!(queue.push(address(1), &[&[7; 100]]));
        }
        for _ in 0..50 {
            assert!(queue.push(address(2), &[&[7; 1472]]));
        }
        assert_eq!(lens(&queue), [(1, 6400, 64), (1, 100, 1), (2, 44 * 1472, 44), (2, 6 * 1472, 6)]);
    }

    /// Waiting bytes must match those pushed, while others are sent.
    #[test]
    fn waiting_messages_are_never_overwritten() {
        let mut queue = UdpSendQueue::new(1000, 8, true, false);
        let (mut random, mut pushed, mut refused) = (1_u64, 0_u64, 0);
        let mut waits: VecDeque<Vec<u8>> = Default::default();
        for _ in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let draw = (random >> 33) as usize;
            match draw % 3 {
                0 => {
                    let bytes = vec![pushed as u8; 1 + draw / 3 % 400];
                    let port = (draw / 1200 % 2) as u16;
                    let before = queue.waiting().count();
                    if queue.push(address(port), &[&bytes[..1], &bytes[1..]]) {
                        pushed += 1;
                        if queue.waiting().count() == before {
                            waits.back_mut().unwrap().extend(&bytes);
                        } else {
                            waits.push_back(bytes);
                        }
                    } else {
                        refused += 1;
                    }
                }
                _ if !queue.is_empty() => {
                    queue.pop();
                    waits.pop_front();
                }
                _ => {}
            }
            assert_eq!(queue.waiting().count(), waits.len());
            assert!(queue.waiting().zip(&waits).all(|((_, bytes), expected)| bytes == expected));
        }
        assert!(pushed > 2000 && refused > 200, "{pushed} pushed, {refused} refused");
    }
}
