//! Frames: the only code that turns bytes from another process into types.
//!
//! ```text
//! frame    | header 32 B | table: count messages of 64 B | body: the records or payloads, in the order of the table |
//!
//! header    0 magic       u32  "PLM1"
//!           4 len_bytes   u32  of the whole frame
//!           8 kind        u8   1 hello, 2 welcome, 3 reject, 4 peer, 5 request, 6 reply, 7 rdma handshake,
//!                            8 piece request, 9 piece reply, 10 incarnation, 11 founding, 12 heartbeat, 17 relay,
//!                            20 repair, 21 engine
//!           9 version     u8   of this layout: 1. Greetings state the wire versions of the sender
//!          10 count       u16  messages in the table
//!          12 reserved    16 B 0
//!          28 crc         u32  CRC32C of bytes 0..28 and the table
//! ```
//! The frame's checksum covers the table, and the records' own checksums cover the body. So every byte is verified, and
//! none is summed twice. All numbers are little-endian. `src/wire/clients.md` describes the messages of clients, and
//! `src/wire/nodes.md` the messages between nodes.

pub mod attach;
pub(crate) mod charter;
pub mod checkpoint;
pub mod client;
pub mod datagram;
pub mod engine;
pub mod ethernet;
pub mod founding;
pub mod frame;
pub(crate) mod heartbeat;
pub mod hello;
pub mod incarnation;
pub(crate) mod level;
pub(crate) mod node_settings;
pub mod peer;
pub mod rdma_handshake;
pub(crate) mod relay;
pub(crate) mod repair;
#[cfg(any(feature = "client", feature = "sim"))]
pub mod seal;
pub mod settings;

/// Reason why a reader rejected received bytes. Appears in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The magic number is wrong: these bytes are no frame.
    #[error("not a frame: begins with {0:#010x}")]
    Magic(u32),
    /// This build does not support the protocol version.
    #[error("protocol version {0} is not supported")]
    Version(u8),
    /// The length is below a header or beyond [`crate::limits::FRAME_BYTES_MAX`].
    #[error("a frame of {0} bytes is out of bounds")]
    Length(u32),
    /// The frame's checksum does not match.
    #[error("the frame's checksum does not match")]
    Checksum,
    /// The frame was not sealed by the other end of the connection, or is not the next one.
    #[error("the frame was changed on its way, or is not the next one")]
    Seal,
    /// The table and the body do not fill the frame's length exactly.
    #[error("the frame's parts do not add up to its length")]
    Truncated,
    /// The named field has an invalid value.
    #[error(fmt = describe_field)]
    Field(&'static str),
}

impl DecodeError {
    /// A reload has withdrawn the other end. Users match this enum, so it gains no variant.
    pub(crate) const WITHDRAWN: DecodeError = DecodeError::Field("withdrawn");
}

fn describe_field(name: &&'static str, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
    match DecodeError::Field(name) {
        DecodeError::WITHDRAWN => f.write_str("its certificate is withdrawn, or has another role"),
        _ => write!(f, "field {name} has an invalid value"),
    }
}

#[cfg(test)]
mod manual_tests;
#[cfg(test)]
mod tests;
