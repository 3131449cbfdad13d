//! Session handling: joining, resuming, fetching pages, leaving, and removing members that time
//! out.

use std::collections::BTreeMap;

use plurix_wire::message::{
    IncarnationTag, Join, Member, PageRange, Request, Resume, SessionRejection, StreamItem,
    ToLeader, ToStation, Violation, Welcome,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::Body;
use plurix_wire::{CacheLineMask, CommitNumber, Generation, Incarnation, PageNumber, StationId};

use super::invalidate::RecallReason;
use super::members::{Link, MemberState, SendPriority};
use super::pages::Slot;
use super::update_stream::UpdateStream;
use super::{Command, Leader};
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Span, Time};

impl Leader {
    pub(super) fn message(&mut self, now: Time, connection: ConnectionId, message: ToLeader) {
        match message {
            // Changes to the set of page servers are decided by the replication layer.
            ToLeader::Status | ToLeader::ChangeServers { .. } => {
                self.commands.push_back(Command::SendStatus { connection });
            }
            ToLeader::Shutdown => self.shutdown(connection),
            _ if self.stopping => self.refuse(connection, SessionRejection::ShuttingDown),
            ToLeader::Query(query) => self.handle_query(now, connection, &query),
            // Follower reads use a dedicated connection that the driver handles.
            ToLeader::FollowerRead(_) => {
                self.refuse(
                    connection,
                    SessionRejection::Violation(Violation::OutOfOrder),
                );
            }
            ToLeader::Checkpoint => self.handle_checkpoint_request(now, connection),
            ToLeader::Join(join) => self.join(now, connection, &join),
            ToLeader::Resume(resume) => self.resume(now, connection, &resume),
            ToLeader::Request(sender, request) => self.request(now, connection, sender, request),
            ToLeader::TeamCheckpoint(sender, request) => {
                self.handle_team_checkpoint_request(now, connection, sender, request);
                self.schedule_lazy_flush(now);
            }
        }
    }

    fn request(
        &mut self,
        now: Time,
        connection: ConnectionId,
        sender: IncarnationTag,
        request: Request,
    ) {
        let Some(slot) = self.members.find_by_connection(connection) else {
            let refusal = SessionRejection::Violation(Violation::OutOfOrder);
            return self.refuse(connection, refusal);
        };
        let member = self.members.get(slot).member;
        if sender != IncarnationTag::new(member.incarnation, self.generation) {
            return; // Ignore messages from an earlier incarnation or generation.
        }
        self.members.record_contact(slot, now);
        let result = match request {
            Request::Heartbeat => Ok(()),
            Request::Stats(stats) => {
                *self.members.get_mut(slot).stats = Some(stats);
                Ok(())
            }
            Request::Latest => self.check_reply_backlog(slot).map(|()| {
                let stream = &mut self.members.get_mut(slot).stream;
                stream.push(self.last_commit, StreamItem::Latest);
                self.make_urgent(slot);
            }),
            Request::Durable { through } => self.handle_durable_request(now, slot, through),
            // Each repeated request queues another grant, so the backlog limit applies.
            Request::Token { attempt_us } => self
                .check_reply_backlog(slot)
                .map(|()| self.request_token(slot, Span::from_micros(attempt_us.into()))),
            Request::ReturnToken => {
                self.token.release(slot);
                Ok(())
            }
            Request::Watch => {
                self.watch(slot);
                Ok(())
            }
            Request::Commit(commit) => self
                .check_reply_backlog(slot)
                .and_then(|()| self.commit(slot, commit)),
            Request::WriteBack(changes) => self.handle_write_back(now, slot, &changes),
            Request::Fetch {
                range,
                snapshot,
                allow_follower_read,
            } => self.fetch(slot, range, snapshot, allow_follower_read),
            Request::Evict { pages } => self.handle_drop(slot, &pages),
            Request::Leave => {
                self.remove_member(slot);
                self.close(connection);
                Ok(())
            }
            Request::Disconnect => {
                self.close(connection);
                self.mark_disconnected(now, slot);
                Ok(())
            }
        };
        if let Err(violation) = result {
            self.violation(slot, violation);
        }
        self.schedule_lazy_flush(now);
    }

    /// Checks that the member's queued replies are within the limit. This stops a station that
    /// sends requests without reading the replies.
    pub(super) fn check_reply_backlog(&self, slot: Slot) -> Result<(), Violation> {
        let waiting = self.members.get(slot).stream.reply_bytes();
        if waiting > self.settings.reply_bytes_max {
            return Err(Violation::TooManyInFlight);
        }
        Ok(())
    }

    fn join(&mut self, now: Time, connection: ConnectionId, join: &Join) {
        if self.members.find_by_connection(connection).is_some() {
            return self.refuse(
                connection,
                SessionRejection::Violation(Violation::OutOfOrder),
            );
        }
        if self.was_deposed(join.generation, join.last_seen) {
            return self.close(connection);
        }
        if let Some(refusal) = self.check_rollback(join.generation, join.last_seen) {
            return self.refuse(connection, refusal);
        }
        let station = match join.station {
            None => self.members.free_station(if join.observer {
                self.settings.stations_max + 1
            } else {
                1
            }),
            Some(station) => match self.remove_predecessor(station) {
                Ok(()) => station,
                Err(refusal) => return self.refuse(connection, refusal),
            },
        };
        if self.members.len() >= self.settings.stations_max as usize {
            return self.refuse(
                connection,
                SessionRejection::Full(self.settings.stations_max),
            );
        }
        self.join_count = self
            .join_count
            .checked_add(1)
            .expect("2^32 joins in one term");
        let incarnation = Incarnation::of(self.term, self.join_count);
        let member = Member {
            station,
            incarnation,
            observer: join.observer,
        };
        self.append(Body::Joined(member));
        self.broadcast(&StreamItem::Joined(member));
        let link = Link::Connected {
            connection,
            last_received: Unhashed(now),
        };
        let state = MemberState::new(member, link, now, self.logged);
        let slot = self.members.insert(state);
        self.members.set_process(slot, join.process);
        self.send_welcome(slot, connection, self.logged);
        self.schedule_lazy_flush(now);
    }

    /// Removes the disconnected member whose station id a joining station claims. Fails if that
    /// member is still connected.
    fn remove_predecessor(&mut self, station: StationId) -> Result<(), SessionRejection> {
        let Some(slot) = self.members.find_by_station(station) else {
            return Ok(());
        };
        if self.members.get(slot).connection().is_some() {
            return Err(SessionRejection::StationTaken(station));
        }
        self.remove_member(slot);
        Ok(())
    }

    fn resume(&mut self, now: Time, connection: ConnectionId, resume: &Resume) {
        let slot = self.members.find_by_incarnation(resume.incarnation);
        if self.was_deposed(resume.generation, resume.through) {
            return self.close(connection);
        }
        // Report the rollback even if the station's join record was lost too. Letting it rejoin as
        // a new incarnation would hide the loss of commits that it has seen.
        if let Some(refusal) = self.check_rollback(resume.generation, resume.through) {
            if let Some(slot) = slot {
                self.reject_resume(slot, connection);
            }
            return self.refuse(connection, refusal);
        }
        let Some(slot) = slot else {
            return self.refuse(connection, self.removal_reason(resume.incarnation));
        };
        let other = self.members.find_by_connection(connection);
        if other.is_some_and(|other| other != slot) {
            return self.refuse(
                connection,
                SessionRejection::Violation(Violation::OutOfOrder),
            );
        }
        let stale = match self.restore_held_pages(slot, resume) {
            Ok(stale) => stale,
            Err(violation) => {
                self.reject_resume(slot, connection);
                return self.refuse(connection, SessionRejection::Violation(violation));
            }
        };
        let old = self.members.relink(
            slot,
            Link::Connected {
                connection,
                last_received: Unhashed(now),
            },
        );
        if let Some(old) = old.filter(|old| *old != connection) {
            self.close(old);
        }
        self.token.remove_member(slot);
        self.members.set_process(slot, resume.process);
        let state = self.members.get_mut(slot);
        state.stream = UpdateStream::new(resume.through, stale);
        *state.last_sent = now;
        state.awaits_durable = None;
        state.is_watching = false;
        // The driver may have been notified for the old connection only.
        state.priority = SendPriority::None;
        self.send_welcome(slot, connection, resume.through);
        self.pages.resend_recalls(slot);
        self.make_urgent(slot);
    }

    /// Removes a member that may not resume on `connection`, and closes its previous connection.
    fn reject_resume(&mut self, slot: Slot, connection: ConnectionId) {
        let old = self.members.get(slot).connection();
        self.remove_member(slot);
        if let Some(old) = old.filter(|old| *old != connection) {
            self.close(old);
        }
    }

    /// Returns whether a station has seen a newer state than this replicated leader has. In that
    /// case another server already leads, and the station will find it.
    fn was_deposed(&self, generation: Generation, through: CommitNumber) -> bool {
        let is_newer =
            generation > self.generation || generation == self.generation && through > self.logged;
        self.settings.is_replicated && is_newer
    }

    /// Returns a rollback error if commits were lost since a station saw the heap at `generation`
    /// and `through`.
    ///
    /// The error applies even if the station saw none of the lost commits, because it may depend on
    /// another station in its process that did. Only a station that has seen no commit at all is
    /// exempt.
    fn check_rollback(
        &mut self,
        generation: Generation,
        through: CommitNumber,
    ) -> Option<SessionRejection> {
        if generation == self.generation && through > self.last_commit {
            self.start_new_generation();
        }
        let is_from_old_generation = through > CommitNumber(0) && generation < self.generation;
        let is_admitted = !is_from_old_generation || mutant::triggers(Mutant::StaleGeneration);
        if is_admitted && generation <= self.generation && through <= self.logged {
            return None;
        }
        // Report the earliest rollback point since the station's generation.
        let later = self
            .rollback_points
            .iter()
            .filter(|(later, _)| *later > generation);
        let rollback_point = later
            .map(|(_, rollback_point)| *rollback_point)
            .min()
            .unwrap_or(self.logged);
        self.counters.lost_commits = self
            .counters
            .lost_commits
            .max(through.0.saturating_sub(rollback_point.0));
        let generation = self.generation;
        Some(SessionRejection::RolledBack {
            generation,
            rollback_point,
        })
    }

    /// Starts a new generation because acknowledged commits are missing and their numbers will be
    /// reused. Closes all connections, so that every station that has seen a commit learns of the
    /// rollback.
    fn start_new_generation(&mut self) {
        self.generation = Generation(self.generation.0 + 1);
        self.rollback_points
            .push((self.generation, self.last_commit));
        self.append(Body::Generation);
        self.token.clear();
        for slot in self.members.slots() {
            if let Some(connection) = self.members.get(slot).connection() {
                self.close(connection);
            }
        }
    }

    /// Makes the member a holder of exactly the pages that it lists. Returns the cache lines of
    /// those pages that changed while it was disconnected.
    fn restore_held_pages(
        &mut self,
        slot: Slot,
        resume: &Resume,
    ) -> Result<BTreeMap<PageNumber, CacheLineMask>, Violation> {
        self.release_all(slot);
        let mut stale = BTreeMap::new();
        for page in self.validate_ranges(&resume.pages)? {
            self.add_holder(slot, page);
            let missed = self.pages.written_since(page, resume.through);
            if missed != CacheLineMask(0) {
                stale.insert(page, missed);
            }
        }
        Ok(stale)
    }

    fn send_welcome(&mut self, slot: Slot, connection: ConnectionId, through: CommitNumber) {
        let member = self.members.get(slot).member;
        let members = self.members.iter().map(|(_, state)| state.member);
        // A member that was removed after `through` may have commits that the new member has not
        // seen yet. Its departure is sent later, in order with those commits.
        let leaving = self.leaving.iter().map(|(_, member)| *member);
        let welcome = Welcome {
            station: member.station,
            incarnation: member.incarnation,
            term: self.term,
            generation: self.generation,
            through,
            heap_bytes: self.settings.heap_bytes,
            failure_timeout_ms: u32::try_from(self.settings.failure_timeout.as_millis())
                .unwrap_or(u32::MAX),
            in_flight_max: self.settings.outcomes_max as u32,
            coherence: self.settings.coherence,
            station_checkpoints: self.settings.station_checkpoints,
            snooping: self.settings.snooping,
            written_back_through: self.complete_through,
            members: members.chain(leaving).collect(),
        };
        self.send(connection, ToStation::Welcome(welcome));
        for (number, member) in self.leaving.clone() {
            let stream = &mut self.members.get_mut(slot).stream;
            stream.push(number, StreamItem::Left(member.incarnation));
            self.make_urgent(slot);
        }
    }

    fn fetch(
        &mut self,
        slot: Slot,
        range: PageRange,
        snapshot: CommitNumber,
        allow_follower_read: bool,
    ) -> Result<(), Violation> {
        if range.count == 0 || range.count > plurix_wire::message::FETCH_PAGES_MAX {
            return Err(Violation::MalformedList);
        }
        if snapshot > self.logged && !mutant::triggers(Mutant::TrustSnapshot) {
            return Err(Violation::SnapshotFromTheFuture);
        }
        for page in self.validate_ranges(&[range])? {
            self.check_reply_backlog(slot)?;
            self.members.get_mut(slot).stream.remove_page(page);
            self.add_holder(slot, page);
            let redirect = self.try_redirect(slot, page, snapshot);
            let served = match redirect.filter(|_| allow_follower_read) {
                Some(page) => page,
                None => {
                    self.pages.touch(page);
                    self.versions
                        .page_as_of(&self.pages, page, snapshot, self.last_commit)
                }
            };
            self.counters.fetches += 1;
            let state = self.members.get_mut(slot);
            state.counters.fetches += 1;
            state
                .stream
                .push(self.last_commit, StreamItem::Page(Box::new(served)));
        }
        self.make_urgent(slot);
        Ok(())
    }

    fn handle_drop(&mut self, slot: Slot, pages: &[PageRange]) -> Result<(), Violation> {
        for page in self.validate_ranges(pages)? {
            if self.members.get_mut(slot).held.remove(&page) {
                self.members.get_mut(slot).stream.remove_page(page);
                self.pages.remove_holder(page, slot);
            }
        }
        Ok(())
    }

    /// Checks that `ranges` are non-empty, ascending and within the heap, and returns their pages.
    fn validate_ranges<'r>(
        &self,
        ranges: &'r [PageRange],
    ) -> Result<impl Iterator<Item = PageNumber> + use<'r>, Violation> {
        let mut end = 0u64;
        for range in ranges {
            let first = u64::from(range.first.0);
            if range.count == 0 || first < end {
                return Err(Violation::MalformedList);
            }
            end = first + u64::from(range.count);
            if !u32::try_from(end - 1).is_ok_and(|last| self.pages.contains(PageNumber(last))) {
                return Err(Violation::PageBeyondHeap);
            }
        }
        Ok(ranges.iter().copied().flat_map(PageRange::pages))
    }

    fn add_holder(&mut self, slot: Slot, page: PageNumber) {
        let is_new = self.members.get_mut(slot).held.insert(page);
        if is_new && !mutant::triggers(Mutant::ForgetHolder) {
            self.pages.add_holder(page, slot);
        }
    }

    fn release_all(&mut self, slot: Slot) {
        for page in std::mem::take(&mut *self.members.get_mut(slot).held) {
            self.pages.remove_holder(page, slot);
        }
    }

    /// Ends an incarnation, logs its departure, and notifies the other members in log order.
    pub(super) fn remove_member(&mut self, slot: Slot) {
        self.token.remove_member(slot);
        self.handle_owner_failure(slot);
        self.release_all(slot);
        let member = self.members.get(slot).member;
        if !mutant::triggers(Mutant::KeepFailedIncarnation) {
            self.members.remove(slot);
        }
        if self.last_commit > self.logged {
            self.leaving.push((self.last_commit, member));
        }
        self.abandon_shards_of_member(member.incarnation);
        self.append(Body::Left(member.incarnation));
        self.broadcast(&StreamItem::Left(member.incarnation));
    }

    fn broadcast(&mut self, item: &StreamItem) {
        for slot in self.members.slots() {
            self.members
                .get_mut(slot)
                .stream
                .push(self.last_commit, item.clone());
            self.make_lazy(slot);
        }
    }

    pub(super) fn on_closed(&mut self, now: Time, connection: ConnectionId, process_exited: bool) {
        self.remove_checkpoint_waiter(connection);
        self.abandon_shard_of_connection(connection);
        let queue = self.parked.remove(&connection);
        let has_left = queue.and_then(|queue| queue.has_left());
        let Some(slot) = self.members.find_by_connection(connection) else {
            return;
        };
        if has_left.unwrap_or(process_exited) {
            self.remove_member(slot);
        } else {
            self.mark_disconnected(now, slot);
        }
        self.schedule_lazy_flush(now);
    }

    /// Marks a member as disconnected. It can still resume its session.
    fn mark_disconnected(&mut self, now: Time, slot: Slot) {
        self.token.remove_member(slot);
        self.members.relink(
            slot,
            Link::Disconnected {
                since: Unhashed(now),
            },
        );
    }

    /// Removes the members whose failure timeout or resume timeout has expired.
    pub(super) fn expire_sessions(&mut self, now: Time) {
        for slot in self.members.slots() {
            let state = self.members.get(slot);
            match state.link {
                Link::Connected {
                    connection,
                    last_received,
                } => {
                    if now.since(*last_received) > self.settings.failure_timeout {
                        let incarnation = state.member.incarnation;
                        self.remove_member(slot);
                        self.refuse(connection, self.removal_reason(incarnation));
                    }
                }
                Link::Disconnected { since } => {
                    if now.since(*since) > self.settings.resume_timeout {
                        self.remove_member(slot);
                    }
                }
            }
        }
        self.schedule_lazy_flush(now);
    }

    pub(super) fn shutdown(&mut self, connection: ConnectionId) {
        if !self.start_full_recall(RecallReason::Shutdown(connection)) {
            return;
        }
        self.stopping = true;
        self.token.clear();
        for slot in self.members.slots() {
            if let Some(member) = self.members.get(slot).connection() {
                self.refuse(member, SessionRejection::ShuttingDown);
            }
        }
        for waiter in self.take_checkpoint_waiters() {
            self.refuse(waiter, SessionRejection::ShuttingDown);
        }
        self.commands.push_back(Command::Shutdown { connection });
    }

    /// Appends the final record after a [`Command::Shutdown`]. The record shows recovery that the
    /// log is complete.
    pub fn log_shutdown(&mut self) {
        self.append(Body::CleanShutdown);
    }

    /// Starts the timer for delayed batches if any are pending.
    pub(super) fn schedule_lazy_flush(&mut self, now: Time) {
        if !self.lazy.is_empty() && self.lazy_due.is_none() {
            self.lazy_due = Some(Unhashed(now + self.settings.stream_delay));
        }
    }
}
