//! A bundle: one data entry of shard 0 with the transactions of an engine that were ready together.
//!
//! ```text
//! entry        flags      FLAG_BUNDLE, in every part
//!              session    BUNDLE_SESSION
//!              epoch      of all transactions
//!              timestamp  of the last transaction; the timestamps are consecutive
//!              serial     upper half: the number of transactions; lower half: 0
//!
//! transaction  0 len_bytes  u32  at least 1
//!              4 stream     u32
//!              8 the transaction's bytes, then zeros to a multiple of 8
//! ```
//! A long transaction travels *alone*: the upper half of `serial` is 0, the lower half is its stream, and the payload
//! is the transaction itself. Only such an entry may have several parts.
//!
//! The *declaration* precedes the first bundle. It is a control entry with `FLAG_BUNDLE` that registers stream 0. Its
//! `serial` is the number of the engine's streams, from 1 to 65,536. A later declaration may raise that number.

pub(crate) use crate::limits::BUNDLE_SESSION;
use crate::limits::CLAIM_TIMESTAMP;
use crate::types::{ShardId, Stamp, Timestamp};

/// Length of the header of a packed transaction, and the alignment of its bytes.
pub(crate) const TRANSACTION_HEADER_BYTES: usize = 8;

/// The form of a bundle's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BundleShape {
    /// This number of transactions, each with a header.
    Packed(u32),
    /// One transaction of this stream, without a header.
    Alone(ShardId),
}

/// The fields of a bundle that stand in its entry's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BundleHead {
    /// The stamp of the last transaction.
    pub(crate) last: Stamp,
    pub(crate) shape: BundleShape,
}

/// A bundle whose payload matches its head.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bundle<'a> {
    head: BundleHead,
    payload: &'a [u8],
}

/// One transaction of a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BundledTransaction<'a> {
    pub(crate) stream: ShardId,
    pub(crate) stamp: Stamp,
    pub(crate) bytes: &'a [u8],
}

/// The transactions of a bundle, in the order of their stamps.
#[derive(Clone, Debug)]
pub(crate) struct BundledTransactions<'a> {
    next: Stamp,
    /// The stream of a transaction that travels alone.
    alone: Option<ShardId>,
    rest: &'a [u8],
}

/// The reason why an entry is no valid bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BundleError {
    #[error("the bundle's header has a stamp or a number of transactions that no engine issues")]
    Head,
    #[error("transaction {0} of the bundle is empty, is cut short, or has other padding than zeros")]
    Transaction(u32),
    #[error("the bundle has bytes after its last transaction")]
    Excess,
    #[error("the bundle has a transaction of stream {stream}, but the log has declared {streams} streams")]
    Stream { stream: ShardId, streams: u32 },
}

/// Returns the room that a transaction of this length takes in a packed bundle.
#[inline]
pub(crate) const fn packed_bytes(len_bytes: usize) -> usize {
    // `next_multiple_of` takes three times as many instructions.
    (len_bytes + 2 * TRANSACTION_HEADER_BYTES - 1) & !(TRANSACTION_HEADER_BYTES - 1)
}

/// Returns the header of a packed transaction.
#[inline]
pub(crate) fn transaction_header(stream: ShardId, len_bytes: usize) -> [u8; TRANSACTION_HEADER_BYTES] {
    (u64::from(stream.0) << 32 | len_bytes as u64).to_le_bytes()
}

/// Splits the first packed transaction off `bytes`. Returns its stream, its length, and its bytes with their padding.
#[inline]
fn split_transaction<'a>(bytes: &mut &'a [u8]) -> Option<(ShardId, usize, &'a [u8])> {
    let (header, rest) = bytes.split_first_chunk()?;
    let header = u64::from_le_bytes(*header);
    let len_bytes = header as u32 as usize;
    let (padded, rest) = rest.split_at_checked(packed_bytes(len_bytes) - TRANSACTION_HEADER_BYTES)?;
    *bytes = rest;
    Some((ShardId((header >> 32) as u32), len_bytes, padded))
}

impl BundleShape {
    /// The number of transactions.
    pub(crate) fn count(self) -> u32 {
        match self {
            BundleShape::Packed(count) => count,
            BundleShape::Alone(_) => 1,
        }
    }
}

impl BundleHead {
    /// Decodes the stamp and the `serial` of an entry's header.
    pub(crate) fn decode(last: Stamp, serial: u64) -> Result<BundleHead, BundleError> {
        let shape = match ((serial >> 32) as u32, serial as u32) {
            (0, stream) => BundleShape::Alone(ShardId(stream)),
            (count, 0) => BundleShape::Packed(count),
            _ => return Err(BundleError::Head),
        };
        let head = BundleHead { last, shape };
        let is_after_claim = last.timestamp.0 >= CLAIM_TIMESTAMP + u64::from(shape.count());
        if last.is_submittable() && is_after_claim { Ok(head) } else { Err(BundleError::Head) }
    }

    /// Returns the `serial` of the entry's header.
    pub(crate) fn serial(&self) -> u64 {
        match self.shape {
            BundleShape::Packed(count) => u64::from(count) << 32,
            BundleShape::Alone(stream) => u64::from(stream.0),
        }
    }

    /// The number of transactions.
    pub(crate) fn count(&self) -> u32 {
        self.shape.count()
    }

    /// The stamp of the first transaction.
    pub(crate) fn first(&self) -> Stamp {
        Stamp::new(self.last.epoch, Timestamp(self.last.timestamp.0 + 1 - u64::from(self.count())))
    }
}

impl<'a> Bundle<'a> {
    /// Checks a payload against its head, and against the number of streams that the log has declared.
    pub(crate) fn check(head: BundleHead, payload: &'a [u8], streams: u32) -> Result<Bundle<'a>, BundleError> {
        let highest = match head.shape {
            BundleShape::Packed(count) => check_packed(count, payload)?,
            BundleShape::Alone(_) if payload.is_empty() => return Err(BundleError::Transaction(0)),
            BundleShape::Alone(stream) => stream,
        };
        if highest.0 >= streams {
            return Err(BundleError::Stream { stream: highest, streams });
        }
        Ok(Bundle { head, payload })
    }

    /// Returns a bundle that this process has packed or checked.
    pub(crate) fn trusted(head: BundleHead, payload: &'a [u8]) -> Bundle<'a> {
        debug_assert_eq!(Bundle::check(head, payload, u32::MAX).map(drop), Ok(()), "the bundle is valid");
        Bundle { head, payload }
    }

    pub(crate) fn head(&self) -> BundleHead {
        self.head
    }

    pub(crate) fn payload(&self) -> &'a [u8] {
        self.payload
    }

    #[inline]
    pub(crate) fn transactions(&self) -> BundledTransactions<'a> {
        let alone = match self.head.shape {
            BundleShape::Packed(_) => None,
            BundleShape::Alone(stream) => Some(stream),
        };
        BundledTransactions { next: self.head.first(), alone, rest: self.payload }
    }
}

/// Checks that a payload consists of `count` packed transactions. Returns their highest stream.
fn check_packed(count: u32, mut payload: &[u8]) -> Result<ShardId, BundleError> {
    let mut highest = ShardId(0);
    for at in 0..count {
        let (stream, len_bytes, padded) = split_transaction(&mut payload).ok_or(BundleError::Transaction(at))?;
        let last_word = u64::from_le_bytes(*padded.last_chunk().ok_or(BundleError::Transaction(at))?);
        let padding = padded.len() - len_bytes;
        if (last_word.leading_zeros() as usize) < 8 * padding {
            return Err(BundleError::Transaction(at));
        }
        highest = highest.max(stream);
    }
    if payload.is_empty() { Ok(highest) } else { Err(BundleError::Excess) }
}

impl BundledTransactions<'_> {
    /// Skips the transactions up to a stamp.
    #[inline]
    pub(crate) fn after(mut self, known: Stamp) -> Self {
        while self.next <= known && self.next().is_some() {}
        self
    }
}

impl<'a> Iterator for BundledTransactions<'a> {
    type Item = BundledTransaction<'a>;

    #[inline]
    fn next(&mut self) -> Option<BundledTransaction<'a>> {
        let stamp = self.next;
        if let Some(stream) = self.alone.take() {
            return Some(BundledTransaction { stream, stamp, bytes: core::mem::take(&mut self.rest) });
        }
        let (stream, len_bytes, padded) = split_transaction(&mut self.rest)?;
        self.next.timestamp.0 += 1;
        Some(BundledTransaction { stream, stamp, bytes: &padded[..len_bytes] })
    }
}

/// Packs transactions as an engine's library does.
#[cfg(test)]
pub(crate) fn pack(transactions: &[(u32, &[u8])]) -> alloc::vec::Vec<u8> {
    let mut payload = alloc::vec::Vec::new();
    for (stream, bytes) in transactions {
        let end = payload.len() + packed_bytes(bytes.len());
        payload.extend(transaction_header(ShardId(*stream), bytes.len()));
        payload.extend(*bytes);
        payload.resize(end, 0);
    }
    payload
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::types::Epoch;

    fn stamp(timestamp: u64) -> Stamp {
        Stamp::new(Epoch(3), Timestamp(timestamp))
    }

    /// The stream, the timestamp and the bytes of a transaction.
    type Fields<'a> = (u32, u64, &'a [u8]);

    fn read(last: u64, serial: u64, payload: &[u8]) -> Result<Vec<Fields<'_>>, BundleError> {
        let head = BundleHead::decode(stamp(last), serial)?;
        assert_eq!(head.serial(), serial);
        let transactions = Bundle::check(head, payload, 8)?.transactions();
        Ok(transactions.map(|it| (it.stream.0, it.stamp.timestamp.0, it.bytes)).collect())
    }

    #[test]
    fn transactions_keep_their_streams_stamps_and_bytes() {
        let payload = pack(&[(7, b"a"), (0, b"12345678"), (2, b"123456789")]);
        assert_eq!(payload.len(), 16 + 16 + 24);
        let expected = [(7, 2, &b"a"[..]), (0, 3, b"12345678"), (2, 4, b"123456789")];
        assert_eq!(read(4, 3 << 32, &payload).unwrap(), expected);
        assert_eq!(read(2, 5, b"alone").unwrap(), [(5, 2, &b"alone"[..])]);
    }

    #[test]
    fn damaged_bundles_are_refused() {
        let payload = pack(&[(1, b"a"), (2, b"b")]);
        assert_eq!(read(2, 2 << 32, &payload), Err(BundleError::Head), "the first stamp is the claim's");
        assert_eq!(read(9, 2 << 32 | 1, &payload), Err(BundleError::Head));
        assert_eq!(read(u64::MAX, 2 << 32, &payload), Err(BundleError::Head));
        assert_eq!(read(9, 1 << 32, &payload), Err(BundleError::Excess));
        assert_eq!(read(9, 3 << 32, &payload), Err(BundleError::Transaction(2)));
        assert_eq!(read(9, 2 << 32, &payload[..31]), Err(BundleError::Transaction(1)));
        assert_eq!(read(9, 1 << 32, &pack(&[(1, b"")])), Err(BundleError::Transaction(0)));
        let mut padded = payload.clone();
        padded[9] = 1;
        assert_eq!(read(9, 2 << 32, &padded), Err(BundleError::Transaction(0)));
        let undeclared = Err(BundleError::Stream { stream: ShardId(8), streams: 8 });
        assert_eq!(read(9, 2 << 32, &pack(&[(8, b"a"), (2, b"b")])), undeclared);
        assert_eq!(read(9, 8, b"alone"), undeclared);
    }
}
