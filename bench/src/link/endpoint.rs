//! One end of a measured link, with the turns of a lane, but without a log and clients.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::io::{Clock, Full, Parker, PeerEvent, PeerTransport};
use plimsoll::limits::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES};
use plimsoll::os::clock::LaneClock;
use plimsoll::os::reactor::Reactor;
use plimsoll::types::NodeId;
use plimsoll::wire::frame::{FrameBuilder, FrameKind, ROW_BYTES};

use super::phase::SharedPhase;
use super::raw::RawSocket;
use super::{CONNECT, DONE, LINK, RAW, STREAM};
use plimsoll::local::program::{CommandError, Interrupt, record};

/// Time after which a frame and its reply count as lost.
const LOST_AFTER: Duration = Duration::from_millis(200);

/// Maximum frames and bytes in flight when frames go one way.
const STREAM_FRAMES: u64 = 512;
const STREAM_BYTES: usize = 8 << 20;

/// Number of frames after which the receiver acknowledges them.
const STREAM_ACK_FRAMES: u64 = 32;

pub(super) struct LinkEndpoint<L> {
    pub(super) link: L,
    reactor: Reactor,
    clock: LaneClock,
    peer: NodeId,
    is_up: bool,
    builder: FrameBuilder,
    body: Vec<u8>,
    /// Copy of the last received frame.
    last_frame: Vec<u8>,
    /// Number of frames that the last poll received.
    new_frames: u64,
}

impl<L: PeerTransport> LinkEndpoint<L> {
    pub(super) fn new(link: L, reactor: Reactor, peer: NodeId) -> LinkEndpoint<L> {
        let (clock, _) = LaneClock::choose();
        LinkEndpoint {
            link,
            reactor,
            clock,
            peer,
            is_up: false,
            builder: FrameBuilder::new(FrameKind::Peer),
            body: vec![0x5a; FRAME_BYTES_MAX],
            last_frame: Vec::with_capacity(FRAME_BYTES_MAX),
            new_frames: 0,
        }
    }

    pub(super) fn frame_bytes(&self, bytes: usize) -> usize {
        FRAME_HEADER_BYTES + ROW_BYTES + bytes
    }

    /// Receives frames, as a lane does at the beginning of its turn.
    fn poll(&mut self) {
        let now = self.clock.now();
        self.reactor.poll_throttled(now);
        let LinkEndpoint { link, is_up, last_frame, new_frames, .. } = self;
        *new_frames = 0;
        link.poll(now, &mut |event| match event {
            PeerEvent::Frame { bytes, .. } => {
                *new_frames += 1;
                last_frame.clear();
                last_frame.extend_from_slice(bytes);
            }
            PeerEvent::Up(_) => *is_up = true,
            PeerEvent::Down { .. } => *is_up = false,
        });
    }

    /// Sends a frame, as a lane does at the end of its turn.
    fn send(&mut self, number: u64, bytes: usize) -> Result<(), Full<()>> {
        self.builder.clear();
        let mut row = [0; ROW_BYTES];
        row[..8].copy_from_slice(&number.to_le_bytes());
        self.builder.push(&row, bytes);
        let sent = self.link.send(self.peer, &[self.builder.finish(), &self.body[..bytes]]);
        self.flush();
        sent
    }

    fn flush(&mut self) {
        self.link.flush();
        self.reactor.submit_io();
    }

    /// Number of the last received frame.
    fn number(&self) -> u64 {
        let row = &self.last_frame[FRAME_HEADER_BYTES..];
        row.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    /// Waits until the link is up at both ends and a frame has come back.
    pub(super) fn await_up(
        &mut self,
        phase: &SharedPhase,
        within: Duration,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        let until = Instant::now() + within;
        let mut asked_at = None::<Instant>;
        loop {
            self.poll();
            if self.new_frames > 0 {
                return Ok(());
            }
            if self.is_up && asked_at.is_none_or(|at| at.elapsed() > LOST_AFTER) {
                asked_at = Some(Instant::now());
                let _ = self.send(0, 0);
            }
            self.flush();
            interrupt.check()?;
            if Instant::now() >= until || phase.get() == DONE {
                return Err(CommandError(format!("the link did not come up within {within:?}")));
            }
        }
    }

    /// Sends one frame after another, each when the one before it is back. Returns the number of lost frames.
    pub(super) fn ping(
        &mut self,
        bytes: usize,
        duration: Duration,
        latencies: &mut Histogram<u64>,
    ) -> Result<u64, CommandError> {
        let (mut number, mut lost) = (0, 0);
        let until = Instant::now() + duration;
        loop {
            number += 1;
            let begun = Instant::now();
            if begun >= until {
                return Ok(lost);
            }
            if self.send(number, bytes).is_err() {
                lost += 1;
            }
            loop {
                self.poll();
                if self.new_frames > 0 && self.number() == number {
                    record(latencies, begun.elapsed());
                    break;
                }
                if begun.elapsed() > LOST_AFTER {
                    lost += 1;
                    break;
                }
                self.flush();
            }
            if !self.is_up {
                return Err(CommandError("the link went down".into()));
            }
        }
    }

    /// Sends frames one way, with a limit on those in flight. Returns the frames per second that the other end
    /// received.
    pub(super) fn stream(&mut self, bytes: usize, duration: Duration) -> Result<f64, CommandError> {
        let most = (STREAM_BYTES / self.frame_bytes(bytes)).max(2) as u64;
        let most = most.min(STREAM_FRAMES);
        let (mut sent, mut heard) = (0, 0);
        let begun = Instant::now();
        let mut moved_at = begun;
        while begun.elapsed() < duration {
            while sent - heard < most && self.send_one(sent + 1, bytes) {
                sent += 1;
            }
            self.flush();
            self.poll();
            if self.new_frames > 0 {
                heard = self.number().clamp(heard, sent);
                moved_at = Instant::now();
            } else if moved_at.elapsed() > LOST_AFTER {
                // The frames or their acknowledgement are lost: none counts as in flight any more.
                (heard, moved_at) = (sent, Instant::now());
            }
            if !self.is_up {
                return Err(CommandError("the link went down".into()));
            }
        }
        Ok(heard as f64 / begun.elapsed().as_secs_f64())
    }

    fn send_one(&mut self, number: u64, bytes: usize) -> bool {
        self.builder.clear();
        let mut row = [0; ROW_BYTES];
        row[..8].copy_from_slice(&number.to_le_bytes());
        self.builder.push(&row, bytes);
        self.link.send(self.peer, &[self.builder.finish(), &self.body[..bytes]]).is_ok()
    }

    /// Runs the other end: replies to frames as the phase requires.
    pub(super) fn echo(mut self, phase: &SharedPhase, mut raw: RawSocket, bytes: usize) -> Result<(), CommandError> {
        let (mut received, mut acknowledged) = (0, 0);
        loop {
            match phase.get() {
                CONNECT | LINK => {
                    self.poll();
                    if self.new_frames > 0 {
                        let number = self.number();
                        let bytes = self.last_frame.len() - self.frame_bytes(0);
                        let _ = self.send(number, bytes);
                    } else {
                        self.flush();
                    }
                }
                RAW => raw.echo(bytes).map_err(CommandError::context("a raw socket"))?,
                STREAM => {
                    self.poll();
                    received += self.new_frames;
                    if received - acknowledged >= STREAM_ACK_FRAMES || (self.new_frames == 0 && received > acknowledged)
                    {
                        let number = self.number();
                        if self.send(number, 0).is_ok() {
                            acknowledged = received;
                        }
                    } else {
                        self.flush();
                    }
                }
                _ => return Ok(()),
            }
        }
    }
}
