//! Identifies a device's contents by its first and its last MiB.

use super::DeviceContents;
use super::superblock::{DecodedSuperblock, EDGE_BYTES, META_BLOCK, Superblock};
use crate::io::unreadable::{SECTOR_BYTES, is_unreadable};

/// Set bits in the unused edges of a formatted device that count as damage. Every signature has more.
const FLIPPED_BITS_MAX: u32 = 7;

/// Length up to which noise that spreads from a destroyed superblock counts as damage.
const NOISE_BYTES_MAX: usize = 64 << 10;

/// Signature: name of the format, offset from the beginning of the device, and bytes.
type Signature = (&'static str, usize, &'static [u8]);

/// The most common signatures. Other contents are described by their first byte that is not zero.
const SIGNATURES: &[Signature] = &[
    ("a GUID partition table", 512, b"EFI PART"),
    ("a GUID partition table", 4096, b"EFI PART"),
    ("an ext2, ext3 or ext4 filesystem", 1080, &[0x53, 0xef]),
    ("an XFS filesystem", 0, b"XFSB"),
    ("a btrfs filesystem", 65_600, b"_BHRfS_M"),
    ("swap space", 4086, b"SWAPSPACE2"),
    ("an encrypted volume (LUKS)", 0, b"LUKS\xba\xbe"),
    ("a physical volume of LVM", 512, b"LABELONE"),
    ("a member of a RAID (md)", 4096, &[0xfc, 0x4e, 0x2b, 0xa9]),
    ("a member of a RAID (md)", 0, &[0xfc, 0x4e, 0x2b, 0xa9]),
    ("a FAT filesystem", 82, b"FAT32"),
    ("an NTFS filesystem", 3, b"NTFS    "),
    ("a partition table (MBR)", 510, &[0x55, 0xaa]),
];

/// Returns the device's length when it was formatted, or `None` without a valid superblock in its first MiB.
pub(super) fn formatted_bytes(head: &[u8]) -> Option<u64> {
    match Superblock::decode(&head[..META_BLOCK as usize]) {
        DecodedSuperblock::Good(superblock) => Some(superblock.device_bytes).filter(|bytes| *bytes >= 2 * EDGE_BYTES),
        _ => None,
    }
}

/// Like [`inspect`], for a device that may have refused sectors. They count as zeros if a superblock identifies a log.
/// Returns `None` otherwise, because they may hold anything.
pub(super) fn inspect_readable(head: &mut [u8], tail: &mut [u8]) -> Option<DeviceContents> {
    let mut is_whole = true;
    for sector in head.chunks_mut(SECTOR_BYTES).chain(tail.chunks_mut(SECTOR_BYTES)) {
        if is_unreadable(sector) {
            sector.fill(0);
            is_whole = false;
        }
    }
    Some(inspect(head, tail)).filter(|contents| is_whole || matches!(contents, DeviceContents::Log(_)))
}

/// Identifies a device's contents. `tail` are the last [`EDGE_BYTES`] that the device had when it was formatted.
pub(super) fn inspect(head: &[u8], tail: &[u8]) -> DeviceContents {
    let block = META_BLOCK as usize;
    let first = Superblock::decode(&head[..block]);
    let second = Superblock::decode(&tail[tail.len() - block..]);
    let rest_of_head = &head[block..];
    let rest_of_tail = &tail[..tail.len() - block];
    let set_bits: u32 = rest_of_head.iter().chain(rest_of_tail).map(|byte| byte.count_ones()).sum();
    let is_rest_blank = set_bits <= FLIPPED_BITS_MAX;
    let is_unclaimed = signature(head, 0).is_none() && !has_partition_table(tail);
    match (first, second) {
        (DecodedSuperblock::Blank, DecodedSuperblock::Blank) if set_bits == 0 => DeviceContents::Empty,
        (DecodedSuperblock::Version(version), _)
        | (DecodedSuperblock::Blank | DecodedSuperblock::Damaged, DecodedSuperblock::Version(version)) => {
            DeviceContents::Other(format!(
                "the log of a Plimsoll node, in version {version} of its layout, which this build does not read"
            ))
        }
        (DecodedSuperblock::Good(superblock), DecodedSuperblock::Good(other))
            if is_rest_blank && superblock != other =>
        {
            DeviceContents::Other(format!("two superblocks that differ: {} and {}", superblock.owner, other.owner))
        }
        (
            DecodedSuperblock::Good(superblock),
            DecodedSuperblock::Good(_) | DecodedSuperblock::Blank | DecodedSuperblock::Damaged,
        ) if is_rest_blank => DeviceContents::Log(superblock),
        // The copy at the end counts only if nobody else has begun to use the device.
        (DecodedSuperblock::Blank | DecodedSuperblock::Damaged, DecodedSuperblock::Good(superblock))
            if is_rest_blank =>
        {
            match signature(head, 0) {
                Some(name) => DeviceContents::Other(written_over(&superblock, name)),
                None => DeviceContents::Log(superblock),
            }
        }
        // Noise between both copies.
        (DecodedSuperblock::Good(superblock), DecodedSuperblock::Good(other))
            if is_unclaimed && superblock == other =>
        {
            DeviceContents::Log(superblock)
        }
        // Noise in one copy.
        (DecodedSuperblock::Good(superblock), other) | (other, DecodedSuperblock::Good(superblock))
            if is_rest_blank && is_unclaimed && !matches!(other, DecodedSuperblock::Version(_)) =>
        {
            DeviceContents::Log(superblock)
        }
        // Noise that spreads from one copy.
        (DecodedSuperblock::Unknown | DecodedSuperblock::Damaged, DecodedSuperblock::Good(superblock))
            if is_unclaimed && is_short_noise(rest_of_head.chunks(8).chain(rest_of_tail.chunks(8))) =>
        {
            DeviceContents::Log(superblock)
        }
        (DecodedSuperblock::Good(superblock), DecodedSuperblock::Unknown | DecodedSuperblock::Damaged)
            if is_unclaimed && is_short_noise(rest_of_tail.rchunks(8).chain(rest_of_head.rchunks(8))) =>
        {
            DeviceContents::Log(superblock)
        }
        (DecodedSuperblock::Good(superblock), _) => {
            let name = describe_head(head, block).or_else(|| describe_tail(tail)).unwrap_or_default();
            DeviceContents::Other(written_over(&superblock, &name))
        }
        _ => DeviceContents::Other(describe_head(head, 0).or_else(|| describe_tail(tail)).unwrap_or_default()),
    }
}

/// Returns whether these words of 8 bytes are a short run without a zero word, and then only zeros. The data of an
/// unknown format is longer, or has zeros between its fields.
fn is_short_noise<'a>(words: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut used = words.enumerate().filter(|(_, word)| *word != [0; 8]).enumerate();
    used.all(|(count, (place, _))| place == count && 8 * place < NOISE_BYTES_MAX)
}

/// Returns the only good superblock among any noise, unless another format has claimed the device. That is enough for
/// reading.
pub(super) fn surviving_superblock(head: &[u8], tail: &[u8]) -> Option<Superblock> {
    use DecodedSuperblock::{Good, Version};
    let block = META_BLOCK as usize;
    match [&head[..block], &tail[tail.len() - block..]].map(Superblock::decode) {
        _ if signature(head, 0).is_some() || has_partition_table(tail) => None,
        [Good(_) | Version(_), Good(_) | Version(_)] => None,
        [Good(superblock), _] | [_, Good(superblock)] => Some(superblock),
        _ => None,
    }
}

fn written_over(superblock: &Superblock, name: &str) -> String {
    format!("{}, and {name} that was written over it", superblock.owner)
}

fn has_partition_table(tail: &[u8]) -> bool {
    tail.windows(8).step_by(512).any(|window| window == b"EFI PART")
}

/// Describes the first MiB, from this byte on.
fn describe_head(head: &[u8], from: usize) -> Option<String> {
    let at = from + head[from..].iter().position(|byte| *byte != 0)?;
    Some(match signature(head, from) {
        Some(name) => name.to_owned(),
        None if head.starts_with(b"PLIMSOLL") && from == 0 => "a damaged superblock of a Plimsoll node".to_owned(),
        None => format!("something (byte {at} is {:#04x})", head[at]),
    })
}

/// Returns the name of a signature in the first MiB, from this byte on.
fn signature(head: &[u8], from: usize) -> Option<&'static str> {
    let stands = |(_, at, bytes): &&Signature| *at >= from && head[*at..].starts_with(bytes);
    SIGNATURES.iter().find(stands).map(|(name, ..)| *name)
}

fn describe_tail(tail: &[u8]) -> Option<String> {
    let at = tail.iter().position(|byte| *byte != 0)?;
    if has_partition_table(tail) {
        return Some("the backup of a GUID partition table, at its end".to_owned());
    }
    Some(format!("something at its end ({} bytes before it)", tail.len() - at))
}

const _: () = assert!(EDGE_BYTES > 65_600 + 8, "every signature lies in the first MiB");

#[cfg(test)]
mod tests {
    use super::super::superblock::tests::owner;
    use super::*;
    use crate::types::crc32c;

    const EDGE: usize = EDGE_BYTES as usize;

    fn blank() -> (Vec<u8>, Vec<u8>) {
        (vec![0; EDGE], vec![0; EDGE])
    }

    fn ours() -> (Superblock, Vec<u8>) {
        let superblock = Superblock::for_device(owner(1), 100 << 20, 512, 8 << 20, 5).expect("it is large enough");
        let mut block = vec![0; META_BLOCK as usize];
        superblock.encode(&mut block);
        (superblock, block)
    }

    fn other(head: &[u8], tail: &[u8]) -> String {
        match inspect(head, tail) {
            DeviceContents::Other(what) => what,
            held => panic!("{held:?}"),
        }
    }

    #[test]
    fn every_signature_is_named_and_any_byte_is_something() {
        for (name, at, bytes) in SIGNATURES {
            let (mut head, tail) = blank();
            head[*at..at + bytes.len()].copy_from_slice(bytes);
            assert_eq!(other(&head, &tail), *name, "at {at}");
        }
        for at in [0, 1, 4095, 4096, 300_000, EDGE - 1] {
            let (mut head, tail) = blank();
            head[at] = 0x17;
            assert_eq!(other(&head, &tail), format!("something (byte {at} is 0x17)"));
        }
        let (head, mut tail) = blank();
        tail[EDGE - 512..EDGE - 504].copy_from_slice(b"EFI PART");
        assert_eq!(other(&head, &tail), "the backup of a GUID partition table, at its end");
        tail[EDGE - 512..EDGE - 504].copy_from_slice(b"\0\0\0\0\0\0\0x");
        assert_eq!(other(&head, &tail), "something at its end (505 bytes before it)");
    }

    #[test]
    fn either_copy_of_the_superblock_is_enough_unless_something_was_written_over_the_device() {
        let (head, tail) = blank();
        assert_eq!(inspect(&head, &tail), DeviceContents::Empty);
        let (superblock, block) = ours();
        let (mut head, mut tail) = blank();
        head[..4096].copy_from_slice(&block);
        assert_eq!(inspect(&head, &tail), DeviceContents::Log(superblock));
        tail[EDGE - 4096..].copy_from_slice(&block);
        assert_eq!(inspect(&head, &tail), DeviceContents::Log(superblock));
        head[20] ^= 1;
        assert_eq!(inspect(&head, &tail), DeviceContents::Log(superblock));
        head[..4096].fill(0);
        assert_eq!(inspect(&head, &tail), DeviceContents::Log(superblock));
        // A new filesystem keeps the copy at the end, and puts its own signature into the block of the first copy.
        head[1080..1082].copy_from_slice(&[0x53, 0xef]);
        assert_eq!(other(&head, &tail), "an ext2, ext3 or ext4 filesystem");
        // This also holds if the first sector is unchanged.
        head[..4096].copy_from_slice(&block);
        head[512..520].copy_from_slice(b"EFI PART");
        let what = other(&head, &tail);
        assert!(what.contains("node 3") && what.contains("a GUID partition table"), "{what}");
        head[..4096].copy_from_slice(&block);
        head[65_600..65_608].copy_from_slice(b"_BHRfS_M");
        let what = other(&head, &tail);
        assert!(what.contains("node 3") && what.ends_with("a btrfs filesystem that was written over it"), "{what}");
    }

    #[test]
    fn different_or_damaged_copies_and_later_versions_are_reported() {
        let (superblock, block) = ours();
        let (mut head, mut tail) = blank();
        head[..4096].copy_from_slice(&block);
        let later = Superblock { format_id: 6, ..superblock };
        later.encode(&mut tail[EDGE - 4096..]);
        assert!(other(&head, &tail).contains("two superblocks that differ"));
        let (mut head, tail) = blank();
        head[..4096].copy_from_slice(&block);
        head[50] ^= 1;
        assert_eq!(other(&head, &tail), "a damaged superblock of a Plimsoll node");
        head[..4096].copy_from_slice(&block);
        head[12] = 9;
        let crc = crc32c(&head[12..512]);
        head[8..12].copy_from_slice(&crc.to_le_bytes());
        assert!(other(&head, &tail).contains("version 9"));
    }

    #[test]
    fn short_noise_at_one_end_hides_no_log_but_other_data_does() {
        let (superblock, block) = ours();
        for (noise, other_byte, is_log) in [
            (0..8192, None, true),
            (2 * EDGE - 8192..2 * EDGE, None, true),
            (0..EDGE / 2, None, false),
            (0..8192, Some(9000), false),
            (1024..2048, Some(5120), false),
        ] {
            let mut edges = [&block[..], &vec![0; 2 * EDGE - 8192], &block].concat();
            edges[noise.clone()].fill(7);
            if let Some(at) = other_byte {
                edges[at] = 0xff;
            }
            assert_eq!(inspect(&edges[..EDGE], &edges[EDGE..]) == DeviceContents::Log(superblock), is_log, "{noise:?}");
        }
    }

    #[test]
    fn damaged_byte_in_an_edge_hides_no_log() {
        let (superblock, block) = ours();
        for at in [0, 300_000, EDGE + 5, 2 * EDGE - 4096] {
            let mut edges = [&block[..], &vec![0; 2 * EDGE - 8192], &block].concat();
            edges[at] ^= 0xff;
            assert_eq!(inspect(&edges[..EDGE], &edges[EDGE..]), DeviceContents::Log(superblock), "at {at}");
            edges[if at == 0 { 0..8192 } else { 2 * EDGE - 8192..2 * EDGE }].fill(7);
            assert_eq!(surviving_superblock(&edges[..EDGE], &edges[EDGE..]), Some(superblock), "at {at}");
        }
    }
}
