//! Attachment of an engine thread in another process: one packet each way over a Unix `SOCK_SEQPACKET` socket. A
//! welcome carries descriptors: the rings' memory, the eventfd that wakes the lane, and the memory of the lane's
//! doorbell. A lane without a doorbell omits the third descriptor.
//!
//! ```text
//! hello    0 magic             u32  "PLR1"
//!          4 version           u32  1
//!          8 cluster           u64
//!         16 session           u64
//!         24 submit_bytes      u64  size of the submit ring
//!         32 completion_bytes  u64  size of the completion ring
//!         40 shard             u32
//!         44 reserved               0
//!
//! reply    0 magic             u32
//!          4 code              u32  0 welcome, else the reason of an AttachRejection
//!          8 detail            u64  of a welcome: the node's wire version in the low byte, and its history above;
//!                                   0 before wire version 5
//!         16 checkpoints            the path of the directory with the node's checkpoints
//! ```
//! Both ends are on one host, so numbers are in its byte order.
//!
//! The codes of rejections are 1 cluster, 2 shard, 3 held, 4 sizes, 5 session, 6 stopping, 7 system, 8 version,
//! 9 memory and 10 user. `detail` is the node's cluster for code 1, the number of shards for code 2, and the uid for
//! code 10. For code 9 it has the used MiB in its upper half, and the limit in its lower half.
//!
//! Since wire version 7, an engine may send "PLD1" instead of a hello. The welcome then has no descriptors, and the id
//! of the node's data directory (`u64`) in place of the path.

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::hello::Versions;
use crate::types::{ClusterId, FoundingId, ShardId};

const MAGIC: u32 = u32::from_le_bytes(*b"PLR1");
const VERSION: u32 = 1;

/// The packet that asks for the id of the node's data directory.
pub(crate) const DIRECTORY_QUESTION: &[u8] = b"PLD1";

/// Length of a hello.
pub const HELLO_BYTES: usize = 64;

/// Length of a reply without the path.
pub const REPLY_BYTES: usize = 16;

/// Maximum length of the path in a reply.
pub const PATH_BYTES_MAX: usize = 4096;

/// Request of an engine thread for a pair of rings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttachHello {
    /// The cluster that the thread expects.
    pub cluster: ClusterId,
    /// The shard that it submits to.
    pub shard: ShardId,
    /// The session that its records carry; not 0.
    pub session: u64,
    /// Size of the submit ring in bytes.
    pub submit_bytes: u64,
    /// Size of the completion ring in bytes.
    pub completion_bytes: u64,
}

/// A node's statement about itself in a welcome. A node of an earlier release states nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeGreeting {
    pub(crate) wire_version: u8,
    /// See [`history_of`]. 0 if the node does not know its founding yet.
    pub(crate) history: u64,
}

/// Returns the number by which engines tell two foundings of a cluster apart. It has 56 bits, and is never 0.
pub(crate) fn history_of(founding: FoundingId) -> u64 {
    (founding.get() & u64::MAX >> 8).max(1)
}

impl NodeGreeting {
    /// Returns the greeting of a node of this build.
    pub(crate) fn new(founding: Option<FoundingId>) -> NodeGreeting {
        NodeGreeting { wire_version: Versions::OWN.wire_max, history: founding.map_or(0, history_of) }
    }

    /// Returns a welcome without its path.
    pub(crate) fn encode(&self) -> [u8; REPLY_BYTES] {
        let detail = self.history << 8 | u64::from(self.wire_version);
        bytemuck::cast(AttachReplyRow { magic: MAGIC, code: 0, detail })
    }

    /// Reads the greeting in a packet that [`decode_reply`] has accepted as a welcome.
    pub(crate) fn of_welcome(packet: &[u8]) -> NodeGreeting {
        let row: AttachReplyRow = bytemuck::pod_read_unaligned(&packet[..REPLY_BYTES]);
        NodeGreeting { wire_version: row.detail as u8, history: row.detail >> 8 }
    }
}

/// Reason why a node rejects an attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum AttachRejection {
    /// The node belongs to another cluster.
    #[error("the node belongs to cluster {:016x}; check the cluster's name and the socket's path", .found.0)]
    Cluster { found: ClusterId },
    /// The shard does not exist.
    #[error("the shard does not exist: the cluster has {shards}, counted from 0")]
    Shard { shards: u32 },
    /// The session is already attached to this shard.
    #[error("the session is already attached to this shard; detach it first, or give each thread its own session")]
    Held,
    /// A ring's size is not allowed.
    #[error("a ring's size must be a power of two from 256 KiB to 64 MiB")]
    Sizes,
    /// The session is 0.
    #[error("the session must not be 0; give each thread its own session")]
    Session,
    /// The node is stopping.
    #[error("the node is stopping; retry when it runs again")]
    Stopping,
    /// The node's system has no memory for the rings.
    #[error("the node's system has no memory for the rings")]
    System,
    /// All rings of the node together would exceed their memory limit.
    #[error(
        "the node's rings use {used_mib} MiB of at most {max_mib}, and these would exceed the limit; detach other \
         threads, or attach with smaller rings"
    )]
    Memory { used_mib: u32, max_mib: u32 },
    /// The two ends speak different versions.
    #[error("the node speaks another protocol version; run the same build on both ends")]
    Version,
    /// The configuration of the node does not allow this user.
    #[error("the node allows no engines of user {uid}; add the user to engine.users, and restart the node")]
    User { uid: u32 },
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct AttachHelloRow {
    magic: u32,
    version: u32,
    cluster: u64,
    session: u64,
    submit_bytes: u64,
    completion_bytes: u64,
    shard: u32,
    reserved: [u32; 5],
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct AttachReplyRow {
    magic: u32,
    code: u32,
    detail: u64,
}

impl AttachHello {
    /// Returns the hello's packet.
    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        bytemuck::cast(AttachHelloRow {
            magic: MAGIC,
            version: VERSION,
            cluster: self.cluster.0,
            session: self.session,
            submit_bytes: self.submit_bytes,
            completion_bytes: self.completion_bytes,
            shard: self.shard.0,
            reserved: [0; 5],
        })
    }

    /// Decodes a hello.
    pub fn decode(packet: &[u8]) -> Result<AttachHello, DecodeError> {
        let row: AttachHelloRow = bytemuck::try_pod_read_unaligned(packet).map_err(|_| DecodeError::Truncated)?;
        if row.magic != MAGIC {
            return Err(DecodeError::Magic(row.magic));
        }
        if row.version != VERSION {
            return Err(DecodeError::Version(row.version as u8));
        }
        if row.reserved != [0; 5] {
            return Err(DecodeError::Field("reserved"));
        }
        Ok(AttachHello {
            cluster: ClusterId(row.cluster),
            shard: ShardId(row.shard),
            session: row.session,
            submit_bytes: row.submit_bytes,
            completion_bytes: row.completion_bytes,
        })
    }
}

/// Returns the packet that answers a hello.
pub fn encode_reply(reply: Result<(), AttachRejection>) -> [u8; REPLY_BYTES] {
    let (code, detail) = match reply {
        Ok(()) => (0, 0),
        Err(AttachRejection::Cluster { found }) => (1, found.0),
        Err(AttachRejection::Shard { shards }) => (2, u64::from(shards)),
        Err(AttachRejection::Held) => (3, 0),
        Err(AttachRejection::Sizes) => (4, 0),
        Err(AttachRejection::Session) => (5, 0),
        Err(AttachRejection::Stopping) => (6, 0),
        Err(AttachRejection::System) => (7, 0),
        Err(AttachRejection::Version) => (8, 0),
        Err(AttachRejection::Memory { used_mib, max_mib }) => (9, u64::from(used_mib) << 32 | u64::from(max_mib)),
        Err(AttachRejection::User { uid }) => (10, u64::from(uid)),
    };
    bytemuck::cast(AttachReplyRow { magic: MAGIC, code, detail })
}

/// Decodes the answer to a hello. Returns the path of the directory with the node's checkpoints.
pub fn decode_reply(packet: &[u8]) -> Result<Result<&[u8], AttachRejection>, DecodeError> {
    let (row, path) = packet.split_at_checked(REPLY_BYTES).ok_or(DecodeError::Truncated)?;
    let row: AttachReplyRow = bytemuck::pod_read_unaligned(row);
    if row.magic != MAGIC {
        return Err(DecodeError::Magic(row.magic));
    }
    Ok(match row.code {
        0 => Ok(path),
        1 => Err(AttachRejection::Cluster { found: ClusterId(row.detail) }),
        2 => Err(AttachRejection::Shard { shards: row.detail as u32 }),
        3 => Err(AttachRejection::Held),
        4 => Err(AttachRejection::Sizes),
        5 => Err(AttachRejection::Session),
        6 => Err(AttachRejection::Stopping),
        7 => Err(AttachRejection::System),
        8 => Err(AttachRejection::Version),
        9 => Err(AttachRejection::Memory { used_mib: (row.detail >> 32) as u32, max_mib: row.detail as u32 }),
        10 => Err(AttachRejection::User { uid: row.detail as u32 }),
        _ => return Err(DecodeError::Field("code")),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn attach_messages_round_trip() {
        let hello = AttachHello {
            cluster: ClusterId(7),
            shard: ShardId(3),
            session: 9,
            submit_bytes: 1 << 20,
            completion_bytes: 1 << 21,
        };
        let packet = hello.encode();
        assert_eq!(AttachHello::decode(&packet), Ok(hello));
        assert!(AttachHello::decode(&packet[..63]).is_err());
        let mut reserved = packet;
        reserved[63] = 1;
        assert_eq!(AttachHello::decode(&reserved), Err(DecodeError::Field("reserved")));
        let all = [
            AttachRejection::Cluster { found: ClusterId(8) },
            AttachRejection::Shard { shards: 4 },
            AttachRejection::Held,
            AttachRejection::Sizes,
            AttachRejection::Session,
            AttachRejection::Stopping,
            AttachRejection::System,
            AttachRejection::Version,
            AttachRejection::Memory { used_mib: 1000, max_mib: 1024 },
            AttachRejection::User { uid: 1000 },
        ];
        for rejection in all {
            assert_eq!(decode_reply(&encode_reply(Err(rejection))), Ok(Err(rejection)));
        }
        let welcome = [&encode_reply(Ok(()))[..], b"/checkpoints"].concat();
        assert_eq!(decode_reply(&welcome), Ok(Ok(&b"/checkpoints"[..])));
        assert_eq!(NodeGreeting::of_welcome(&welcome), NodeGreeting::default());
        let greeting = NodeGreeting::new(FoundingId::new(u64::MAX));
        assert_eq!(decode_reply(&greeting.encode()), Ok(Ok(&[][..])));
        assert_eq!(NodeGreeting::of_welcome(&greeting.encode()), greeting);
    }
}
