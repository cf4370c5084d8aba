//! Releases: entries that let all nodes drop earlier entries. A release ends between two records.

use super::charter::releases::ReleaseRequest;
use super::{Shard, empty_entry};
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{AcceptedSubmit, ClientRef};
use crate::log::NewEntry;
use crate::log::record::RecordKind;
use crate::raft::Role;
use crate::types::{Acks, Index, Purpose, Timestamp};
use crate::wire::client::{BusyReason, Outcome};

/// Continues the releases that wait, and removes those that have ended.
#[cold]
pub(crate) fn continue_all<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let mut from = 0;
    while let Some(at) = cx.releasing.next(from) {
        cx.releasing.remove(at);
        for release in shards[at].releases.take_waiting() {
            cx.clients.remove_request(release.client);
            shards[at].continue_release(cx, release);
        }
        from = at + 1;
    }
}

impl Shard {
    /// Appends a release: no node needs the committed records that end at `through` or before.
    pub(crate) fn release<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        through: Index,
    ) {
        let last = self.raft.last().index;
        if through > last {
            return cx.clients.answer(client, request, self.append_rejection(cx).unwrap_or(Outcome::Invalid));
        }
        if !self.releases.has_place(cx.clients.pending_requests(client)) {
            return cx.clients.answer(client, request, Outcome::Busy(BusyReason::Earlier));
        }
        let unfinished_parts = self.large_record.as_ref().map_or(0, |record| record.appended_parts() as u64);
        let through = through.min(Index(last.0 - unfinished_parts));
        // A node that has lost and repaired a no-op takes it for a record. If it dropped that entry, a later owner
        // could not read its shard from the beginning.
        let is_unused = self.keeper.in_force().purpose == Purpose::Open
            && !cx.log.shard(self.id).holds_state()
            && cx.log.shard(self.id).last_record_through(through) == Index::ZERO;
        let through = if is_unused { Index::ZERO } else { through };
        let term = self.raft.term();
        self.continue_release(cx, ReleaseRequest { client, request, term, through, is_rounded: false });
    }

    fn continue_release<P: Platform>(&mut self, cx: &mut Context<P>, mut release: ReleaseRequest) {
        let leads = self.raft.role() == Role::Leader && self.raft.term() == release.term;
        if leads && !release.is_rounded && cx.log.fetcher().lower_to_record_end(self.id, &mut release.through) {
            release.is_rounded = true;
            // A new leader does not know yet that all of it is committed. If logs are full, the release or what comes
            // before it finds room only after they have dropped the rest. Heartbeats tell the followers, which may know
            // of more commits than the leader.
            self.note_released(cx, release.through);
            self.releases.note_requested(&release);
            self.keep_awake(cx);
        }
        let rejection = self.append_rejection(cx).or_else(|| self.term_rejection(release.term));
        if rejection.is_none() && (!release.is_rounded || self.large_record.is_some()) {
            cx.clients.add_request(release.client);
            cx.releasing.insert(self.position);
            self.releases.wait(release);
        } else if let Some(outcome) = rejection.or_else(|| self.append_release(cx, release)) {
            cx.clients.answer(release.client, release.request, outcome);
        }
    }

    /// Appends the entry of a release. Returns the outcome if the release gets no entry.
    fn append_release<P: Platform>(&mut self, cx: &mut Context<P>, release: ReleaseRequest) -> Option<Outcome> {
        let ReleaseRequest { client, request, through, .. } = release;
        // A full log must accept a release, so the room that leaders leave to followers counts, too.
        if cx.log.writer().room_for_release().is_err() {
            return Some(Outcome::Busy(BusyReason::Room));
        }
        if through > self.pending.applied() {
            return Some(Outcome::Busy(BusyReason::Earlier));
        }
        self.note_released(cx, through);
        if self.releases.is_appended(&release) && self.pending.applied() == self.raft.last().index {
            return Some(Outcome::Accepted);
        }
        let id = self.raft.propose().expect("this node leads and transfers nothing");
        cx.log.append(NewEntry { serial: through.0, ..empty_entry(self.id, id, RecordKind::Release) }, &[]);
        self.releases.note_appended(&release);
        cx.active.insert(self.position);
        self.pending.await_acks(
            &mut cx.clients,
            Acks::Quorum,
            AcceptedSubmit { id, client, request, timestamp: Timestamp(0) },
        );
        None
    }

    /// Lets the log drop released entries, as far as this node has finished with them.
    pub(super) fn note_released<P: Platform>(&self, cx: &mut Context<P>, through: Index) {
        let finished = match cx.streams {
            // An engine's entries are dropped only once a checkpoint covers them.
            Some(_) => self.stream.reported().min(self.keeper.in_force().foreign_through()),
            None if cx.log.has_writers() => self.writer.covered(),
            None => self.pending.applied(),
        };
        cx.log.set_released(self.id, through.min(finished));
    }
}
