//! Greetings: the first frame of each end of a connection.
//!
//! Each greeting is a frame of one row without a body, 96 bytes in all. This layout never changes. Readers ignore
//! reserved bytes, so that later builds can give them a meaning.
//!
//! ```text
//! hello     0 cluster   u64
//!           8 store     u64  for a client: its session, or 0
//!          16 node      u32  0: a client
//!          20 lane      u16
//!          22 lanes     u16  0: a client that does not know the number yet
//!          24 to        u32  the node that the sender wants to reach; 0: a client, which accepts any node
//!          28 extensions
//!
//! welcome   0 store     u64
//!           8 node      u32  never 0
//!          12 shards    u32  at least 1
//!          16 lane      u16  below lanes
//!          18 lanes     u16  at least 1
//!          20 rival     u64  another founding that a peer of the sender runs; 0: none
//!          28 extensions
//!
//! extensions of both; 0 means that a field is not stated. Clients state only the versions and their kind.
//!          28 opened                u32  number of the data directory when this run opened it
//!          32 incarnation           u32  the same number
//!          36 shape                 u32  the number of shards; bit 31: they are streams of an engine;
//!                                        bit 30: the cluster has bundles
//!          40 founding              u64  id of the founding of the sender's cluster
//!          48 settings              u32  checksum of the settings that all nodes share
//!          52 wire_min, wire_max    u8   the sender's oldest and newest version of the wire protocol; 0: version 1
//!          54 format_max            u8   the newest log format that the sender reads; 0: version 1
//!          55 flags                 u8   bit 0: the sender knows that the cluster exists; bit 1: a lifeline;
//!                                        bits 2 to 5: 0, except from a node of 0.1.3 with a hold;
//!                                        bits 6 and 7: a client's kind: 1 plain records, 2 a state machine
//!          56 run                   u64  random number of the sender's process
//!
//! reject    0 reason    u64  1 cluster, 2 lanes, 3 lane, 4 unknown node, 5 store, 6 too many clients, 7 wrong node,
//!                            8 settings, 9 rolled back, 10 already running, 11 version, 12 not secured, 13 founding,
//!                            14 shape, 15 no role; other numbers are valid
//!           8 expected  u64  0 for reasons 1, 4, 6, 10 and 12: a stranger must not learn the cluster's id
//!          16 found     u64  0 for reasons 6, 10 and 12
//!          24 members   u32  up to ten node ids; only for reason 8
//! ```
//! The values of a reject are the fields of [`HelloError`]. For reason 8, `expected` holds the packed settings
//! (`settings.rs`), and `found` the hello's checksum. For reason 11, each is 256 times the oldest plus the newest
//! version. A node that has joined later states no `settings`.

use core::fmt;

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::founding::Origin;
use super::frame::{self, FrameKind};
use super::settings::ClusterSettings;
use crate::limits::{LANES_MAX, LOG_FORMAT_VERSION, SHARDS_MAX};
use crate::types::{ClientKind, ClusterId, ClusterLevel, FoundingId, Incarnation, LaneId, NodeId, StoreId};

/// Length of every greeting's frame.
pub const GREETING_BYTES: usize = crate::limits::FRAME_HEADER_BYTES + frame::ROW_BYTES;

/// The oldest wire version of a node that this build works with, as its peer or as its client. Release 0.1.3 has it. A
/// node still serves clients of all versions in [`Versions::OWN`].
pub(crate) const NODE_WIRE_MIN: u8 = ClusterLevel::Last as u8;

/// Versions that a build supports.
///
/// A new wire version adds messages, which `src/wire/clients.md` and `src/wire/nodes.md` list. Both ends may send
/// the messages of their newest common version. Each frame's header has the version of its own layout, which stays 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct Versions {
    pub wire_min: u8,
    pub wire_max: u8,
    pub format_max: u8,
}

impl Versions {
    /// The versions of this build.
    pub const OWN: Versions =
        Versions { wire_min: 1, wire_max: ClusterLevel::Own as u8, format_max: LOG_FORMAT_VERSION };

    /// Returns the newest version of the wire protocol that both builds support.
    pub fn common_wire(&self, other: &Versions) -> Option<u8> {
        let newest = self.wire_max.min(other.wire_max);
        (newest >= self.wire_min.max(other.wire_min)).then_some(newest)
    }
}

/// Fields that hello and welcome have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extensions {
    /// The sender's run on its data directory; not stated by clients.
    pub incarnation: Incarnation,
    /// Checksum of the sender's [`ClusterSettings`]; 0 if not stated.
    pub settings: u32,
    /// The versions that the sender supports.
    pub versions: Versions,
    /// The number of shards, with bit 31 set if they are streams, and bit 30 with bundles; 0 if not stated. A node that
    /// has joined the cluster later states this, but no checksum.
    pub shape: u32,
    /// The sender's knowledge of its cluster's founding.
    pub origin: Origin,
    /// Whether a peer's connection to the port for clients is a lifeline. Otherwise it fetches a checkpoint.
    pub is_lifeline: bool,
    /// The kind of a client's records.
    pub kind: ClientKind,
}

impl Extensions {
    /// The extensions of a client of this build.
    pub const CLIENT: Extensions = Extensions {
        incarnation: Incarnation::UNKNOWN,
        settings: 0,
        versions: Versions::OWN,
        shape: 0,
        origin: Origin::UNKNOWN,
        is_lifeline: false,
        kind: ClientKind::Unmarked,
    };
}

/// The greeting of the end that opens a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct Hello {
    pub cluster: ClusterId,
    /// The peer's node id; `None` for a client.
    pub node: Option<NodeId>,
    /// The id of the peer's data directory. For a client: a random session that all its connections share, or 0. When a
    /// client connects again, the lane drops its earlier connection and all unserved requests on it.
    pub store: StoreId,
    /// The peer that the sender wants to reach; `None` for a client.
    pub to: Option<NodeId>,
    /// The lane that the sender wants to reach.
    pub lane: LaneId,
    /// Number of lanes in the cluster; 0 if a client does not know it yet.
    pub lanes: u16,
    pub extensions: Extensions,
}

/// Reason why a hello was rejected. Both ends report it to their operators. `expected` is the value of the rejecting
/// node, `found` that of the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum HelloError {
    /// The hello names another cluster. The other end does not learn which one was expected: id 0.
    #[error(
        "{} cluster was expected, but the hello names {:#018x}; correct `cluster`",
        if *.expected == ClusterId(0) { "another" } else { "this" }, .found.0
    )]
    Cluster { expected: ClusterId, found: ClusterId },
    /// The hello names another number of lanes.
    #[error("a cluster of {expected} lanes was expected, but the hello names {found}")]
    Lanes { expected: u16, found: u16 },
    /// The hello is for another lane.
    #[error("this is the address of lane {expected}, but the hello is meant for lane {found}")]
    Lane { expected: LaneId, found: LaneId },
    /// The sender is not a configured peer.
    #[error("node {found} is not a peer here")]
    UnknownNode { found: NodeId },
    /// The hello is for another node: the configured addresses are mixed up.
    #[error("this is the address of node {expected}, but the hello is meant for node {found}")]
    WrongNode { expected: NodeId, found: NodeId },
    /// The peer used another data directory before: it lost its log.
    #[error(
        "data directory {:#018x} was expected, but the hello names {:#018x}: the node has lost its log; start it with \
         an empty directory, and run `plimsoll members replace`",
        .expected.0, .found.0
    )]
    Store { expected: StoreId, found: StoreId },
    /// The client limit is reached, and no client is idle.
    #[error("the client limit is reached, and no client is idle; retry later")]
    TooManyClients,
    /// The settings that all nodes of a cluster share differ. `found` is the checksum of the other end's settings.
    #[error(
        "the shared settings differ: {expected} (checksum {:#010x}) here, checksum {found:#010x} in the hello; make \
         [[member]], shards, engine.streams and engine.bundles equal in the configurations of all nodes",
        .expected.checksum()
    )]
    Settings { expected: ClusterSettings, found: u32 },
    /// The peer's data directory is an older copy: a newer incarnation of it is known.
    #[error(
        "the data directory is an older copy (incarnation {found}; the newest known one is {expected}) and lacks \
         later promises; restore the newest copy of the directory"
    )]
    RolledBack { expected: u32, found: u32 },
    /// Another process is connected that runs on a copy of the same data directory.
    #[error("another process with a copy of the same data directory is connected; stop one of the two")]
    AlreadyRunning,
    /// The two ends have no version of the wire protocol in common. Each pair holds the oldest and the newest version.
    #[error(
        "wire versions {} to {} are supported here, the hello offers {} to {}; {}",
        .expected.0, .expected.1, .found.0, .found.1,
        upgrade_step(.found.1)
    )]
    Version { expected: (u8, u8), found: (u8, u8) },
    /// The connection is plain, and only sealed ones are accepted.
    #[error("only connections with a certificate are accepted here; set [security] in the configuration")]
    NotSecured,
    /// A reason that only later builds know.
    #[error("{}", describe_other(*.reason))]
    Unknown { reason: u64 },
    /// The two nodes belong to two clusters with the same name.
    #[error(
        "two clusters have one name: founding {expected} runs here, and the hello names founding {found}; only one \
         node may found a cluster, and `plimsoll status` says which nodes to stop"
    )]
    Founding { expected: FoundingId, found: FoundingId },
    /// The number of shards, `engine.streams` or `engine.bundles` differs: see [`Extensions::shape`].
    #[error(
        "the shared settings differ: {} here, {} in the hello; correct the configuration of the joining node",
        ClusterSettings::describe_shape(*.expected), ClusterSettings::describe_shape(*.found)
    )]
    Shape { expected: u32, found: u32 },
}

impl HelloError {
    /// The certificate has no role for this port. Users match this enum, so it gains no variant.
    pub(crate) const NO_ROLE: HelloError = HelloError::Unknown { reason: 15 };
}

/// Returns the remedy for an end whose newest wire version is not accepted.
fn upgrade_step(wire_max: u8) -> &'static str {
    match wire_max {
        ..NODE_WIRE_MIN => "upgrade that node to 0.1.3 first",
        NODE_WIRE_MIN => "the cluster has left the level of release 0.1.3, so upgrade that node",
        _ => "upgrade the older build",
    }
}

fn describe_other(reason: u64) -> impl fmt::Display {
    fmt::from_fn(move |f| {
        if (HelloError::Unknown { reason }) != HelloError::NO_ROLE {
            return write!(
                f,
                "this build does not know reason {reason}; see the log of the node that rejects the hello"
            );
        }
        f.write_str(
            "it rejects a certificate without a role for this port; add the certificate's name to [security.roles] of \
             every node, and run `plimsoll reload` there",
        )
    })
}

/// The answer to an accepted hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct Welcome {
    pub node: NodeId,
    pub store: StoreId,
    pub lane: LaneId,
    pub lanes: u16,
    pub shards: u32,
    pub extensions: Extensions,
}

/// A greeting of any kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Greeting {
    /// Opens a connection.
    Hello(Hello),
    /// Accepts a hello.
    Welcome(Welcome),
    /// Rejects a hello.
    Reject(HelloError),
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct ExtensionsRow {
    opened: u32,
    incarnation: u32,
    shape: u32,
    founding: [u32; 2],
    settings: u32,
    wire_min: u8,
    wire_max: u8,
    format_max: u8,
    flags: u8,
    run: [u32; 2],
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct HelloRow {
    cluster: u64,
    store: u64,
    node: u32,
    lane: u16,
    lanes: u16,
    to: u32,
    extensions: ExtensionsRow,
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct WelcomeRow {
    store: u64,
    node: u32,
    shards: u32,
    lane: u16,
    lanes: u16,
    rival: [u32; 2],
    extensions: ExtensionsRow,
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct HelloErrorRow {
    reason: u64,
    expected: u64,
    found: u64,
    members: [u32; 10],
}

impl Greeting {
    /// Decodes a greeting from a whole frame.
    pub fn decode(frame: &[u8]) -> Result<Greeting, DecodeError> {
        let (kind, table, body) = frame::decode(frame)?;
        let [row] = table else { return Err(DecodeError::Field("count")) };
        if !body.is_empty() {
            return Err(DecodeError::Truncated);
        }
        Ok(match kind {
            FrameKind::Hello => Greeting::Hello(Hello::from_row(row)?),
            FrameKind::Welcome => Greeting::Welcome(Welcome::from_row(row)?),
            FrameKind::Reject => Greeting::Reject(HelloError::from_row(row)?),
            _ => return Err(DecodeError::Field("kind")),
        })
    }

    /// Encodes the greeting as a whole frame.
    pub fn encode(&self) -> [u8; 96] {
        let kind = match self {
            Greeting::Hello(_) => FrameKind::Hello,
            Greeting::Welcome(_) => FrameKind::Welcome,
            Greeting::Reject(_) => FrameKind::Reject,
        };
        frame::encode_row(kind, &self.row())
    }

    fn row(&self) -> [u8; 64] {
        match self {
            Greeting::Hello(hello) => hello.row(),
            Greeting::Welcome(welcome) => welcome.row(),
            Greeting::Reject(error) => error.row(),
        }
    }
}

impl Extensions {
    fn row(&self) -> ExtensionsRow {
        let Incarnation { number, run } = self.incarnation;
        let Versions { wire_min, wire_max, format_max } = self.versions;
        ExtensionsRow {
            opened: number,
            incarnation: number,
            shape: self.shape,
            founding: encode_founding(self.origin.founding),
            settings: self.settings,
            wire_min,
            wire_max,
            format_max,
            flags: u8::from(self.origin.exists) | u8::from(self.is_lifeline) << 1 | (self.kind as u8) << 6,
            run: bytemuck::cast(run),
        }
    }

    fn from_row(row: &ExtensionsRow) -> Result<Extensions, DecodeError> {
        let versions = Versions {
            wire_min: row.wire_min.max(1),
            wire_max: row.wire_max.max(1),
            format_max: row.format_max.max(1),
        };
        if versions.wire_min > versions.wire_max {
            return Err(DecodeError::Field("wire_max"));
        }
        let incarnation = Incarnation { number: row.opened, run: bytemuck::cast(row.run) };
        let origin = Origin { founding: decode_founding(row.founding), exists: row.flags & 1 == 1, rival: None };
        let is_lifeline = row.flags & 2 == 2;
        let kind = match row.flags >> 6 {
            1 => ClientKind::Plain,
            2 => ClientKind::Machine,
            _ => ClientKind::Unmarked,
        };
        Ok(Extensions { incarnation, settings: row.settings, versions, shape: row.shape, origin, is_lifeline, kind })
    }
}

fn encode_founding(founding: Option<FoundingId>) -> [u32; 2] {
    bytemuck::cast(founding.map_or(0, FoundingId::get))
}

fn decode_founding(words: [u32; 2]) -> Option<FoundingId> {
    FoundingId::new(bytemuck::cast(words))
}

impl Hello {
    /// Returns the hello of a client of this build. `lanes` is 0 if the client does not know the number yet.
    pub fn for_client(cluster: ClusterId, lane: LaneId, lanes: u16) -> Hello {
        Hello { cluster, node: None, store: StoreId(0), to: None, lane, lanes, extensions: Extensions::CLIENT }
    }

    /// Returns whether the hello states no wire version after the first.
    ///
    /// A node of 0.1.3 repeats an unanswered hello in that form, and marks the repetition. A link drops a marked hello,
    /// because a reject would tell both operators to upgrade a node that needs no upgrade.
    pub(crate) fn has_first_version(&self) -> bool {
        self.extensions.versions.wire_max == 1
    }

    /// Returns the same hello, with the sender's origin.
    pub(crate) fn stating(self, origin: Origin) -> Hello {
        Hello { extensions: Extensions { origin, ..self.extensions }, ..self }
    }

    fn row(&self) -> [u8; 64] {
        bytemuck::cast(HelloRow {
            cluster: self.cluster.0,
            store: self.store.0,
            node: self.node.map_or(0, |node| node.0),
            lane: self.lane.0,
            lanes: self.lanes,
            to: self.to.map_or(0, |node| node.0),
            extensions: self.extensions.row(),
        })
    }

    fn from_row(row: &[u8; 64]) -> Result<Hello, DecodeError> {
        let row: HelloRow = bytemuck::pod_read_unaligned(row);
        let node = (row.node != 0).then_some(NodeId(row.node));
        if row.lanes > LANES_MAX || (row.lanes == 0 && node.is_some()) {
            return Err(DecodeError::Field("lanes"));
        }
        let below = if row.lanes == 0 { LANES_MAX } else { row.lanes };
        if row.lane >= below {
            return Err(DecodeError::Field("lane"));
        }
        let to = (row.to != 0).then_some(NodeId(row.to));
        if node.is_some() != to.is_some() {
            return Err(DecodeError::Field("to"));
        }
        let (cluster, store) = (ClusterId(row.cluster), StoreId(row.store));
        let extensions = Extensions::from_row(&row.extensions)?;
        Ok(Hello { cluster, node, store, to, lane: LaneId(row.lane), lanes: row.lanes, extensions })
    }
}

impl Welcome {
    /// Returns the same welcome, with the sender's origin.
    pub(crate) fn stating(self, origin: Origin) -> Welcome {
        Welcome { extensions: Extensions { origin, ..self.extensions }, ..self }
    }

    fn row(&self) -> [u8; 64] {
        bytemuck::cast(WelcomeRow {
            store: self.store.0,
            node: self.node.0,
            shards: self.shards,
            lane: self.lane.0,
            lanes: self.lanes,
            rival: encode_founding(self.extensions.origin.rival),
            extensions: self.extensions.row(),
        })
    }

    fn from_row(row: &[u8; 64]) -> Result<Welcome, DecodeError> {
        let row: WelcomeRow = bytemuck::pod_read_unaligned(row);
        if row.node == 0 {
            return Err(DecodeError::Field("node"));
        }
        if !(1..=SHARDS_MAX).contains(&row.shards) {
            return Err(DecodeError::Field("shards"));
        }
        if !(1..=LANES_MAX).contains(&row.lanes) {
            return Err(DecodeError::Field("lanes"));
        }
        if row.lane >= row.lanes {
            return Err(DecodeError::Field("lane"));
        }
        let (node, store, lane) = (NodeId(row.node), StoreId(row.store), LaneId(row.lane));
        let mut extensions = Extensions::from_row(&row.extensions)?;
        extensions.origin.rival = decode_founding(row.rival);
        Ok(Welcome { node, store, lane, lanes: row.lanes, shards: row.shards, extensions })
    }
}

impl HelloError {
    fn row(&self) -> [u8; 64] {
        let pair = |(oldest, newest): (u8, u8)| u64::from(oldest) << 8 | u64::from(newest);
        let mut members = [0; 10];
        let (reason, expected, found) = match *self {
            HelloError::Cluster { found, .. } => (1, 0, found.0),
            HelloError::Lanes { expected, found } => (2, u64::from(expected), u64::from(found)),
            HelloError::Lane { expected, found } => (3, u64::from(expected.0), u64::from(found.0)),
            HelloError::UnknownNode { found } => (4, 0, u64::from(found.0)),
            HelloError::Store { expected, found } => (5, expected.0, found.0),
            HelloError::TooManyClients => (6, 0, 0),
            HelloError::WrongNode { expected, found } => (7, u64::from(expected.0), u64::from(found.0)),
            HelloError::Settings { expected, found } => {
                let (packed, ids) = expected.pack();
                members = ids;
                (8, packed, u64::from(found))
            }
            HelloError::RolledBack { expected, found } => (9, u64::from(expected), u64::from(found)),
            HelloError::AlreadyRunning => (10, 0, 0),
            HelloError::Version { expected, found } => (11, pair(expected), pair(found)),
            HelloError::NotSecured => (12, 0, 0),
            HelloError::Founding { expected, found } => (13, expected.get(), found.get()),
            HelloError::Shape { expected, found } => (14, u64::from(expected), u64::from(found)),
            HelloError::Unknown { reason } => (reason, 0, 0),
        };
        bytemuck::cast(HelloErrorRow { reason, expected, found, members })
    }

    fn from_row(row: &[u8; 64]) -> Result<HelloError, DecodeError> {
        let HelloErrorRow { reason, expected, found, members } = bytemuck::pod_read_unaligned(row);
        let number = |name, value: u64| u32::try_from(value).map_err(|_| DecodeError::Field(name));
        let pair = |value: u64| ((value >> 8) as u8, value as u8);
        let narrow = |name, value: u64| u16::try_from(value).map_err(|_| DecodeError::Field(name));
        let node = |name, value: u64| u32::try_from(value).map(NodeId).map_err(|_| DecodeError::Field(name));
        Ok(match reason {
            1 => HelloError::Cluster { expected: ClusterId(0), found: ClusterId(found) },
            2 => HelloError::Lanes { expected: narrow("expected", expected)?, found: narrow("found", found)? },
            3 => HelloError::Lane {
                expected: LaneId(narrow("expected", expected)?),
                found: LaneId(narrow("found", found)?),
            },
            4 => HelloError::UnknownNode { found: node("found", found)? },
            5 => HelloError::Store { expected: StoreId(expected), found: StoreId(found) },
            6 => HelloError::TooManyClients,
            7 => HelloError::WrongNode { expected: node("expected", expected)?, found: node("found", found)? },
            8 => HelloError::Settings {
                expected: ClusterSettings::unpack(expected, members),
                found: number("found", found)?,
            },
            9 => HelloError::RolledBack { expected: number("expected", expected)?, found: number("found", found)? },
            10 => HelloError::AlreadyRunning,
            11 => HelloError::Version { expected: pair(expected), found: pair(found) },
            12 => HelloError::NotSecured,
            13 => HelloError::Founding {
                expected: FoundingId::new(expected).ok_or(DecodeError::Field("expected"))?,
                found: FoundingId::new(found).ok_or(DecodeError::Field("found"))?,
            },
            14 => HelloError::Shape { expected: number("expected", expected)?, found: number("found", found)? },
            reason => HelloError::Unknown { reason },
        })
    }
}
