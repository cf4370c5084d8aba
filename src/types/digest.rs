//! [`TableDigest`], which engines compare, and which a checkpoint records.

/// A checksum of an engine's tables. The engine's `digest_tables` returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableDigest {
    /// Names the method of the checksum. Only digests of one version are compared.
    pub version: u32,
    /// The checksum.
    pub value: u64,
}

impl TableDigest {
    /// Creates a digest.
    pub fn new(version: u32, value: u64) -> TableDigest {
        TableDigest { version, value }
    }
}
