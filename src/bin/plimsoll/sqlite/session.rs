//! Serves one connection of the extension, on a thread of its own.
//!
//! No wait here has a timeout. The extension knows the program's busy timeout, and closes the socket when that is over.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use plimsoll::{Epoch, NodeId, ShardId, Stamp, SubmitFate, SubmitRefusal, Takeover};
use rustix::event::PollFlags;

use super::draft::TransactionDraft;
use super::file::{FileSnapshot, ZEROS};
use super::protocol::{self, FrameInbox, SILENCE_MAX, SqlReply, SqlRequest, WriteTurn};
use super::tables::SharedDatabase;
use super::turns::{QueuedWriter, WriterQueue};

/// The time between two looks at whether the program still waits.
const LOOK_TIME: Duration = Duration::from_millis(50);

/// The pause after the takeover had no room for a record.
const ROOM_PAUSE: Duration = Duration::from_micros(200);

/// The state that all sessions share.
#[derive(Clone)]
pub(super) struct SqliteService {
    pub(super) node: NodeId,
    pub(super) takeover: Takeover,
    pub(super) database: Arc<SharedDatabase>,
    pub(super) writers: Arc<WriterQueue>,
}

struct SqlSession<'a> {
    service: &'a SqliteService,
    socket: &'a UnixStream,
    snapshot: Option<FileSnapshot>,
    /// Without the turn: the reason why a commit is aborted.
    writer: Result<SessionWriter, String>,
}

struct SessionWriter {
    place: QueuedWriter,
    epoch: Epoch,
    draft: TransactionDraft,
}

fn without_turn() -> Result<SessionWriter, String> {
    Err("the transaction has lost its connection to the engine".to_owned())
}

/// Serves the connection until it ends.
pub(super) fn serve(service: &SqliteService, socket: &UnixStream) {
    let mut session = SqlSession { service, socket, snapshot: None, writer: without_turn() };
    let mut inbox = FrameInbox::default();
    let error = loop {
        let mut heard_at = Instant::now();
        let request = inbox.receive(socket, &mut |socket, event| {
            session.listen(socket, event, &mut heard_at);
            Ok(())
        });
        if let Err(error) = request.and_then(|request| session.answer(request, &mut inbox)) {
            break error;
        }
    };
    refuse(socket, &error.to_string());
}

/// Tells the program why its connection ends.
pub(super) fn refuse(socket: &UnixStream, why: &str) {
    let failed = SqlReply::Failed(why.to_owned());
    let _ = protocol::send(socket, &failed, &[], &[], &mut |_, _| Err(ErrorKind::WouldBlock.into()));
}

impl SqlSession<'_> {
    /// Waits for bytes. Takes the turn from a program that seems frozen.
    fn listen(&mut self, socket: BorrowedFd<'_>, event: PollFlags, heard_at: &mut Instant) {
        let time = if self.writer.is_ok() { 4 * LOOK_TIME } else { Duration::MAX };
        if protocol::is_ready(socket, event, time) {
            *heard_at = Instant::now();
        } else if heard_at.elapsed() >= SILENCE_MAX && self.service.writers.is_wanted_since(*heard_at) {
            self.writer = Err(format!("the program was silent for {SILENCE_MAX:?} while another writer waited"));
        }
    }

    fn answer(&mut self, request: SqlRequest, inbox: &mut FrameInbox) -> io::Result<()> {
        let reply = match request {
            SqlRequest::Begin { opening, may_be_stale, wants_turn } => {
                return self.begin(opening, may_be_stale, wants_turn);
            }
            SqlRequest::Read { block } => {
                let mut bytes = ZEROS;
                self.snapshot()?.read(block, &mut bytes)?;
                return self.send(&SqlReply::Block, &bytes, &[]);
            }
            SqlRequest::Reserve => self.reserve()?,
            SqlRequest::Write { len_bytes, is_last } => match self.submit(inbox.payload(), len_bytes, is_last) {
                _ if !is_last => return Ok(()),
                Some(stamp) => self.finish(stamp),
                None => SqlReply::Aborted(self.writer.as_ref().err().cloned().unwrap_or_default()),
            },
            SqlRequest::End { keeps_snapshot } => {
                self.snapshot.take_if(|_| !keeps_snapshot);
                self.writer = without_turn();
                return Ok(());
            }
            SqlRequest::Alive => return Ok(()),
            SqlRequest::Fate(turn) => self.find_fate(turn)?,
            SqlRequest::Leader => self.name_leader(),
            SqlRequest::Lead => {
                let takeover = &self.service.takeover;
                takeover.request_lead();
                self.until(|| takeover.wait_until_leading(LOOK_TIME))
                    .inspect_err(|_| takeover.cancel_lead_request())?;
                self.name_leader()
            }
            SqlRequest::Export => {
                let file = File::from(inbox.files.pop().ok_or(ErrorKind::InvalidInput)?);
                let snapshot = self.pin(self.confirm()?)?;
                self.reply(&SqlReply::Begun(snapshot.place, None))?;
                snapshot.copy_to(&file, || !self.is_closed())?;
                SqlReply::Done
            }
        };
        self.reply(&reply)
    }

    fn reply(&self, reply: &SqlReply) -> io::Result<()> {
        self.send(reply, &[], &[])
    }

    /// A program awaits each reply before its next request, so the socket always has room.
    fn send(&self, reply: &SqlReply, payload: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
        protocol::send(self.socket, reply, payload, files, &mut |_, _| Err(ErrorKind::WouldBlock.into()))
    }

    fn is_closed(&self) -> bool {
        protocol::is_ready(self.socket.as_fd(), PollFlags::RDHUP, Duration::ZERO)
    }

    /// Repeats an attempt, which waits for a moment, until it succeeds or nobody needs its result.
    fn until<T>(&self, mut attempt: impl FnMut() -> Option<T>) -> io::Result<T> {
        loop {
            if self.service.takeover.has_diverged() {
                return Err(io::Error::other("this node's database has diverged; see `plimsoll status`"));
            }
            if let Some(found) = attempt() {
                return Ok(found);
            }
            if self.is_closed() || self.service.takeover.has_ended() {
                // The program sees a closed socket, and waits for the next engine.
                let _ = self.socket.shutdown(std::net::Shutdown::Both);
                return Err(ErrorKind::ConnectionAborted.into());
            }
        }
    }

    fn snapshot(&self) -> io::Result<&FileSnapshot> {
        self.snapshot.as_ref().ok_or_else(|| io::Error::other("the transaction has lost its snapshot"))
    }

    /// Waits until this engine has applied all that any engine has answered, and returns that stamp.
    fn confirm(&self) -> io::Result<Stamp> {
        let mut time = LOOK_TIME;
        self.until(|| {
            let confirmed = self.service.takeover.confirm_read(time).ok();
            // Each attempt begins anew, so a long round trip needs a longer attempt.
            time = (2 * time).min(Duration::from_secs(10));
            confirmed
        })
    }

    /// Pins a snapshot with the records up to a stamp. A load may have replaced the file since they were applied.
    fn pin(&self, through: Stamp) -> io::Result<FileSnapshot> {
        let SqliteService { takeover, database, .. } = self.service;
        self.until(|| {
            let file = database.file();
            let applied = takeover.applied();
            let is_ready = applied > Stamp::ZERO && applied >= through && Arc::ptr_eq(&file, &database.file());
            let snapshot = is_ready.then(|| file.pin()).flatten();
            if snapshot.is_none() {
                std::thread::park_timeout(LOOK_TIME);
            }
            snapshot
        })
    }

    /// Returns the epoch in which this engine leads, or `None` if another engine does.
    fn await_role(&self) -> io::Result<Option<Epoch>> {
        let SqliteService { takeover, node, .. } = self.service;
        self.until(|| match takeover.leading() {
            Some(epoch) => Some(Some(epoch)),
            None if takeover.leader().is_some_and(|leader| leader != *node) => Some(None),
            None => takeover.wait_until_leading(LOOK_TIME).map(Some),
        })
    }

    fn begin(&mut self, opening: u64, may_be_stale: bool, wants_turn: bool) -> io::Result<()> {
        self.snapshot = None;
        self.writer = without_turn();
        let confirmed = if wants_turn || !may_be_stale { self.confirm()? } else { Stamp::ZERO };
        let mut granted = None;
        if wants_turn && self.await_role()?.is_some() {
            let place = self.service.writers.join();
            if !place.await_turn(Duration::ZERO) {
                self.reply(&SqlReply::Queued)?;
                self.until(|| place.await_turn(LOOK_TIME).then_some(()))?;
            }
            granted = self.await_role()?.map(|epoch| (place, epoch));
        }
        self.snapshot = Some(self.pin(confirmed)?);
        let turn = granted.map(|(place, epoch)| self.grant(place, epoch)).transpose()?;
        let snapshot = self.snapshot()?;
        let files = snapshot.file.for_readers.each_ref().map(File::as_fd);
        let files = if opening == snapshot.place.opening { &[][..] } else { &files };
        self.send(&SqlReply::Begun(snapshot.place, turn), &[], files)
    }

    fn grant(&mut self, place: QueuedWriter, epoch: Epoch) -> io::Result<WriteTurn> {
        let snapshot = self.snapshot()?;
        let turn = WriteTurn { epoch: epoch.0, token: place.token, counter: snapshot.counter };
        self.writer = Ok(SessionWriter { draft: TransactionDraft::new(place.token, snapshot), place, epoch });
        Ok(turn)
    }

    /// Does not wait for the turn, because the writer before it would outdate the snapshot.
    fn reserve(&mut self) -> io::Result<SqlReply> {
        let Some(epoch) = self.await_role()? else { return Ok(SqlReply::Follows) };
        let place = self.service.writers.join();
        if !place.await_turn(Duration::ZERO) {
            return Ok(SqlReply::Busy);
        }
        let snapshot = self.snapshot()?;
        if !Arc::ptr_eq(&snapshot.file, &self.service.database.file()) || !snapshot.is_current() {
            return Ok(SqlReply::Outdated);
        }
        self.grant(place, epoch).map(SqlReply::Reserved)
    }

    /// Submits a part. After a failure, the session has lost its turn.
    fn submit(&mut self, payload: &[u8], len_bytes: u64, is_last: bool) -> Option<Stamp> {
        let writer = self.writer.as_mut().ok()?;
        let epoch = writer.epoch;
        let blocks = bytemuck::try_cast_slice(payload).map_err(|_| ErrorKind::InvalidInput.into());
        let record = blocks.and_then(|blocks| {
            writer.draft.encode(self.snapshot.as_ref().ok_or(ErrorKind::InvalidInput)?, blocks, len_bytes, is_last)
        });
        // Otherwise the engine would keep the old blocks for this snapshot.
        self.snapshot.take_if(|_| is_last);
        let submitted = record.and_then(|record| {
            let attempt = || match self.service.takeover.try_submit(ShardId(0), epoch, &[&record]) {
                Err(SubmitRefusal::Busy) => {
                    std::thread::park_timeout(ROOM_PAUSE);
                    None
                }
                Err(SubmitRefusal::NotLeading) => Some(Err(io::Error::other("this node has lost the lead"))),
                submitted => Some(submitted.map_err(io::Error::other)),
            };
            self.until(attempt)?
        });
        submitted.inspect_err(|error| self.writer = Err(error.to_string())).ok()
    }

    /// Keeps the turn until the last part is decided, even if the program has stopped waiting.
    fn finish(&mut self, stamp: Stamp) -> SqlReply {
        let mut fate = SubmitFate::Pending;
        while fate == SubmitFate::Pending {
            fate = self.service.takeover.wait_applying(stamp, Duration::from_secs(60));
        }
        let token = self.writer.as_ref().map_or(0, |writer| writer.place.token);
        // A cursor that stays open reads on, beside the pages that its connection has cached.
        self.snapshot = self.service.database.file().pin().filter(|snapshot| snapshot.token == token);
        self.writer = without_turn();
        match fate {
            SubmitFate::Safe => SqlReply::Committed(self.snapshot.as_ref().map(|snapshot| snapshot.place)),
            SubmitFate::Dead => SqlReply::Aborted("this node has lost the lead".to_owned()),
            _ => SqlReply::Undecided,
        }
    }

    fn find_fate(&self, turn: WriteTurn) -> io::Result<SqlReply> {
        let SqliteService { takeover, database, writers, .. } = self.service;
        loop {
            let confirmed = self.confirm()?;
            let is_settled = database.has_ended(turn.epoch)
                || !writers.has(turn.token) && takeover.leading().is_some_and(|epoch| epoch.0 >= turn.epoch);
            let snapshot = self.pin(confirmed.max(takeover.applied()))?;
            if snapshot.counter != turn.counter || is_settled {
                return Ok(match snapshot.file.token_after(turn.counter) {
                    Some(token) if token == turn.token => SqlReply::Committed(None),
                    None if snapshot.counter != turn.counter => SqlReply::Forgotten,
                    _ => SqlReply::Aborted(String::new()),
                });
            }
            drop(snapshot);
            if protocol::is_ready(self.socket.as_fd(), PollFlags::RDHUP, LOOK_TIME) {
                return Err(ErrorKind::ConnectionAborted.into());
            }
        }
    }

    fn name_leader(&self) -> SqlReply {
        let SqliteService { takeover, node, .. } = self.service;
        // A node can lead before its engine does.
        let leader = takeover.leader().filter(|leader| leader != node || takeover.leading().is_some());
        SqlReply::Leader { own: node.0, leader: leader.map(|leader| leader.0), address: takeover.leader_address() }
    }
}
