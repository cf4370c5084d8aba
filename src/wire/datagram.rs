//! Datagrams: the header before each frame or fragment, and the messages that manage a session.
//!
//! ```text
//! datagram  | header 48 B | body |
//!
//! header    0 magic               u32  "PLD1"
//!           4 kind                u8   1 hello, 2 welcome, 3 reject, 4 data, 5 fragment, 6 nack, 7 keepalive, 8 close,
//!                                      9 unknown session
//!           5 version             u8   of the protocol, as in every frame
//!           6 fragment            u16  5: its number; 6: the fragment of the bitmap's first bit
//!           8 session             u64  id that the receiver drew; 1: 0; 9: the unknown id
//!          16 number              u64  4 to 8: of this datagram within its session, from 0
//!          24 limit               u64  1, 2, 4 to 8: the receiver may number its own datagrams below this
//!          32 frame               u32  5, 6: the frame's number within the session; 0 follows the highest number
//!          36 frame_bytes         u32  4, 5, 6: of the whole frame
//!          40 fragment_bytes      u16  5, 6: of every fragment but the last, a multiple of 8
//!          42 reserved            u16  0
//!          44 crc                 u32  CRC32C of bytes 0..44 and of the body, except padding, frames and fragments
//!
//! hello     0 session             u64  that the sender drew; never 0
//! welcome   8 datagram_bytes_max  u32  the longest datagram that the sender receives
//!          12 received_bytes      u32  2: length of the hello on arrival
//!          16 greeting            96 B a whole frame of `wire::hello`
//!         112 padding                  zeros
//!
//! reject    0 greeting            96 B
//! data      0 frame                    the whole frame
//! fragment  0 bytes                    of the frame, from fragment * fragment_bytes on
//! nack      0 missing                  a bitmap, at most 256 B: bit i of byte b means fragment `fragment` + 8 b + i
//!
//! keepalive 0 probe               u32  not 0: asks for a keepalive with this echo
//!           4 echo                u32  not 0: the probe that this answers
//!           8 received_bytes      u32  length of that probe on arrival; 0 exactly if echo is
//!          12 missing_first       u16  the low bits of the first datagram number to repeat; 0 if missing_count is
//!          14 missing_count       u8   the count of numbers to repeat
//!          15 unrepeatable        u8   the count of datagrams just before this one that cannot be repeated
//!          16 padding                  zeros
//! ```
//! A repeated datagram has its first number, and the limit 0. Bytes 12..16 of a keepalive are 0 for a peer before wire
//! version 7.
//!
//! Close and unknown session have no body. Fields that a kind does not use are zero. Frames have checksums of their
//! own, which the receiver verifies once a frame is complete. All numbers are little-endian.

use crate::types::crc32c_of_parts;
use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::frame::{ROW_BYTES, VERSION};
use super::hello::{GREETING_BYTES, Greeting};
use crate::limits::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES};

/// Length of every datagram's header.
pub const HEADER_BYTES: usize = 48;

/// The first four bytes of every datagram: "PLD1", read as a little-endian number.
pub const MAGIC: u32 = u32::from_le_bytes(*b"PLD1");

/// The shortest fragment but for the last one of a frame, in bytes.
pub const FRAGMENT_BYTES_MIN: usize = 256;

/// The longest fragment, in bytes.
pub const FRAGMENT_BYTES_MAX: usize = 65_528;

/// Maximum number of fragments of one frame.
pub const FRAGMENTS_MAX: usize = FRAME_BYTES_MAX.div_ceil(FRAGMENT_BYTES_MIN);

/// The longest bitmap of a nack, in bytes.
pub const NACK_BYTES_MAX: usize = 256;

/// Length of a hello or welcome without its padding.
pub const HELLO_BYTES: usize = HEADER_BYTES + PARAMETERS_BYTES + GREETING_BYTES;

/// Length of a keepalive without its padding.
pub const KEEPALIVE_BYTES: usize = HEADER_BYTES + size_of::<Keepalive>();

/// Highest valid datagram number and limit. No session reaches it, and sums of two such numbers do not overflow.
pub const NUMBER_MAX: u64 = 1 << 62;

const PARAMETERS_BYTES: usize = size_of::<SessionParameters>();
const FRAME_BYTES_MIN: usize = FRAME_HEADER_BYTES + ROW_BYTES;
const CRC_OFFSET: usize = HEADER_BYTES - 4;

const HELLO: u8 = 1;
const WELCOME: u8 = 2;
const REJECT: u8 = 3;
const DATA: u8 = 4;
const FRAGMENT: u8 = 5;
const NACK: u8 = 6;
const KEEPALIVE: u8 = 7;
const CLOSE: u8 = 8;
const UNKNOWN_SESSION: u8 = 9;

#[derive(Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
struct DatagramHeader {
    magic: u32,
    kind: u8,
    version: u8,
    fragment: u16,
    session: u64,
    number: u64,
    limit: u64,
    frame: u32,
    frame_bytes: u32,
    fragment_bytes: u16,
    reserved: u16,
    crc: u32,
}

const _: () = assert!(size_of::<DatagramHeader>() == HEADER_BYTES);
const _: () = assert!(FRAGMENTS_MAX <= u16::MAX as usize + 1, "every fragment has a number");
const _: () = assert!(FRAGMENT_BYTES_MAX.is_multiple_of(8) && FRAGMENT_BYTES_MAX <= u16::MAX as usize);

/// Session, number and flow-control limit of a datagram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionHeader {
    /// The id that the receiver drew for the session; 0 in a hello.
    pub session: u64,
    /// The datagram's number within its session; 0 in hello, welcome, reject and unknown session.
    pub number: u64,
    /// The receiver may number its own datagrams below this; 0 in reject and unknown session.
    pub limit: u64,
}

/// Parameters that the two ends exchange when a session begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct SessionParameters {
    /// The id that the sender drew, never 0. Every datagram to the sender must name it.
    pub session: u64,
    /// The longest datagram that the sender receives, in bytes.
    pub datagram_bytes_max: u32,
    /// In a welcome, the length of the hello on arrival; in a hello 0.
    pub received_bytes: u32,
}

/// Division of a frame into fragments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fragmentation {
    /// The frame's number within the session.
    pub frame: u32,
    /// The frame's length in bytes: more than one fragment.
    pub frame_bytes: u32,
    /// Length of every fragment but the last, in bytes.
    pub fragment_bytes: u16,
}

impl Fragmentation {
    /// Returns the number of fragments: at least two.
    pub fn fragments(&self) -> usize {
        (self.frame_bytes as usize).div_ceil(usize::from(self.fragment_bytes).max(1))
    }

    /// Returns the byte range of a fragment within the frame.
    pub fn range(&self, fragment: usize) -> core::ops::Range<usize> {
        let from = fragment * usize::from(self.fragment_bytes);
        from..(from + usize::from(self.fragment_bytes)).min(self.frame_bytes as usize)
    }

    fn check(&self) -> Result<(), DecodeError> {
        let (frame_bytes, fragment_bytes) = (self.frame_bytes as usize, usize::from(self.fragment_bytes));
        if !(FRAGMENT_BYTES_MIN..=FRAGMENT_BYTES_MAX).contains(&fragment_bytes) || !fragment_bytes.is_multiple_of(8) {
            return Err(DecodeError::Field("fragment_bytes"));
        }
        if frame_bytes <= fragment_bytes || frame_bytes > FRAME_BYTES_MAX {
            return Err(DecodeError::Field("frame_bytes"));
        }
        Ok(())
    }
}

/// Keeps a session alive, carries [`SessionHeader::limit`], and probes the path's MTU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct Keepalive {
    /// Not 0: asks for a keepalive with this `echo`.
    pub probe: u32,
    /// Not 0: the probe that this answers.
    pub echo: u32,
    /// Length of that probe on arrival, in bytes; 0 exactly if `echo` is.
    pub received_bytes: u32,
    /// The fields `missing_first`, `missing_count` and `unrepeatable`.
    #[doc(hidden)]
    pub reserved: u32,
}

impl Keepalive {
    /// Returns a keepalive that requests these datagrams again, or the last 255 of them.
    pub(crate) fn requesting(numbers: core::ops::Range<u64>) -> Keepalive {
        let count = u8::try_from(numbers.end - numbers.start).unwrap_or(u8::MAX);
        let first = numbers.end - u64::from(count);
        Keepalive { reserved: u32::from(count) << 16 | u32::from(first as u16), ..Keepalive::default() }
    }

    /// Returns the requested datagram numbers, if there are any. `next` is the number of the next datagram to send.
    pub(crate) fn requested(&self, next: u64) -> Option<core::ops::Range<u64>> {
        let first = next.checked_sub((next as u16).wrapping_sub(self.reserved as u16).into())?;
        let count = (self.reserved >> 16) as u8;
        (count > 0).then(|| first..first + u64::from(count))
    }

    /// States that this many datagrams just before the keepalive cannot be repeated.
    pub(crate) fn after_unrepeatable(self, count: u64) -> Keepalive {
        Keepalive { reserved: self.reserved | (count.min(u8::MAX.into()) as u32) << 24, ..self }
    }

    /// Returns how many datagrams just before the keepalive cannot be repeated.
    pub(crate) fn unrepeatable(&self) -> u64 {
        (self.reserved >> 24).into()
    }
}

/// Content of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum Body<'a> {
    /// Requests a session.
    Hello(SessionParameters, Greeting),
    /// Accepts a hello.
    Welcome(SessionParameters, Greeting),
    /// Rejects a hello.
    Reject(Greeting),
    /// A whole frame. The receiver still has to verify its checksums.
    Data(&'a [u8]),
    /// A fragment of a frame.
    Fragment { cut: Fragmentation, fragment: usize, bytes: &'a [u8] },
    /// Requests missing fragments. The first bit of the bitmap `missing` stands for the fragment `first`.
    Nack { cut: Fragmentation, first: usize, missing: &'a [u8] },
    /// Keeps the session alive.
    Keepalive(Keepalive),
    /// Ends the session.
    Close,
    /// Reports that the sender does not know the named session.
    UnknownSession,
}

/// Decodes a whole datagram. Verifies everything except the content of frames and fragments.
#[inline]
pub fn decode(datagram: &[u8]) -> Result<(SessionHeader, Body<'_>), DecodeError> {
    let Some((head, body)) = datagram.split_first_chunk::<HEADER_BYTES>() else {
        return Err(DecodeError::Truncated);
    };
    let header: DatagramHeader = bytemuck::pod_read_unaligned(head);
    if header.magic != MAGIC {
        return Err(DecodeError::Magic(header.magic));
    }
    if header.version != VERSION {
        return Err(DecodeError::Version(header.version));
    }
    let covered = match header.kind {
        HELLO | WELCOME => body.get(..PARAMETERS_BYTES + GREETING_BYTES),
        KEEPALIVE => body.get(..size_of::<Keepalive>()),
        REJECT => Some(body).filter(|body| body.len() == GREETING_BYTES),
        CLOSE | UNKNOWN_SESSION => Some(body).filter(|body| body.is_empty()),
        NACK => Some(body).filter(|body| (1..=NACK_BYTES_MAX).contains(&body.len())),
        _ => Some(&[][..]),
    };
    let covered = covered.ok_or(DecodeError::Truncated)?;
    if checksum(head, covered) != header.crc {
        return Err(DecodeError::Checksum);
    }
    let place = SessionHeader { session: header.session, number: header.number, limit: header.limit };
    let read = decode_body(&header, body, covered)?;
    // Unused fields must be zero, so encoding the header again must give the same bytes.
    if (DatagramHeader { crc: header.crc, ..header_of(place, &read) }) != header {
        return Err(DecodeError::Field("reserved"));
    }
    check_session(&header, &read)?;
    Ok((place, read))
}

#[inline]
fn decode_body<'a>(header: &DatagramHeader, body: &'a [u8], covered: &'a [u8]) -> Result<Body<'a>, DecodeError> {
    let cut =
        Fragmentation { frame: header.frame, frame_bytes: header.frame_bytes, fragment_bytes: header.fragment_bytes };
    Ok(match header.kind {
        HELLO | WELCOME => {
            check_padding(&body[covered.len()..])?;
            decode_greeting(header.kind, covered)?
        }
        REJECT => match Greeting::decode(body)? {
            greeting @ Greeting::Reject(_) => Body::Reject(greeting),
            _ => return Err(DecodeError::Field("kind")),
        },
        DATA => {
            if body.len() != header.frame_bytes as usize {
                return Err(DecodeError::Truncated);
            }
            if !(FRAME_BYTES_MIN..=FRAME_BYTES_MAX).contains(&body.len()) {
                return Err(DecodeError::Length(header.frame_bytes));
            }
            Body::Data(body)
        }
        FRAGMENT => {
            cut.check()?;
            let fragment = usize::from(header.fragment);
            if fragment >= cut.fragments() {
                return Err(DecodeError::Field("fragment"));
            }
            if cut.range(fragment).len() != body.len() {
                return Err(DecodeError::Truncated);
            }
            Body::Fragment { cut, fragment, bytes: body }
        }
        NACK => {
            cut.check()?;
            let first = usize::from(header.fragment);
            let missing = covered;
            let mut bits = (0..missing.len() * 8).filter(|&bit| missing[bit / 8] >> (bit % 8) & 1 == 1);
            let last = bits.next_back().ok_or(DecodeError::Field("missing"))?;
            if first + last >= cut.fragments() {
                return Err(DecodeError::Field("missing"));
            }
            Body::Nack { cut, first, missing }
        }
        KEEPALIVE => {
            check_padding(&body[covered.len()..])?;
            let keepalive: Keepalive = bytemuck::pod_read_unaligned(covered);
            let has_first_without_count = (1..1 << 16).contains(&(keepalive.reserved & 0xff_ffff));
            if has_first_without_count || (keepalive.echo == 0) != (keepalive.received_bytes == 0) {
                return Err(DecodeError::Field("echo"));
            }
            Body::Keepalive(keepalive)
        }
        CLOSE => Body::Close,
        UNKNOWN_SESSION => Body::UnknownSession,
        _ => return Err(DecodeError::Field("kind")),
    })
}

fn decode_greeting<'a>(kind: u8, bytes: &[u8]) -> Result<Body<'a>, DecodeError> {
    let (parameters, greeting) = bytes.split_at(PARAMETERS_BYTES);
    let parameters: SessionParameters = bytemuck::pod_read_unaligned(parameters);
    let greeting = Greeting::decode(greeting)?;
    match greeting {
        Greeting::Hello(_) if kind == HELLO && parameters.received_bytes != 0 => {
            Err(DecodeError::Field("received_bytes"))
        }
        Greeting::Hello(hello) if kind == HELLO && hello.node.is_none() => Err(DecodeError::Field("node")),
        Greeting::Hello(_) if kind == HELLO => Ok(Body::Hello(parameters, greeting)),
        Greeting::Welcome(_) if kind == WELCOME => Ok(Body::Welcome(parameters, greeting)),
        _ => Err(DecodeError::Field("kind")),
    }
}

#[inline]
fn check_session(header: &DatagramHeader, body: &Body<'_>) -> Result<(), DecodeError> {
    if (header.session == 0) != matches!(body, Body::Hello(..)) {
        return Err(DecodeError::Field("session"));
    }
    if let Body::Hello(parameters, _) | Body::Welcome(parameters, _) = body
        && parameters.session == 0
    {
        return Err(DecodeError::Field("session"));
    }
    if header.number > NUMBER_MAX || header.limit > NUMBER_MAX {
        return Err(DecodeError::Field("number"));
    }
    Ok(())
}

fn check_padding(padding: &[u8]) -> Result<(), DecodeError> {
    if padding.iter().all(|&byte| byte == 0) { Ok(()) } else { Err(DecodeError::Field("padding")) }
}

/// Returns the header of a datagram with this body, checksum included. [`encode_body`] writes the body itself, except
/// for frames and fragments: the link sends those from where they are.
pub fn encode_header(place: SessionHeader, body: &Body<'_>) -> [u8; 48] {
    let header = header_of(place, body);
    if matches!(body, Body::Data(_) | Body::Fragment { .. } | Body::Close | Body::UnknownSession) {
        return add_checksum(header, &[]);
    }
    let mut covered = [0; NACK_BYTES_MAX];
    let covered_bytes = encode_body(body, &mut covered);
    add_checksum(header, &covered[..covered_bytes])
}

/// Returns the header without its checksum.
#[inline]
fn header_of(place: SessionHeader, body: &Body<'_>) -> DatagramHeader {
    let SessionHeader { session, number, limit } = place;
    let header = DatagramHeader { magic: MAGIC, version: VERSION, session, number, limit, ..DatagramHeader::default() };
    let cut = |kind, cut: &Fragmentation, fragment: usize| DatagramHeader {
        kind,
        fragment: fragment as u16,
        frame: cut.frame,
        frame_bytes: cut.frame_bytes,
        fragment_bytes: cut.fragment_bytes,
        ..header
    };
    match body {
        Body::Hello(..) => DatagramHeader { kind: HELLO, number: 0, ..header },
        Body::Welcome(..) => DatagramHeader { kind: WELCOME, number: 0, ..header },
        Body::Reject(_) => DatagramHeader { kind: REJECT, number: 0, limit: 0, ..header },
        Body::Data(frame) => DatagramHeader { kind: DATA, frame_bytes: frame.len() as u32, ..header },
        Body::Fragment { cut: of, fragment, .. } => cut(FRAGMENT, of, *fragment),
        Body::Nack { cut: of, first, .. } => cut(NACK, of, *first),
        Body::Keepalive(_) => DatagramHeader { kind: KEEPALIVE, ..header },
        Body::Close => DatagramHeader { kind: CLOSE, ..header },
        Body::UnknownSession => DatagramHeader { kind: UNKNOWN_SESSION, number: 0, limit: 0, ..header },
    }
}

/// Returns the header for [`Body::Data`] with a frame of `frame_bytes` that lies in several pieces.
pub fn encode_data_header(place: SessionHeader, frame_bytes: usize) -> [u8; 48] {
    add_checksum(DatagramHeader { frame_bytes: frame_bytes as u32, ..header_of(place, &Body::Data(&[])) }, &[])
}

fn add_checksum(mut header: DatagramHeader, covered: &[u8]) -> [u8; 48] {
    header.crc = checksum(bytemuck::bytes_of(&header), covered);
    bytemuck::cast(header)
}

/// Writes the body without padding and returns its length. Returns 0 for frames and fragments.
///
/// # Panics
/// If `into` is shorter than [`NACK_BYTES_MAX`].
pub fn encode_body(body: &Body<'_>, into: &mut [u8]) -> usize {
    assert!(into.len() >= NACK_BYTES_MAX, "every body fits");
    let mut put = |at: usize, bytes: &[u8]| {
        into[at..at + bytes.len()].copy_from_slice(bytes);
        at + bytes.len()
    };
    match body {
        Body::Hello(parameters, greeting) | Body::Welcome(parameters, greeting) => {
            let at = put(0, bytemuck::bytes_of(parameters));
            put(at, &greeting.encode())
        }
        Body::Reject(greeting) => put(0, &greeting.encode()),
        Body::Nack { missing, .. } => put(0, missing),
        Body::Keepalive(keepalive) => put(0, bytemuck::bytes_of(keepalive)),
        Body::Data(_) | Body::Fragment { .. } | Body::Close | Body::UnknownSession => 0,
    }
}

#[inline]
fn checksum(header: &[u8], covered: &[u8]) -> u32 {
    crc32c_of_parts(header.first_chunk::<CRC_OFFSET>().expect("the header is whole"), covered)
}

const _: () =
    assert!(PARAMETERS_BYTES + GREETING_BYTES <= NACK_BYTES_MAX, "every covered body fits the buffer for a bitmap");

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use alloc::vec;
    use alloc::vec::Vec;

    use super::*;
    use crate::types::{ClusterId, LaneId, NodeId, StoreId, crc32c, crc32c_append};
    use crate::wire::hello::{Extensions, Hello, HelloError, Welcome};

    const PLACE: SessionHeader = SessionHeader { session: 9, number: 4, limit: 70 };
    const CUT: Fragmentation = Fragmentation { frame: 3, frame_bytes: 1000, fragment_bytes: 256 };

    fn write(place: SessionHeader, body: &Body<'_>, rest: &[u8]) -> Vec<u8> {
        let mut drawn = [0; NACK_BYTES_MAX];
        let drawn_bytes = encode_body(body, &mut drawn);
        [&encode_header(place, body)[..], &drawn[..drawn_bytes], rest].concat()
    }

    fn reseal(bytes: &mut [u8], covered: usize) {
        let crc = crc32c_append(crc32c(&bytes[..CRC_OFFSET]), &bytes[HEADER_BYTES..covered]);
        bytes[CRC_OFFSET..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    }

    fn hello() -> (SessionHeader, Body<'static>) {
        let hello = Hello {
            cluster: ClusterId(1),
            node: Some(NodeId(2)),
            store: StoreId(3),
            to: Some(NodeId(4)),
            lane: LaneId(0),
            lanes: 1,
            extensions: Extensions::CLIENT,
        };
        let parameters = SessionParameters { session: 5, datagram_bytes_max: 1472, received_bytes: 0 };
        (SessionHeader { session: 0, number: 0, limit: 48 }, Body::Hello(parameters, Greeting::Hello(hello)))
    }

    fn all() -> Vec<(SessionHeader, Body<'static>, Vec<u8>)> {
        static FRAME: [u8; 200] = [7; 200];
        let (to_nobody, hello) = hello();
        let parameters = SessionParameters { session: 5, datagram_bytes_max: 1472, received_bytes: 1200 };
        let welcome = Greeting::Welcome(Welcome {
            node: NodeId(2),
            store: StoreId(3),
            lane: LaneId(0),
            lanes: 1,
            shards: 1,
            extensions: Extensions::CLIENT,
        });
        let unnumbered = SessionHeader { number: 0, ..PLACE };
        let bare = SessionHeader { limit: 0, ..unnumbered };
        assert_eq!((CUT.fragments(), CUT.range(3)), (4, 768..1000));
        let bodies = [
            (to_nobody, hello, vec![0; 300]),
            (unnumbered, Body::Welcome(parameters, welcome), vec![0; 1]),
            (bare, Body::Reject(Greeting::Reject(HelloError::TooManyClients)), vec![]),
            (PLACE, Body::Data(&FRAME), FRAME.to_vec()),
            (PLACE, Body::Nack { cut: CUT, first: 1, missing: &[0b101] }, vec![]),
            (PLACE, Body::Keepalive(Keepalive { probe: 1, echo: 2, received_bytes: 64, reserved: 0 }), vec![0; 40]),
            (PLACE, Body::Close, vec![]),
            (bare, Body::UnknownSession, vec![]),
        ];
        bodies.into_iter().collect()
    }

    #[test]
    fn datagrams_round_trip() {
        let all = all();
        for (place, body, rest) in &all {
            let bytes = write(*place, body, rest);
            assert_eq!(decode(&bytes), Ok((*place, *body)));
        }
        assert_eq!(all.len(), 8);
        let bytes = [7; 232];
        let body = Body::Fragment { cut: CUT, fragment: 3, bytes: &bytes };
        assert_eq!(decode(&write(PLACE, &body, &bytes)), Ok((PLACE, body)));
        assert_eq!(encode_data_header(PLACE, 200), encode_header(PLACE, &Body::Data(&[7; 200])));
    }

    /// A flip of any bit in the header or in a covered body must be detected.
    #[test]
    fn flipped_bits_and_truncation_are_detected() {
        for (place, body, rest) in all() {
            let whole = write(place, &body, &rest);
            let covered = if matches!(body, Body::Data(_)) { HEADER_BYTES } else { whole.len() };
            for bit in 0..covered * 8 {
                let mut bytes = whole.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&bytes).is_err(), "{body:?}, bit {bit}");
            }
            for len in 0..HEADER_BYTES {
                assert_eq!(decode(&whole[..len]), Err(DecodeError::Truncated));
            }
        }
    }

    /// A valid checksum does not make invalid fields acceptable.
    #[test]
    fn invalid_fields_are_rejected() {
        let body = Body::Fragment { cut: CUT, fragment: 3, bytes: &[] };
        let fragment = write(PLACE, &body, &[7; 232]);
        let with = |at: usize, value: &[u8]| {
            let mut bytes = fragment.clone();
            bytes[at..at + value.len()].copy_from_slice(value);
            reseal(&mut bytes, HEADER_BYTES);
            decode(&bytes).map(|_| ())
        };
        assert_eq!(with(0, b"PLD1"), Ok(()));
        assert_eq!(with(0, b"PLD2"), Err(DecodeError::Magic(u32::from_le_bytes(*b"PLD2"))));
        assert_eq!(with(5, &[9]), Err(DecodeError::Version(9)));
        for kind in [0, 10, 255] {
            assert_eq!(with(4, &[kind]), Err(DecodeError::Field("kind")));
        }
        assert_eq!(with(6, &[4, 0]), Err(DecodeError::Field("fragment")));
        assert_eq!(with(6, &[2, 0]), Err(DecodeError::Truncated));
        assert_eq!(with(8, &[0; 8]), Err(DecodeError::Field("session")));
        assert_eq!(with(16, &u64::MAX.to_le_bytes()), Err(DecodeError::Field("number")));
        assert_eq!(with(24, &u64::MAX.to_le_bytes()), Err(DecodeError::Field("number")));
        assert_eq!(with(36, &256_u32.to_le_bytes()), Err(DecodeError::Field("frame_bytes")));
        assert_eq!(with(36, &u32::MAX.to_le_bytes()), Err(DecodeError::Field("frame_bytes")));
        for fragment_bytes in [0_u16, 8, 248, 257, u16::MAX] {
            assert_eq!(with(40, &fragment_bytes.to_le_bytes()), Err(DecodeError::Field("fragment_bytes")));
        }
        assert_eq!(with(42, &[1]), Err(DecodeError::Field("reserved")));
    }

    #[test]
    fn a_nack_names_existing_fragments() {
        let ask = |first: usize, missing: &[u8]| {
            let mut bytes = [&encode_header(PLACE, &Body::Close)[..], missing].concat();
            let like = encode_header(PLACE, &Body::Nack { cut: CUT, first, missing: &[1] });
            bytes[..HEADER_BYTES].copy_from_slice(&like);
            let covered = bytes.len();
            reseal(&mut bytes, covered);
            decode(&bytes).map(|_| ())
        };
        assert_eq!(ask(0, &[0b1111]), Ok(()));
        assert_eq!(ask(3, &[0b1]), Ok(()));
        assert_eq!(ask(3, &[0b10]), Err(DecodeError::Field("missing")));
        assert_eq!(ask(0, &[0, 1]), Err(DecodeError::Field("missing")));
        assert_eq!(ask(0, &[0]), Err(DecodeError::Field("missing")));
        assert_eq!(ask(0, &[]), Err(DecodeError::Truncated));
        assert_eq!(ask(0, &[1; NACK_BYTES_MAX + 1]), Err(DecodeError::Truncated));
    }
}
