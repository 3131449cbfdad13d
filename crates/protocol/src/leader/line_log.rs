//! Recovery lines on their way into the log. Once all parts of a line have come, its pages are written there a few
//! at a time, so that commits go on in between; behind the last ones the line is taken.
//!
//! ```text
//!   complete ──► some pages ──► … ──► the record of the line: taken
//!                    │ a member is lost      ▲ waits while the log has no room, and is refused if it
//!                    ▼                       └ gets none
//!                 abandoned: pages without that record change nothing
//! ```
//!
//! **Invariants**
//! 1. One line is written at a time: whoever reads the log has the pages of one in memory.
//! 2. No checkpoint is cut within a line, for who starts there would lack the pages before.

use std::sync::Arc;

use plurix_wire::canary::{self, Canary};
use plurix_wire::line_pages::{self, StagedLine};
use plurix_wire::message::recovery_line::LineRefusal;
use plurix_wire::record::{Body, HEADER_BYTES, Record};
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, TeamId};

use super::Leader;
use super::recovery_line::Forming;
use crate::{Span, Time};

/// Pages written in one go: some 20 µs of work.
const PAGES_AT_ONCE: usize = 16;
/// What a page takes in the log at most, in bytes, the headers of its record included.
const PAGE_RECORD_BYTES: u64 = (PAGE_BYTES + 2 * HEADER_BYTES) as u64;
/// What the record of a line takes beside its state.
const LINE_RECORD_BYTES: u64 = HEADER_BYTES as u64 + 24;
/// A log without room is looked at again after so long,
const LOOK_AGAIN: Span = Span::from_millis(1);
/// and a line refused that has waited so long: a disk that was full is tried again each second.
const PATIENCE: Span = Span::from_millis(3_000);

/// Maximum pause after a replication backlog has drained. It lets a heartbeat renew the leader's
/// lease, without which no commit is answered.
const LEASE_PAUSE_MAX: Span = Span::from_millis(300);

/// Which line is being written.
#[derive(Debug, Clone, Default)]
pub(super) struct LineLog {
    team: Option<TeamId>,
    /// When it goes on.
    due: Time,
    /// Since when the log has had no room.
    stalled: Option<Time>,
    /// Since when a checkpoint has waited for the previous one to be replicated.
    backlog_since: Option<Time>,
    /// End of the pause after such a wait.
    resume_at: Time,
    /// No line begins, so that checkpoints can.
    is_held: bool,
    /// What a replay has read of a line so far.
    pub(super) staged: StagedLine,
}

impl LineLog {
    pub(super) fn due(&self) -> Option<Time> {
        self.team.map(|_| self.due)
    }
}

/// How much of a line is in the log.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct Written {
    /// The next page is in this part,
    part: usize,
    /// and there at this place.
    page: usize,
    pub(super) pieces: u32,
}

impl Forming {
    /// The next pages for the log, ascending and at most `most`; `None` behind the last one.
    fn unwritten(&mut self, most: usize) -> Option<&[(PageNumber, Arc<PageBytes>)]> {
        let Written { part, page, .. } = &mut self.written;
        while self.parts.get(*part)?.as_ref()?.pages.len() == *page {
            (*part, *page) = (*part + 1, 0);
        }
        let rest = &self.parts[*part].as_ref()?.pages[*page..];
        let some = &rest[..most.min(rest.len())];
        let ascending = some.windows(2).take_while(|pair| pair[0].0 < pair[1].0);
        let count = ascending.count() + 1;
        Some(&some[..count.min(some.len())])
    }
}

impl Leader {
    /// Goes on with the line that is being written, or the next one that is complete.
    pub(super) fn write_line(&mut self, now: Time) {
        let lines = &self.recovery_lines;
        let current = self.line_log.team.filter(|team| lines.is_complete(*team));
        let team = current.or_else(|| lines.complete());
        if team != self.line_log.team {
            (self.line_log.team, self.line_log.stalled) = (team, None);
        }
        let Some(team) = team else { return };
        if self.must_wait_for_replicas(now) {
            self.line_log.due = now + LOOK_AGAIN;
            return;
        }
        let mut left = PAGES_AT_ONCE;
        while left > 0 {
            let Some(written) = self.write_some(now, team, left) else {
                return self.wait_for_room(now, team);
            };
            left -= written;
        }
        (self.line_log.due, self.line_log.stalled) = (now, None);
    }

    /// Applies backpressure: a checkpoint is not written until a quorum has the previous one.
    /// Otherwise the replication backlog on a slow link grows without bound, and every commit and
    /// membership change waits behind it.
    fn must_wait_for_replicas(&mut self, now: Time) -> bool {
        if !self.settings.is_replicated || self.is_within_line() {
            return false;
        }
        let log = &mut *self.line_log;
        if self.recovery_lines.last() > self.logged {
            let waited = now.since(*log.backlog_since.get_or_insert(now));
            log.resume_at = now + waited.min(LEASE_PAUSE_MAX);
            return true;
        }
        log.backlog_since = None;
        now < log.resume_at
    }

    /// Writes up to `most` pages, or behind the last one takes the line, which counts as so many; returns how
    /// many it has written, if the log has room.
    fn write_some(&mut self, now: Time, team: TeamId, most: usize) -> Option<usize> {
        if self.line_log.is_held && !self.is_within_line() {
            return None;
        }
        // Half of the room is for commits that come meanwhile.
        let fits = (self.room / 2 / PAGE_RECORD_BYTES).min(most as u64) as usize;
        let forming = self.recovery_lines.forming.get_mut(&team)?;
        let Some(pages) = forming.unwritten(fits) else {
            let bytes = LINE_RECORD_BYTES + forming.state().len() as u64;
            self.room = self.room.checked_sub(bytes)?;
            self.take_line(now, team);
            return Some(most);
        };
        let count = pages.len();
        if count == 0 {
            return None;
        }
        let forgets = canary::strikes(Canary::ForgetLinePage);
        let pages = pages.iter().skip(usize::from(forgets));
        let writes = line_pages::encode(pages.map(|(page, bytes)| (*page, &**bytes)));
        let piece = forming.written.pieces;
        forming.written.page += count;
        forming.written.pieces += 1;
        let body = Body::LinePages {
            team,
            piece,
            writes,
        };
        let record = Record {
            stamp: self.stamp(),
            body,
        };
        self.room -= record.encoded_bytes() as u64;
        self.append(record.body);
        Some(count)
    }

    fn wait_for_room(&mut self, now: Time, team: TeamId) {
        let since = *self.line_log.stalled.get_or_insert(now);
        self.line_log.due = now + LOOK_AGAIN;
        if now.since(since) >= PATIENCE {
            self.counters.log_full += 1;
            self.refuse_line(team, LineRefusal::LogFull);
        }
    }

    /// Whether lines wait as if the log had no room. One that has begun goes on, for no checkpoint can before its end.
    pub fn hold_lines(&mut self, holds: bool) {
        self.line_log.is_held = holds;
    }

    /// Whether a line that has begun waits for room. No checkpoint can give it any.
    #[must_use]
    pub fn is_stalled_within_line(&self) -> bool {
        self.line_log.stalled.is_some() && self.is_within_line()
    }

    /// Whether some pages of a line are in the log, and others are to follow.
    pub(super) fn is_within_line(&self) -> bool {
        let forming = self.line_log.team;
        let forming = forming.and_then(|team| self.recovery_lines.forming.get(&team));
        forming.is_some_and(|forming| forming.written.pieces > 0)
    }
}
