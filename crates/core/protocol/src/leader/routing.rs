//! Routes events to the leader's components, and orders the steps of the operations that involve
//! several of them: joining, removing a member, and shutting down.

use plurix_wire::message::introspection::{Query, QueryResponse};
use plurix_wire::message::team_checkpoint::{
    TeamCheckpointError, TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{
    FETCH_PAGES_MAX, IncarnationTag, Join, Member, Request, Resume, SessionRejection, StreamItem,
    ToLeader, ToStation, Violation,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::Body;
use plurix_wire::{CommitNumber, Generation, PageNumber};

use super::invalidate_mode::{InvalidateMode, RecallReason};
use super::pages::Waiter;
use super::sequencer::Outcomes;
use super::sessions::ParkedMessages;
use super::slots::Slot;
use super::team_checkpoints::reply;
use super::{Command, Event, Leader, SessionResult, introspection};
use crate::{ConnectionId, Span, Time};

const OUT_OF_ORDER: SessionRejection = SessionRejection::Violation(Violation::OutOfOrder);

impl Leader {
    /// Handles one event.
    pub fn handle(&mut self, now: Time, event: Event) {
        if self.sequencer.token.expire(now) {
            // The priority token's lease has expired. Decide the commits that waited for it first,
            // because they arrived before this event.
            self.decide_deferred_commits(now);
        }
        match event {
            Event::Message(connection, message) => self.handle_or_park(now, connection, message),
            Event::Receiving(connection) => self.record_contact(now, connection),
            Event::Closed {
                connection,
                process_exited,
            } => self.on_closed(now, connection, process_exited),
            Event::Logged(through) => {
                self.cx.log.on_logged(through);
                self.sessions.on_logged(through);
                self.streams.on_logged();
                self.teams.acknowledge(&mut self.cx);
            }
            Event::Durable(through) => {
                self.cx.log.on_synced(through);
                self.notify_durable(now);
            }
            Event::LogSpace(bytes) => self.cx.log.space = bytes,
            Event::Tick => self.tick(now),
            Event::Checkpointed => {
                self.checkpoints.on_stored(&mut self.cx);
                if self.cx.is_invalidate_mode() {
                    self.notify_durable(now);
                }
                self.checkpoint_if_due(now);
            }
            Event::CheckpointFailed { reason } => {
                self.checkpoints.on_failed(now, &reason, &mut self.cx)
            }
            Event::Loaded { page, bytes } => {
                let waiters = self.cx.pages.on_loaded(page, bytes);
                self.resume_waiters(now, page, waiters);
            }
        }
        if self.cx.is_invalidate_mode() {
            self.advance_invalidate_mode(now);
        }
        self.decide_deferred_commits(now);
        self.relieve_memory_pressure(now);
        InvalidateMode::send_recalls(&self.sessions, &mut self.streams, &mut self.cx);
    }

    fn tick(&mut self, now: Time) {
        let settings = &self.cx.settings;
        if now.since(*self.next_tick) > Span(settings.failure_timeout.0 / 2) {
            // The leader itself was stalled, so the members' heartbeats may still be unread.
            self.sessions.reset_timeouts(now);
            self.teams.restart_timeouts(now, &self.cx);
        }
        *self.next_tick = now + Span(settings.heartbeat_interval.0 / 2);
        for slot in self.sessions.expired(now, settings) {
            self.expel(slot, None);
        }
        self.streams.schedule_lazy_flush(now, &self.cx);
        self.teams.expire_stores(now, &self.cx);
        self.advance_teams(now, self.last_commit());
        self.checkpoint_if_due(now);
        self.streams.send_heartbeats(now, &self.sessions, &self.cx);
    }

    /// Handles a message, or parks it if it has to wait for pages.
    fn handle_or_park(&mut self, now: Time, connection: ConnectionId, message: ToLeader) {
        if let ToLeader::Request(_, Request::Fetch { range, .. }) = &message
            && self.cx.pages.has_owned_pages()
        {
            // Recall the pages now, even if the fetch has to wait for earlier ones. Their
            // write-backs then overlap with the replies to those fetches.
            let pages = range.pages().take(FETCH_PAGES_MAX as usize);
            self.cx.pages.recall_ahead(pages);
        }
        if !self.parked.must_queue(connection, &message) {
            let (sessions, cx) = (&self.sessions, &mut self.cx);
            match ParkedMessages::load_pages(connection, &message, sessions, &self.sequencer, cx) {
                0 => self.message(now, connection, message),
                missing => _ = self.parked.push(connection, message, missing),
            }
        } else if self.parked.push(connection, message, 0) > self.cx.settings.reply_bytes_max {
            // Too many messages are parked, so close the connection. The station retransmits its
            // unanswered requests after it reconnects.
            self.close(connection);
            self.on_closed(now, connection, false);
        } else {
            self.record_contact(now, connection);
        }
    }

    /// Resumes `waiters` now that `page` is available.
    fn resume_waiters(&mut self, now: Time, page: PageNumber, waiters: Vec<Waiter>) {
        for waiter in waiters.into_iter().filter(|it| *it != Waiter::Checkpoint) {
            let Some(bytes) = self.cx.pages.contents(page) else {
                continue;
            };
            match waiter {
                Waiter::Connection(from) => {
                    if self.parked.on_loaded(from, bytes) {
                        self.resume_parked(now, from);
                    }
                }
                Waiter::Stream(slot) => self.streams.on_loaded(slot, bytes),
                Waiter::Token => self.sequencer.token.on_loaded(bytes),
                Waiter::Prefetch | Waiter::Checkpoint => {}
            }
        }
    }

    /// Handles a connection's parked messages until one of them has to wait for pages.
    fn resume_parked(&mut self, now: Time, from: ConnectionId) {
        loop {
            let (sessions, cx) = (&self.sessions, &mut self.cx);
            match self.parked.pop_ready(from, sessions, &self.sequencer, cx) {
                Some(message) => self.message(now, from, message),
                None => return,
            }
        }
    }

    fn message(&mut self, now: Time, connection: ConnectionId, message: ToLeader) {
        let mut result = Ok(());
        match message {
            // Changes to the set of page servers are decided by the replication layer.
            ToLeader::Status | ToLeader::ChangeServers { .. } => {
                self.cx.emit(Command::SendStatus { connection });
            }
            ToLeader::Shutdown => self.shutdown(connection),
            // The final backup reads shards while the leader is stopping.
            ToLeader::StoreReport(report) => {
                self.teams.on_report(now, connection, *report, &mut self.cx);
                self.advance_teams(now, self.last_commit());
            }
            ToLeader::PinShards(shards) => {
                let holders = self.teams.pin(connection, &shards);
                self.cx.send(connection, ToStation::Holders(holders));
            }
            ToLeader::AnnounceFinalBackup => self.teams.on_final_backup(connection),
            _ if self.is_stopping => result = Err(SessionRejection::ShuttingDown),
            ToLeader::Query(query) => {
                let response = Box::new(self.query(now, &query));
                self.cx.send(connection, ToStation::QueryResponse(response));
            }
            ToLeader::Checkpoint => {
                if self.checkpoints.add_waiter(connection, &mut self.cx) {
                    self.request_checkpoint(now);
                }
            }
            ToLeader::Join(join) => result = self.join(now, connection, &join),
            ToLeader::Resume(resume) => result = self.resume(now, connection, &resume),
            ToLeader::Request(sender, request) => {
                let Some(slot) = self.sessions.find_by_connection(connection) else {
                    return self.refuse(connection, OUT_OF_ORDER);
                };
                // Ignore messages from an earlier incarnation or generation.
                let incarnation = self.sessions.member(slot).incarnation;
                if sender == IncarnationTag::new(incarnation, self.generation()) {
                    self.sessions.record_contact(now, slot);
                    let result = self.request(now, connection, slot, request);
                    self.finish_request(now, slot, result);
                }
            }
            ToLeader::TeamCheckpoint(sender, request) => {
                self.team_request(now, connection, sender, request);
                self.streams.schedule_lazy_flush(now, &self.cx);
            }
        }
        if let Err(rejection) = result {
            self.refuse(connection, rejection);
        }
    }

    fn request(
        &mut self,
        now: Time,
        connection: ConnectionId,
        slot: Slot,
        request: Request,
    ) -> Result<(), Violation> {
        let (streams, cx) = (&mut self.streams, &mut self.cx);
        match request {
            Request::Commit(commit) => {
                let paused = self.invalidate.pauses_commits();
                self.sequencer.commit(slot, commit, paused, streams, cx)?;
                self.reveal_write_through(slot);
            }
            Request::Token { attempt_us } => {
                // Each token request queues a grant, so check the limit on queued replies.
                streams.check_reply_backlog(slot, cx)?;
                let attempt = Span::from_micros(attempt_us.into());
                self.sequencer.token.request(slot, attempt);
            }
            Request::ReturnToken => self.sequencer.token.release(slot),
            Request::Fetch { range, snapshot } => streams.fetch(slot, range, snapshot, cx)?,
            Request::Evict { pages } => streams.evict(slot, &pages, &mut cx.pages)?,
            Request::Watch => streams.watch(slot),
            Request::Latest => {
                streams.check_reply_backlog(slot, cx)?;
                streams.reply(slot, StreamItem::Latest, cx);
            }
            Request::Durable { through } => {
                if streams.await_durable(slot, through, cx)? {
                    self.make_durable(now);
                }
            }
            Request::WriteBack(changes) => {
                self.invalidate
                    .accept_write_back(slot, &changes, &self.sessions, streams, cx)?;
                for section in changes.writes.sections() {
                    let pages = &mut self.cx.pages;
                    let waiters = pages.apply_write_back(slot, changes.through, &section);
                    self.resume_waiters(now, section.page(), waiters.unwrap_or_default());
                }
            }
            Request::Heartbeat => {}
            Request::Stats(stats) => self.sessions.set_stats(slot, stats),
            Request::Leave => {
                self.remove_member(slot);
                self.close(connection);
            }
            Request::Disconnect => {
                self.close(connection);
                self.disconnect(now, slot);
            }
        }
        Ok(())
    }

    /// Schedules the updates that a request caused, after expelling a member whose request violated
    /// the protocol.
    fn finish_request(&mut self, now: Time, slot: Slot, result: Result<(), Violation>) {
        if let Err(violation) = result {
            self.expel(slot, Some(violation));
        }
        self.streams.schedule_lazy_flush(now, &self.cx);
    }

    fn team_request(
        &mut self,
        now: Time,
        connection: ConnectionId,
        sender: IncarnationTag,
        request: TeamCheckpointRequest,
    ) {
        let member = self.sessions.find_by_incarnation(sender.incarnation);
        match member.filter(|_| sender.generation == self.generation()) {
            // A checkpoint upload can saturate the link and delay the session's heartbeats.
            Some(slot) => self.sessions.record_contact(now, slot),
            None if mutant::triggers(Mutant::ServeRemoved) => {}
            None => {
                let response = TeamCheckpointResponse::Fatal(TeamCheckpointError::NotAMember);
                return reply(connection, response, &mut self.cx);
            }
        }
        let before = self.last_commit();
        let (teams, streams, cx) = (&mut self.teams, &mut self.streams, &mut self.cx);
        if let Some(it) = teams.handle(now, connection, sender.incarnation, request, streams, cx) {
            reply(connection, it, cx);
        }
        self.advance_teams(now, before);
    }

    fn query(&mut self, now: Time, query: &Query) -> QueryResponse {
        match query {
            Query::Conflicts { limit, reset } => {
                let counts = &mut self.sequencer.conflict_counts;
                let conflicts = counts.report(now, *limit as usize);
                if *reset {
                    counts.reset(now);
                }
                QueryResponse::Conflicts(conflicts)
            }
            Query::Pages(ranges) => introspection::query_pages(ranges, &self.sessions, &self.cx),
        }
    }

    fn decide_deferred_commits(&mut self, now: Time) {
        while !self.invalidate.pauses_commits() {
            let (streams, cx) = (&mut self.streams, &mut self.cx);
            let Some((slot, commit)) = self.sequencer.token.advance(now, streams, cx) else {
                return;
            };
            let result = self.sequencer.decide(slot, commit, streams, cx);
            self.reveal_write_through(slot);
            self.finish_request(now, slot, result);
        }
    }

    /// Records that the member's commit is visible to others, if it has just written data through.
    fn reveal_write_through(&mut self, slot: Slot) {
        if let Some(number) = self.sequencer.written_through.take()
            && !mutant::triggers(Mutant::HideWriteThrough)
        {
            self.invalidate.reveal(slot, number, &self.sessions);
        }
    }

    /// In invalidate mode, cleans up after failed page owners, and starts a checkpoint or shutdown
    /// that was waiting for all owned pages to be written back.
    fn advance_invalidate_mode(&mut self, now: Time) {
        while let Some(slot) = self.invalidate.pop_orphan(&self.sessions) {
            self.expel(slot, None);
        }
        for (page, waiters) in self.invalidate.take_abandoned_pages() {
            self.resume_waiters(now, page, waiters);
        }
        match self.invalidate.finish_full_recall(&self.cx) {
            None | Some(RecallReason::FirstCheckpoint) => {}
            Some(RecallReason::BlockingCheckpoint) => self.request_checkpoint(now),
            Some(RecallReason::Shutdown(connection)) => self.shutdown(connection),
        }
    }

    fn join(&mut self, now: Time, connection: ConnectionId, join: &Join) -> SessionResult {
        if self.sessions.find_by_connection(connection).is_some() {
            return Err(OUT_OF_ORDER);
        }
        if self.close_if_deposed(connection, join.generation, join.last_seen) {
            return Ok(());
        }
        self.check_rollback(join.generation, join.last_seen)?;
        if let Some(slot) = self.sessions.predecessor(join)? {
            let others = self.sessions.ended_with(slot, join);
            for slot in [slot].into_iter().chain(others) {
                self.remove_member(slot);
            }
        }
        let member = self.sessions.admit(join, &mut self.cx)?;
        let joined = StreamItem::Joined(member);
        self.streams.broadcast(&joined, &self.sessions, &self.cx);
        let slot = self.add_member(now, member, Outcomes::default());
        self.sessions.connect(now, slot, connection, join.process);
        self.welcome(slot, connection, self.cx.log.logged());
        self.streams.schedule_lazy_flush(now, &self.cx);
        Ok(())
    }

    fn resume(&mut self, now: Time, connection: ConnectionId, resume: &Resume) -> SessionResult {
        if self.close_if_deposed(connection, resume.generation, resume.through) {
            return Ok(());
        }
        // Report the rollback even if the station's join record was lost too. Letting it rejoin as
        // a new incarnation would hide the loss of commits that it has seen.
        let mut result = self.check_rollback(resume.generation, resume.through);
        let Some(slot) = self.sessions.find_by_incarnation(resume.incarnation) else {
            result?;
            return Err(self.invalidate.removal_reason(resume.incarnation, &self.cx));
        };
        if result.is_ok() {
            let other = self.sessions.find_by_connection(connection);
            if other.is_some_and(|other| other != slot) {
                return Err(OUT_OF_ORDER);
            }
            let resumed = self.streams.resume(now, slot, resume, &mut self.cx);
            result = resumed.map_err(SessionRejection::Violation);
        }
        let old = self.sessions.connection(slot);
        if result.is_err() {
            self.remove_member(slot);
        }
        if let Some(old) = old.filter(|old| *old != connection) {
            self.close(old);
        }
        result?;
        self.sequencer.token.remove_member(slot);
        self.sessions.connect(now, slot, connection, resume.process);
        self.welcome(slot, connection, resume.through);
        self.cx.pages.resend_recalls(slot);
        self.streams.make_urgent(slot);
        Ok(())
    }

    fn welcome(&mut self, slot: Slot, connection: ConnectionId, through: CommitNumber) {
        let welcome = self.sessions.welcome(slot, through, &self.cx);
        self.cx.send(connection, welcome);
        self.streams.queue_departures(slot, &self.sessions);
    }

    /// Closes the connection of a station that has seen a newer state than this replicated leader
    /// has, and returns whether it did. Such a station proves that another server has been elected
    /// leader, and it will find that server when it reconnects.
    fn close_if_deposed(
        &mut self,
        connection: ConnectionId,
        generation: Generation,
        seen: CommitNumber,
    ) -> bool {
        let is_deposed = self.cx.settings.is_replicated && self.cx.log.is_behind(generation, seen);
        if is_deposed {
            self.close(connection);
        }
        is_deposed
    }

    /// Fails if commits were lost since a station saw the heap at `generation` and `seen`.
    fn check_rollback(&mut self, generation: Generation, seen: CommitNumber) -> SessionResult {
        if generation == self.generation() && seen > self.last_commit() {
            // Acknowledged commits are missing, and their numbers will be reused. Close all
            // connections, so that every station that has seen a commit learns of the rollback.
            self.cx.log.start_generation(Generation(generation.0 + 1));
            self.cx.append(Body::Generation);
            self.sequencer.token.clear();
            for connection in self.sessions.connections() {
                self.close(connection);
            }
        }
        self.cx.log.check_rollback(generation, seen)
    }

    /// Adds a disconnected member to each component that has per-member state.
    pub(super) fn add_member(&mut self, now: Time, member: Member, outcomes: Outcomes) -> Slot {
        let slot = self.sessions.add_member(member);
        self.sequencer.add_member(slot, member, outcomes);
        self.streams.add_member(now, slot, self.cx.log.logged());
        slot
    }

    /// Reverses [`add_member`](Self::add_member).
    pub(super) fn forget_member(&mut self, slot: Slot) {
        self.sessions.remove_member(slot);
        self.sequencer.remove_member(slot);
        self.streams.remove_member(slot);
    }

    /// Ends an incarnation, logs its departure, and notifies the other members in log order.
    fn remove_member(&mut self, slot: Slot) {
        let (member, cx) = (self.sessions.member(slot), &mut self.cx);
        self.sequencer.token.remove_member(slot);
        self.invalidate.on_owner_failure(slot, &self.sessions, cx);
        self.streams.release_pages(slot, &mut cx.pages);
        self.teams.on_member_removed(member.incarnation, cx);
        self.sessions.log_departure(member, cx);
        if !mutant::triggers(Mutant::KeepFailedIncarnation) {
            self.forget_member(slot);
        }
        let left = StreamItem::Left(member.incarnation);
        self.streams.broadcast(&left, &self.sessions, &self.cx);
    }

    /// Removes a member that has failed or violated the protocol, and sends it the reason.
    fn expel(&mut self, slot: Slot, violation: Option<Violation>) {
        let (member, connection) = (self.sessions.member(slot), self.sessions.connection(slot));
        self.remove_member(slot);
        let reason = match violation {
            Some(violation) => SessionRejection::Violation(violation),
            None => self.invalidate.removal_reason(member.incarnation, &self.cx),
        };
        if let Some(connection) = connection {
            self.refuse(connection, reason);
        }
    }

    fn record_contact(&mut self, now: Time, connection: ConnectionId) {
        if let Some(slot) = self.sessions.find_by_connection(connection) {
            self.sessions.record_contact(now, slot);
        }
    }

    fn on_closed(&mut self, now: Time, connection: ConnectionId, process_exited: bool) {
        self.checkpoints.remove_waiter(connection);
        self.teams.on_closed(now, connection, &mut self.cx);
        let has_left = self.parked.remove(connection).unwrap_or(process_exited);
        match self.sessions.find_by_connection(connection) {
            None => return,
            Some(slot) if has_left => self.remove_member(slot),
            Some(slot) => self.disconnect(now, slot),
        }
        self.streams.schedule_lazy_flush(now, &self.cx);
    }

    fn disconnect(&mut self, now: Time, slot: Slot) {
        self.sequencer.token.remove_member(slot);
        self.sessions.disconnect(now, slot);
    }

    fn refuse(&mut self, connection: ConnectionId, rejection: SessionRejection) {
        self.cx.send(connection, ToStation::Rejected(rejection));
        self.close(connection);
    }

    /// Closes a connection and drops its parked messages.
    fn close(&mut self, connection: ConnectionId) {
        self.parked.remove(connection);
        self.cx.emit(Command::Close { connection });
    }

    fn shutdown(&mut self, connection: ConnectionId) {
        let reason = RecallReason::Shutdown(connection);
        if !self.invalidate.start_full_recall(reason, &mut self.cx) {
            return;
        }
        self.is_stopping = true;
        self.sequencer.token.clear();
        for client in [self.sessions.connections(), self.checkpoints.take_waiters()].concat() {
            self.refuse(client, SessionRejection::ShuttingDown);
        }
        self.cx.emit(Command::Shutdown { connection });
    }
}
