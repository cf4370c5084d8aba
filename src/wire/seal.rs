//! Sealed frames and datagrams: AES-128-GCM with a key for each direction of a connection.
//!
//! A sealed frame has the same length as the plain one. Everything behind its header is encrypted. The tag takes the
//! header's reserved bytes, and authenticates the header as well. The checksum is zero, because it covers bytes that
//! are secret.
//!
//! The nonce is the number of the frame, so a repeated, missing or reordered frame does not open. New keys come after
//! 2^24 frames or 256 GiB. RFC 8446 (section 5.5) allows 2^24.5 records of 16 KiB, and a frame has up to 4 MiB.
//!
//! Datagrams may be lost and reordered, so each one carries its number: see [`DatagramKeys`]. RDMA loses and reorders
//! none: see [`QueuePairKeys`].
//!
//! The secret of [`DatagramKeys`] comes from a TLS connection with the ALPN name `plimsoll-datagrams`. It is exported
//! with the label `EXPORTER-plimsoll-datagrams`.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, Ordering};

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::DecodeError;
use super::frame::{TAG_RANGE, restore_plain_header, set_sealed_header};
use super::rdma_handshake::QueuePairSecret;
use crate::limits::FRAME_HEADER_BYTES;

const FRAMES_PER_KEY: u64 = 1 << 24;
const BYTES_PER_KEY: u64 = 256 << 30;

/// Length in bytes of the secret from which both keys are derived.
pub const SECRET_BYTES: usize = 64;

/// The signal that the certificate of the other end no longer counts. All connections with that certificate share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Withdrawal(Arc<AtomicBool>);

impl Withdrawal {
    /// Makes the keys of all these connections useless.
    pub(crate) fn declare(&self) {
        self.0.store(true, Ordering::Release);
    }

    #[inline]
    pub(crate) fn is_declared(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Whether a connection has a clone of this signal.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// The keys of one end of a connection.
#[derive(Debug)]
pub struct FrameKeys {
    outgoing: FrameKey,
    incoming: FrameKey,
    withdrawal: Option<Withdrawal>,
}

#[derive(Debug)]
struct FrameKey {
    secret: Prk,
    key: LessSafeKey,
    frames: u64,
    bytes: u64,
}

impl FrameKeys {
    /// Derives the keys of the end that has dialled, or of the other one.
    pub fn new(secret: &[u8; SECRET_BYTES], has_dialled: bool) -> FrameKeys {
        let (to_acceptor, to_dialler) = secret.split_at(SECRET_BYTES / 2);
        let (outgoing, incoming) = if has_dialled { (to_acceptor, to_dialler) } else { (to_dialler, to_acceptor) };
        let key = |secret| FrameKey::new(Prk::new_less_safe(HKDF_SHA256, secret));
        FrameKeys { outgoing: key(outgoing), incoming: key(incoming), withdrawal: None }
    }

    /// Returns the same keys, which open nothing after the withdrawal, and seal only zeros.
    pub(crate) fn until(self, withdrawal: Withdrawal) -> FrameKeys {
        FrameKeys { withdrawal: Some(withdrawal), ..self }
    }

    #[inline]
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.withdrawal.as_ref().is_some_and(Withdrawal::is_declared)
    }

    pub(crate) fn withdrawal(&self) -> Option<Withdrawal> {
        self.withdrawal.clone()
    }

    /// Seals a whole frame in place. Frames must be sent in this order.
    pub fn seal(&mut self, frame: &mut [u8]) {
        set_sealed_header(frame);
        let nonce = self.outgoing.next_nonce(frame.len());
        let (header, rest) = frame.split_at_mut(FRAME_HEADER_BYTES);
        if self.is_withdrawn() {
            // The missing tag makes the other end close the connection.
            return rest.fill(0);
        }
        let tag = self.outgoing.key.seal_in_place_separate_tag(nonce, Aad::from(&*header), rest);
        header[TAG_RANGE].copy_from_slice(tag.expect("a frame is shorter than 64 GiB").as_ref());
    }

    /// Opens the next frame in place. The frame is then a plain one, with a valid checksum.
    ///
    /// # Errors
    /// If any bit was changed, or if the frame is not the next one. The connection must be closed.
    pub fn open(&mut self, frame: &mut [u8]) -> Result<(), DecodeError> {
        if self.is_withdrawn() {
            return Err(DecodeError::WITHDRAWN);
        }
        let mut tag = [0; 16];
        tag.copy_from_slice(&frame[TAG_RANGE]);
        frame[TAG_RANGE].fill(0);
        let nonce = self.incoming.next_nonce(frame.len());
        let (header, rest) = frame.split_at_mut(FRAME_HEADER_BYTES);
        let opened = self.incoming.key.open_in_place_separate_tag(nonce, Aad::from(&*header), tag.into(), rest, 0..);
        opened.map_err(|_| DecodeError::Seal)?;
        restore_plain_header(frame)
    }
}

impl FrameKey {
    fn new(secret: Prk) -> FrameKey {
        FrameKey { key: derive_key(&secret), secret, frames: 0, bytes: 0 }
    }

    fn next_nonce(&mut self, len_bytes: usize) -> Nonce {
        if self.frames >= FRAMES_PER_KEY || self.bytes >= BYTES_PER_KEY {
            let next = self.secret.expand(&[b"next"], HKDF_SHA256).expect("the secret is short");
            *self = FrameKey::new(next.into());
        }
        let nonce = nonce_of(self.frames);
        self.frames += 1;
        self.bytes += len_bytes as u64;
        nonce
    }
}

/// First bytes of a sealed datagram: "PLMS", read as a little-endian number.
pub const SEALED_MAGIC: u32 = u32::from_le_bytes(*b"PLMS");

/// Bytes that sealing adds to a datagram.
pub const DATAGRAM_OVERHEAD_BYTES: usize = 32;

const DATAGRAM_HEADER_BYTES: usize = 16;

/// The keys of one end for datagrams, which may be lost and reordered.
///
/// ```text
///  0  magic   u32   "PLMS"
///  4  id      u32   of the keys, the same at both ends
///  8  number  u64   the nonce, unique for this sender and these keys
/// 16  the sealed datagram, then its tag of 16 bytes
/// ```
/// A repeated datagram opens again. The datagram inside has a number of its own, and its session drops the second one.
#[derive(Debug)]
pub struct DatagramKeys {
    id: u32,
    outgoing: NumberedKey,
    incoming: NumberedKey,
    next_number: u64,
    /// One beyond the highest number opened.
    opened_end: u64,
    withdrawal: Option<Withdrawal>,
}

/// Keys of one direction. The upper bits of a datagram's number select its key.
#[derive(Debug)]
struct NumberedKey {
    secret: Prk,
    era: u64,
    key: LessSafeKey,
    /// Key of the era before, for datagrams that arrive late.
    previous: Option<LessSafeKey>,
}

impl DatagramKeys {
    /// Derives the keys of the end that has dialled, or of the other one.
    pub fn new(secret: &[u8; SECRET_BYTES], has_dialled: bool) -> DatagramKeys {
        let (to_acceptor, to_dialler) = secret.split_at(SECRET_BYTES / 2);
        let mut id = [0; 4];
        let all = Prk::new_less_safe(HKDF_SHA256, secret);
        all.expand(&[b"id"], Length(id.len())).and_then(|bytes| bytes.fill(&mut id)).expect("the id is short");
        let key = |secret| {
            let secret = Prk::new_less_safe(HKDF_SHA256, secret);
            NumberedKey { key: derive_key(&secret), secret, era: 0, previous: None }
        };
        let (outgoing, incoming) = if has_dialled { (to_acceptor, to_dialler) } else { (to_dialler, to_acceptor) };
        let (id, outgoing, incoming) = (u32::from_le_bytes(id), key(outgoing), key(incoming));
        DatagramKeys { id, outgoing, incoming, next_number: 0, opened_end: 0, withdrawal: None }
    }

    /// Returns the same keys, which their carrier no longer uses after the withdrawal.
    pub(crate) fn until(self, withdrawal: Withdrawal) -> DatagramKeys {
        DatagramKeys { withdrawal: Some(withdrawal), ..self }
    }

    #[inline]
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.withdrawal.as_ref().is_some_and(Withdrawal::is_declared)
    }

    /// Seals a datagram, given in parts, into `into`.
    pub fn seal(&mut self, parts: &[&[u8]], into: &mut Vec<u8>) {
        let number = self.next_number;
        self.next_number += 1;
        into.clear();
        into.extend_from_slice(&SEALED_MAGIC.to_le_bytes());
        into.extend_from_slice(&self.id.to_le_bytes());
        into.extend_from_slice(&number.to_le_bytes());
        parts.iter().for_each(|part| into.extend_from_slice(part));
        let (header, rest) = into.split_at_mut(DATAGRAM_HEADER_BYTES);
        self.outgoing.enter(number / FRAMES_PER_KEY);
        let tag = self.outgoing.key.seal_in_place_separate_tag(nonce_of(number), Aad::from(&*header), rest);
        into.extend_from_slice(tag.expect("a datagram is shorter than 64 GiB").as_ref());
    }

    /// Returns whether a datagram names these keys.
    pub fn match_id(&self, datagram: &[u8]) -> bool {
        datagram.len() > DATAGRAM_OVERHEAD_BYTES
            && datagram[..4] == SEALED_MAGIC.to_le_bytes()
            && datagram[4..8] == self.id.to_le_bytes()
    }

    /// Opens a datagram in place. Returns `None` if the other end has not sealed it. The flag says whether the datagram
    /// is newer than all before. A repeated one never is.
    pub fn open<'a>(&mut self, datagram: &'a mut [u8]) -> Option<(&'a [u8], bool)> {
        let (header, rest) = datagram.split_first_chunk_mut::<DATAGRAM_HEADER_BYTES>()?;
        let number = u64::from_le_bytes(*header.last_chunk()?);
        let (era, nonce, header) = (number / FRAMES_PER_KEY, nonce_of(number), Aad::from(&*header));
        let known = self.incoming.era;
        let opened = if era == known + 1 {
            // A forged number must not advance the keys.
            let next = self.incoming.next_secret();
            let opened = derive_key(&next).open_in_place(nonce, header, rest).ok()?;
            self.incoming.enter(era);
            opened
        } else {
            let key = if era == known { Some(&self.incoming.key) } else { self.incoming.previous.as_ref() };
            let is_known = era == known || era + 1 == known;
            key.filter(|_| is_known)?.open_in_place(nonce, header, rest).ok()?
        };
        let is_newest = number >= self.opened_end;
        self.opened_end = self.opened_end.max(number + 1);
        Some((opened, is_newest))
    }
}

impl NumberedKey {
    fn next_secret(&self) -> Prk {
        self.secret.expand(&[b"next"], HKDF_SHA256).expect("the secret is short").into()
    }

    /// Continues with the key of this era: the present one or the next.
    fn enter(&mut self, era: u64) {
        if era > self.era {
            let secret = self.next_secret();
            let previous = core::mem::replace(&mut self.key, derive_key(&secret));
            (self.secret, self.era, self.previous) = (secret, era, Some(previous));
        }
    }
}

/// Bytes that sealing adds to a datagram over RDMA: the tag at its end.
pub const TAG_BYTES: usize = 16;

/// The keys of one end of an RDMA queue pair.
///
/// Both ends exchange a [`QueuePairSecret`] over their sealed TCP connection, and need no further TLS handshake.
/// The nonce is the number of the datagram, which is not sent. A repeated or missing datagram therefore does not open.
#[derive(Debug)]
pub struct QueuePairKeys {
    outgoing: FrameKey,
    incoming: FrameKey,
}

impl QueuePairKeys {
    /// Derives the keys of the end that has offered its queue pair, or of the other one.
    pub fn new(own: &QueuePairSecret, peers: &QueuePairSecret, has_offered: bool) -> QueuePairKeys {
        let (offered, answered) = if has_offered { (own, peers) } else { (peers, own) };
        let secret = Salt::new(HKDF_SHA256, b"plimsoll queue pair").extract(&[offered.0, answered.0].concat());
        let key = |direction: &[u8]| {
            FrameKey::new(secret.expand(&[direction], HKDF_SHA256).expect("the secret is short").into())
        };
        let (to_answerer, to_offerer) = (key(b"to answerer"), key(b"to offerer"));
        let (outgoing, incoming) = if has_offered { (to_answerer, to_offerer) } else { (to_offerer, to_answerer) };
        QueuePairKeys { outgoing, incoming }
    }

    /// Seals a datagram in place. Its last [`TAG_BYTES`] are replaced by the tag. Datagrams must be sent in this order.
    pub fn seal(&mut self, datagram: &mut [u8]) {
        let nonce = self.outgoing.next_nonce(datagram.len());
        let (plain, tag_bytes) = datagram.split_at_mut(datagram.len() - TAG_BYTES);
        let tag = self.outgoing.key.seal_in_place_separate_tag(nonce, Aad::empty(), plain);
        tag_bytes.copy_from_slice(tag.expect("a datagram is shorter than 64 GiB").as_ref());
    }

    /// Opens the next datagram in place. Returns `None` if any bit was changed, or if it is not the next one. The queue
    /// pair must then be closed.
    pub fn open<'a>(&mut self, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        let nonce = self.incoming.next_nonce(datagram.len());
        self.incoming.key.open_in_place(nonce, Aad::empty(), datagram).ok().map(|opened| &*opened)
    }
}

/// Draws a secret for one queue pair from the system's random source.
pub fn draw_secret() -> QueuePairSecret {
    let mut secret = [0; 32];
    SystemRandom::new().fill(&mut secret).expect("Linux has a random source");
    QueuePairSecret(secret)
}

fn derive_key(secret: &Prk) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::from(secret.expand(&[b"frames"], &AES_128_GCM).expect("the key is short")))
}

fn nonce_of(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Length of derived bytes.
struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::ShardId;
    use crate::wire::client::{Request, decode_requests};
    use crate::wire::frame::{FrameBuilder, FrameKind};

    fn pair() -> (FrameKeys, FrameKeys) {
        let mut secret = [7; SECRET_BYTES];
        secret[0] = 1;
        (FrameKeys::new(&secret, true), FrameKeys::new(&secret, false))
    }

    fn frame(request: u64) -> Vec<u8> {
        let mut builder = FrameBuilder::new(FrameKind::Request);
        builder.push(&Request::Status { request, shard: ShardId(3) }.encode(), 0);
        builder.finish().to_vec()
    }

    #[test]
    fn frames_open_in_order_and_are_unreadable_before() {
        let (mut dialler, mut acceptor) = pair();
        for number in 0..5 {
            let plain = frame(number);
            let mut sealed = plain.clone();
            dialler.seal(&mut sealed);
            assert!(decode_requests(&sealed).is_err());
            assert!(!sealed.windows(8).any(|bytes| bytes == &plain[40..48]), "a part of the request is readable");
            acceptor.open(&mut sealed).unwrap();
            assert_eq!(sealed, plain);
            let mut answer = plain.clone();
            acceptor.seal(&mut answer);
            assert_ne!(answer, sealed, "each direction has its own key");
            dialler.open(&mut answer).unwrap();
        }
    }

    #[test]
    fn changed_repeated_and_missing_frames_do_not_open() {
        let len_bits = frame(0).len() * 8;
        for bit in 0..len_bits {
            let (mut dialler, mut acceptor) = pair();
            let mut sealed = frame(0);
            dialler.seal(&mut sealed);
            sealed[bit / 8] ^= 1 << (bit % 8);
            assert!(acceptor.open(&mut sealed).is_err(), "bit {bit}");
        }
        let (mut dialler, mut acceptor) = pair();
        let mut frames = [frame(0), frame(1), frame(2)];
        frames.iter_mut().for_each(|frame| dialler.seal(frame));
        acceptor.open(&mut frames[0].clone()).unwrap();
        assert_eq!(acceptor.open(&mut frames[0]), Err(DecodeError::Seal), "replayed");
        let (_, mut acceptor) = pair();
        assert_eq!(acceptor.open(&mut frames[1]), Err(DecodeError::Seal), "one is missing");
    }

    #[test]
    fn both_ends_renew_their_keys_together() {
        let (mut dialler, mut acceptor) = pair();
        for key in [&mut dialler.outgoing, &mut acceptor.incoming] {
            key.frames = FRAMES_PER_KEY - 1;
        }
        for number in 0..3 {
            let mut sealed = frame(number);
            dialler.seal(&mut sealed);
            acceptor.open(&mut sealed).unwrap();
            assert_eq!(sealed, frame(number));
        }
        assert_eq!((dialler.outgoing.frames, acceptor.incoming.frames), (2, 2));
    }

    fn datagram_pair() -> (DatagramKeys, DatagramKeys) {
        let secret = core::array::from_fn(|at| at as u8);
        (DatagramKeys::new(&secret, true), DatagramKeys::new(&secret, false))
    }

    #[test]
    fn datagrams_open_in_any_order_also_when_keys_change() {
        let (mut dialler, mut acceptor) = datagram_pair();
        dialler.next_number = FRAMES_PER_KEY - 2;
        let mut sealed: Vec<Vec<u8>> = Vec::new();
        for number in 0..4_u8 {
            let mut datagram = Vec::new();
            dialler.seal(&[&[number; 20], &[7]], &mut datagram);
            assert_eq!(datagram.len(), 21 + DATAGRAM_OVERHEAD_BYTES);
            assert!(acceptor.match_id(&datagram));
            sealed.push(datagram);
        }
        for (number, is_newest) in [(0, true), (3, true), (1, false), (2_u8, false)] {
            let opened = acceptor.open(&mut sealed[usize::from(number)]).unwrap();
            assert_eq!(opened, ([[number; 20].as_slice(), &[7]].concat().as_slice(), is_newest));
        }
        assert_eq!((dialler.outgoing.era, acceptor.incoming.era), (1, 1));
    }

    #[test]
    fn changed_datagrams_do_not_open_and_advance_no_key() {
        let (mut dialler, mut acceptor) = datagram_pair();
        let mut sealed = Vec::new();
        dialler.seal(&[&[1; 20]], &mut sealed);
        for bit in 0..sealed.len() * 8 {
            let mut changed = sealed.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(!acceptor.match_id(&changed) || acceptor.open(&mut changed).is_none(), "bit {bit}");
        }
        assert_eq!(acceptor.incoming.era, 0);
        assert!(acceptor.open(&mut sealed).is_some());
    }

    fn queue_pair_keys(offered: u8, answered: u8) -> (QueuePairKeys, QueuePairKeys) {
        let (offered, answered) = (QueuePairSecret([offered; 32]), QueuePairSecret([answered; 32]));
        (QueuePairKeys::new(&offered, &answered, true), QueuePairKeys::new(&answered, &offered, false))
    }

    fn sealed_by(keys: &mut QueuePairKeys, plain: &[u8]) -> Vec<u8> {
        let mut datagram = [plain, &[0; TAG_BYTES]].concat();
        keys.seal(&mut datagram);
        datagram
    }

    #[test]
    fn queue_pair_has_a_key_for_each_direction_that_depends_on_both_secrets() {
        let plain = [7; 40];
        let (mut offerer, mut answerer) = queue_pair_keys(1, 2);
        let (mut request, mut reply) = (sealed_by(&mut offerer, &plain), sealed_by(&mut answerer, &plain));
        let mut seen = vec![request.clone(), reply.clone()];
        assert_eq!(answerer.open(&mut request), Some(&plain[..]));
        assert_eq!(offerer.open(&mut reply), Some(&plain[..]));
        for (offered, answered) in [(1, 3), (3, 2), (2, 1)] {
            let (mut offerer, mut answerer) = queue_pair_keys(offered, answered);
            seen.extend([sealed_by(&mut offerer, &plain), sealed_by(&mut answerer, &plain)]);
        }
        seen.sort();
        seen.dedup();
        assert_eq!(seen.len(), 8, "two keys are equal");
        assert_ne!(draw_secret(), draw_secret());
    }

    #[test]
    fn queue_pair_opens_only_the_next_datagram_unchanged() {
        let (mut offerer, _) = queue_pair_keys(1, 2);
        let [first, second] = [0, 1].map(|number| sealed_by(&mut offerer, &[number; 20]));
        for bit in 0..first.len() * 8 {
            let mut changed = first.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(queue_pair_keys(1, 2).1.open(&mut changed), None, "bit {bit}");
        }
        assert_eq!(queue_pair_keys(1, 2).1.open(&mut second.clone()), None, "one is missing");
        assert_eq!(queue_pair_keys(1, 2).1.open(&mut first[..TAG_BYTES - 1].to_vec()), None, "shorter than a tag");
        let mut answerer = queue_pair_keys(1, 2).1;
        assert!(answerer.open(&mut first.clone()).is_some());
        assert_eq!(answerer.open(&mut first.clone()), None, "repeated");
    }

    #[test]
    fn both_ends_of_a_queue_pair_renew_their_keys_together() {
        let (mut offerer, mut answerer) = queue_pair_keys(1, 2);
        (offerer.outgoing.frames, answerer.incoming.frames) = (FRAMES_PER_KEY - 1, FRAMES_PER_KEY - 1);
        for number in 0..3 {
            let mut datagram = sealed_by(&mut offerer, &[number; 20]);
            assert_eq!(answerer.open(&mut datagram), Some(&[number; 20][..]));
        }
        assert_eq!(answerer.incoming.frames, 2);
    }
}
