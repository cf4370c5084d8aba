//! Wrappers around the link, the disk and the clients of a lane. They note when a result leaves the lane.

use std::borrow::Cow;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use plimsoll::disk::FileDisk;
use plimsoll::disk::null::NullDisk;
use plimsoll::io::{
    ClientEvent, ClientId, ClientTransport, Clock, Disk, DiskError, DiskEvent, DiskRead, DiskWrite, Flow, Full,
    LinkQueue, PeerEvent, PeerTransport, SegmentId, SegmentSource,
};
use plimsoll::link::failover::FailoverLink;
use plimsoll::node::client_mux::ClientMux;
use plimsoll::os::clock::{LaneClock, Monotonic};
use plimsoll::types::{FlushProof, Index, NodeId, Stamp, Time, WriteSequence};
use plimsoll::wire::client::{Reply, decode_replies};

use super::links::AnyLink;

/// The ways in which a result leaves a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    Frame,
    Write,
    Reply,
    /// A reply that shows a takeover that the record of [`Stamps::follow`] is safe. The stamp precedes the write to the
    /// ring, because another thread may act on the reply before the write returns.
    SafeReply,
}

/// A stopwatch that the next output of one kind stops. All lanes of a rack share it, because they run in turn.
pub(super) struct Stamps {
    clock: LaneClock,
    awaited: Cell<Option<Output>>,
    stamped_at: Cell<Option<Time>>,
    frames: Cell<u64>,
    followed: Cell<(Stamp, Index)>,
}

impl Stamps {
    pub(super) fn new() -> Stamps {
        Stamps::with_clock(LaneClock::choose().0)
    }

    /// Creates a stopwatch whose times can be compared with other threads' times from [`Monotonic`].
    pub(super) fn monotonic() -> Stamps {
        Stamps::with_clock(LaneClock::Monotonic(Monotonic))
    }

    fn with_clock(clock: LaneClock) -> Stamps {
        let followed = Cell::new((Stamp::ZERO, Index::ZERO));
        Stamps { clock, awaited: Cell::new(None), stamped_at: Cell::new(None), frames: Cell::new(0), followed }
    }

    /// Names the record for [`Output::SafeReply`].
    pub(super) fn follow(&self, stamp: Stamp, index: Index) {
        self.followed.set((stamp, index));
    }

    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Has the next such output stamped.
    pub(super) fn expect(&self, output: Output) {
        self.awaited.set(Some(output));
        self.stamped_at.set(None);
    }

    /// The time of the expected output, if it has left.
    pub(super) fn stamped_at(&self) -> Option<Time> {
        self.stamped_at.get()
    }

    /// The number of frames that all lanes have sent to their peers.
    pub(super) fn frames(&self) -> u64 {
        self.frames.get()
    }

    fn stamp(&self, output: Output) {
        if self.awaited.get() == Some(output) {
            self.awaited.set(None);
            self.stamped_at.set(Some(self.now()));
        }
    }
}

pub(super) struct StampedLink {
    link: FailoverLink<AnyLink>,
    stamps: Rc<Stamps>,
    /// A frame has left only after the next flush.
    has_queued: bool,
}

impl StampedLink {
    pub(super) fn new(link: FailoverLink<AnyLink>, stamps: Rc<Stamps>) -> StampedLink {
        StampedLink { link, stamps, has_queued: false }
    }
}

impl PeerTransport for StampedLink {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        self.link.poll(now, sink)
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        self.has_queued = true;
        self.stamps.frames.set(self.stamps.frames.get() + 1);
        self.link.send(to, parts)
    }

    fn set_time(&mut self, now: Time) {
        self.link.set_time(now);
    }

    fn flush(&mut self) {
        self.link.flush();
        if std::mem::take(&mut self.has_queued) {
            self.stamps.stamp(Output::Frame);
        }
    }

    fn pin_peers(&mut self) {
        self.link.pin_peers();
    }

    fn next_wake(&self) -> Time {
        self.link.next_wake()
    }

    fn queue_to(&mut self, to: NodeId, is_urgent: bool) -> Option<LinkQueue> {
        self.link.queue_to(to, is_urgent)
    }

    fn is_carrying(&self, to: NodeId, given_at: Time) -> bool {
        self.link.is_carrying(to, given_at)
    }

    fn extend_deadlines(&mut self, by: Duration) {
        self.link.extend_deadlines(by);
    }
}

pub(super) enum AnyDisk {
    Files(Box<FileDisk>),
    Null(NullDisk),
}

pub(super) struct StampedDisk {
    pub(super) disk: AnyDisk,
    pub(super) stamps: Rc<Stamps>,
}

/// Runs the same expression for either disk.
macro_rules! each {
    ($any:expr, $disk:ident => $what:expr) => {
        match $any {
            AnyDisk::Files($disk) => $what,
            AnyDisk::Null($disk) => $what,
        }
    };
}

impl SegmentSource for StampedDisk {
    fn block_bytes(&self) -> usize {
        each!(&self.disk, disk => disk.block_bytes())
    }

    fn segment_bytes(&self) -> u64 {
        each!(&self.disk, disk => disk.segment_bytes())
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        each!(&self.disk, disk => disk.segments())
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        each!(&mut self.disk, disk => disk.read_blocking(segment, offset, into))
    }
}

impl Disk for StampedDisk {
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError> {
        each!(&mut self.disk, disk => disk.sync_blocking(sequence))
    }

    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>> {
        self.stamps.stamp(Output::Write);
        each!(&mut self.disk, disk => disk.write(write))
    }

    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>> {
        each!(&mut self.disk, disk => disk.read(read))
    }

    fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        each!(&mut self.disk, disk => disk.create_segment(segment, old));
    }

    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize {
        each!(&mut self.disk, disk => disk.poll(sink))
    }
}

pub(super) struct StampedClients {
    pub(super) clients: ClientMux,
    pub(super) stamps: Rc<Stamps>,
}

impl StampedClients {
    /// Sends a frame, and stamps it if it has a watermark that covers the followed record, or that record itself.
    #[inline(never)]
    fn send_and_inspect(&mut self, to: ClientId, parts: &[&[u8]]) {
        let begun = self.stamps.now();
        self.clients.send(to, parts);
        let frame = match parts {
            [whole] => Cow::Borrowed(*whole),
            _ => Cow::Owned(parts.concat()),
        };
        let (stamp, index) = self.stamps.followed.get();
        let is_safe = decode_replies(&frame).expect("a lane sends valid frames").any(|reply| match reply {
            Reply::Stream { status, .. } => status.watermark >= stamp,
            Reply::Records { next, records, .. } => next > index && !records.is_empty(),
            _ => false,
        });
        if is_safe {
            self.stamps.awaited.set(None);
            self.stamps.stamped_at.set(Some(begun));
        }
    }
}

impl ClientTransport for StampedClients {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        self.clients.poll(now, sink)
    }

    fn send(&mut self, to: ClientId, parts: &[&[u8]]) {
        if self.stamps.awaited.get() == Some(Output::SafeReply) {
            return self.send_and_inspect(to, parts);
        }
        self.clients.send(to, parts);
        self.stamps.stamp(Output::Reply);
    }

    fn send_capacity(&mut self, to: ClientId) -> usize {
        self.clients.send_capacity(to)
    }

    fn is_attached(&self, client: ClientId) -> bool {
        self.clients.is_attached(client)
    }

    fn close(&mut self, client: ClientId, why: &str) {
        self.clients.close(client, why);
    }

    fn next_wake(&self) -> Time {
        self.clients.next_wake()
    }
}
