//! When a team's memory becomes a recovery line, and what the engine knows of the one under way.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plurix_protocol::team::{Boundary, Succession};
use plurix_wire::message::PageRun;
use plurix_wire::message::recovery_line::{Cut, Marks};
use plurix_wire::{CheckpointStrategy, CommitNumber};
use tracing::debug;

use super::keeper::Mailbox;
use super::steps::Epoch;

/// When recovery lines are taken, and whether workers wait for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LineOptions {
    /// From one line to the next, at least: a line is taken at the end of a phase.
    pub every: Duration,
    /// With [`CheckpointStrategy::Blocking`] workers wait until a line is on disk. Else they compute on.
    pub strategy: CheckpointStrategy,
}

impl LineOptions {
    /// Lines so often, for which nobody waits.
    #[must_use]
    pub fn every(every: Duration) -> Self {
        Self {
            every,
            strategy: CheckpointStrategy::NonBlocking,
        }
    }

    /// Whether workers wait for lines.
    #[must_use]
    pub fn is_blocking(self) -> bool {
        self.strategy == CheckpointStrategy::Blocking
    }

    /// By another strategy.
    #[must_use]
    pub fn strategy(mut self, strategy: CheckpointStrategy) -> Self {
        self.strategy = strategy;
        self
    }
}

/// Recovery lines, as the engine sees them.
#[derive(Debug)]
pub(super) struct Lines {
    options: Option<LineOptions>,
    mailbox: Mailbox,
    /// Since when workers compute without one: since the last cut, or the end of a line that they waited for.
    last: Instant,
    /// The next one shall not wait for its time.
    is_urgent: bool,
    /// The most recent checkpoint was abandoned.
    has_failed: bool,
    succession: Succession,
    /// Lines that were taken.
    pub(super) taken: u64,
    /// Pages of this station in them,
    pub(super) pages: u64,
    /// and those of these that the page server had heard pass.
    pub(super) overheard: u64,
    /// The last cut, and the last one that became a line.
    pub(super) epoch: Epoch,
    /// Pages and phases of the lines that have not ended here, by their cuts. There are several if others have
    /// heard sooner that one ended.
    offered: BTreeMap<u32, (u64, u64)>,
}

impl Lines {
    pub(super) fn new(options: Option<LineOptions>, mailbox: Mailbox) -> Self {
        Self {
            options,
            mailbox,
            last: Instant::now(),
            is_urgent: false,
            has_failed: false,
            succession: Succession::default(),
            taken: 0,
            pages: 0,
            overheard: 0,
            epoch: Epoch::default(),
            offered: BTreeMap::new(),
        }
    }

    /// Counts on where those of the formation before have ended.
    pub(super) fn count_on(&mut self, before: &Self) {
        (self.taken, self.pages, self.overheard) = (before.taken, before.pages, before.overheard);
    }

    /// The page server has named the team, which begins.
    pub(super) fn begin_formation(&mut self, formation: u64) {
        self.succession.begin_formation(formation);
    }

    /// The team goes on from a line, with this phase.
    pub(super) fn go_on_from(&mut self, start: CommitNumber, phase: u64) {
        let (cut, line) = (phase, phase);
        self.epoch = Epoch { cut, line };
        self.succession.go_on_from(start);
        self.last = Instant::now();
    }

    pub(super) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// What the barrier is behind which this phase begins, as far as this station has a say. The first one
    /// decides; the others do not ask the clock at each barrier.
    pub(super) fn boundary(&mut self, phase: u64, decides: bool) -> Boundary {
        let wishes = decides && self.is_due();
        self.succession.boundary(phase, wishes)
    }

    /// Whether the next phase would begin with a line, if it began now and this station decided.
    pub(super) fn is_due(&self) -> bool {
        let is_due = |options: LineOptions| self.is_urgent || self.last.elapsed() >= options.every;
        !self.succession.is_running() && self.options.is_some_and(is_due)
    }

    /// The next line shall not wait for its time, unless one is under way: a log is nearly full.
    pub(super) fn hurry(&mut self) {
        self.is_urgent |= !self.succession.is_running();
    }

    /// The checkpoint interval, or `None` if the team takes no checkpoints.
    pub(super) fn interval(&self) -> Option<Duration> {
        self.options.map(|options| options.every)
    }

    /// Why an overdue checkpoint is not complete.
    pub(super) fn obstacle(&self) -> &'static str {
        if self.has_failed {
            "the last attempt was abandoned; check the page server's disk space and its connections"
        } else if self.succession.is_running() {
            "waiting for the page server to receive and store the pages"
        } else {
            "waiting for all workers to reach a barrier at which a checkpoint can be taken"
        }
    }

    /// Whether workers are to wait for the line under way.
    pub(super) fn holds_up(&self) -> bool {
        self.succession.is_running() && self.options.is_some_and(LineOptions::is_blocking)
    }

    /// Pages are wanted that the team's line has.
    pub(super) fn load(&self, run: PageRun) {
        self.mailbox.leave(self.succession.load(run));
    }

    /// A barrier that is a cut has opened.
    pub(super) fn begin(&mut self, cut: Cut, pages: u64, marks: Option<Marks>) {
        self.last = Instant::now();
        self.is_urgent = false;
        self.epoch.cut = self.succession.phase();
        self.offered.insert(cut.ordinal, (pages, self.epoch.cut));
        self.mailbox.leave(self.succession.begin(cut, marks));
    }

    /// The line of this cut is in the heap as this commit; or nowhere.
    pub(super) fn end(&mut self, cut: Cut, number: Option<CommitNumber>, overheard: u64) {
        self.succession.end(cut, number);
        self.has_failed = number.is_none();
        debug!(
            target: "plurix::team",
            ordinal = cut.ordinal,
            commit = number.map(|number| number.0),
            "a recovery line has ended"
        );
        if self.options.is_some_and(LineOptions::is_blocking) {
            // Workers have waited for it. However long that took, they compute before the next one.
            self.last = Instant::now();
        }
        let offered = self.offered.remove(&cut.ordinal);
        self.offered.retain(|ordinal, _| *ordinal > cut.ordinal);
        if let Some((pages, phase)) = offered.filter(|_| number.is_some()) {
            self.epoch.line = self.epoch.line.max(phase);
            self.taken += 1;
            self.pages += pages;
            self.overheard += overheard;
        }
    }
}
