//! Tables of fixed rows in stored or received bytes.

use bytemuck::AnyBitPattern;

/// Returns the whole rows in `bytes`, which need not be aligned.
pub(crate) fn read_rows<Row: AnyBitPattern>(bytes: &[u8]) -> impl Iterator<Item = Row> {
    bytes.chunks_exact(size_of::<Row>()).map(bytemuck::pod_read_unaligned)
}
