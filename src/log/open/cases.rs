//! Every case in which a scan does not find the next batch, and the answer to it.
//!
//! A later batch *proves* that the expected batch had been durable if it is whole, and its header says that the
//! expected batch was durable when the later batch was sealed. The payloads of a torn write stay after the end, and may
//! hold any header. So nothing but a proof, or a header that names the checksum of the last good batch, keeps a log
//! from opening there. The exception is the log's [mark](crate::log::ClosingMark).
//!
//! A proof counts only if it names its own place, and its incarnation is at least the last good batch's. Within a torn
//! batch it needs a higher incarnation than that batch.

use crate::log::open::scan::{BatchStatus, Evidence};

/// The content of the position where the next batch should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// Zeros, or the old data of a circular log.
    Nothing,
    /// No valid header, damaged records, or an orphaned batch.
    Garbage,
    /// A few sectors that the device refuses to read.
    Unreadable,
    /// Enough such sectors to hide any number of proofs.
    AllUnreadable,
    /// Anything else of this version, although the log is known to have had the next batch.
    Vanished,
    /// A batch of another log, after a good batch.
    Foreign,
    /// A batch of another log, where the first batch should be.
    ForeignFirst,
    /// A batch of another format version that follows the last good batch.
    Version,
}

/// The answer to a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum EndKind {
    /// Nothing more was written.
    Clean,
    /// The last write is incomplete, and is cut off.
    Torn,
    /// The rest is cut off like a torn write, but the node asks its peers what it may have lost.
    Doubtful,
    /// Data that had been durable is damaged. The scan goes on after it.
    Damaged,
    /// Data that had been durable, or may have been, is not readable. The log does not open.
    Corrupt,
    /// The disk holds another log.
    Foreign,
    /// The log has another format version.
    Version,
}

/// A row of the table: the contents, whether there is a proof, whether the node has peers, and the answer. `None`
/// matches both values.
type RecoveryCase = (&'static [Content], Option<bool>, Option<bool>, EndKind);

const CASES: [RecoveryCase; 11] = {
    use Content::{AllUnreadable, Foreign, ForeignFirst, Garbage, Nothing, Unreadable, Vanished, Version};
    const NO_BATCH: &[Content] = &[Nothing, Garbage, Unreadable, AllUnreadable, Vanished, Foreign, ForeignFirst];
    [
        (&[Nothing], Some(false), None, EndKind::Clean),
        (&[Garbage, Foreign], Some(false), None, EndKind::Torn),
        (&[Unreadable], Some(false), Some(false), EndKind::Torn),
        (&[Unreadable], Some(false), Some(true), EndKind::Doubtful),
        (&[AllUnreadable], Some(false), None, EndKind::Corrupt),
        (&[Vanished], Some(false), Some(true), EndKind::Doubtful),
        (&[Vanished], Some(false), Some(false), EndKind::Corrupt),
        (&[ForeignFirst], Some(false), None, EndKind::Foreign),
        (NO_BATCH, Some(true), Some(true), EndKind::Damaged),
        (NO_BATCH, Some(true), Some(false), EndKind::Corrupt),
        (&[Version], None, None, EndKind::Version),
    ]
};

/// Returns the answer of each row that matches.
fn answers(content: Content, has_proof: bool, has_peers: bool) -> impl Iterator<Item = EndKind> {
    CASES.into_iter().filter_map(move |(contents, proof, peers, answer)| {
        let matches = proof.is_none_or(|it| it == has_proof) && peers.is_none_or(|it| it == has_peers);
        (matches && contents.contains(&content)).then_some(answer)
    })
}

/// Looks a case up in the table.
pub(in crate::log) fn decide(evidence: &Evidence, has_peers: bool) -> EndKind {
    let content = match evidence.status {
        BatchStatus::Good(_) => unreachable!("a good batch does not end a log"),
        BatchStatus::Version(_) => Content::Version,
        BatchStatus::Foreign(_) if evidence.first => Content::ForeignFirst,
        BatchStatus::Unreadable { is_long: true } => Content::AllUnreadable,
        _ if evidence.is_short => Content::Vanished,
        BatchStatus::Blank | BatchStatus::Stale => Content::Nothing,
        BatchStatus::Garbage | BatchStatus::Torn { .. } | BatchStatus::Orphaned => Content::Garbage,
        BatchStatus::Unreadable { is_long: false } => Content::Unreadable,
        BatchStatus::Foreign(_) => Content::Foreign,
    };
    answers(content, evidence.proof.is_some(), has_peers).next().expect("the table has every case")
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn every_case_has_exactly_one_answer_and_none_cuts_off_proven_data() {
        use Content::{AllUnreadable, Foreign, ForeignFirst, Garbage, Nothing, Unreadable, Vanished, Version};
        for content in [Nothing, Garbage, Unreadable, AllUnreadable, Vanished, Foreign, ForeignFirst, Version] {
            for (has_proof, has_peers) in [(false, false), (false, true), (true, false), (true, true)] {
                let found: Vec<EndKind> = answers(content, has_proof, has_peers).collect();
                let case = alloc::format!("{content:?}, proof {has_proof}, peers {has_peers}: {found:?}");
                let [answer] = found[..] else { panic!("{case}") };
                assert!(!has_proof || !matches!(answer, EndKind::Clean | EndKind::Torn | EndKind::Doubtful), "{case}");
                assert!(has_peers || !matches!(answer, EndKind::Doubtful | EndKind::Damaged), "{case}");
            }
        }
    }
}
