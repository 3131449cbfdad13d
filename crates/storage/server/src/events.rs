//! Events that a running page server reports to its operator.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use plurix_protocol::leader::Leader;
use plurix_store::{Checkpoint, DiskPressure, LogSpace, StoreError};
use plurix_wire::{CheckpointId, CommitNumber, Term};
use tracing::{info, warn};

/// A non-fatal event that may be of interest to an operator.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ServerEvent {
    /// This page server has been elected leader.
    BecameLeader {
        /// The term of its leadership.
        term: Term,
    },
    /// This page server reopens its store as a follower, because it lost leadership or its WAL
    /// diverged from the leader's.
    Restarting,
    /// A checkpoint has started.
    CheckpointStarted {
        /// Id of the checkpoint.
        id: CheckpointId,
        /// The last commit that the checkpoint includes.
        commit: CommitNumber,
    },
    /// A checkpoint has been written to disk.
    CheckpointCompleted(Box<Checkpoint>),
    /// Preloading has finished: all pages of the initial checkpoint are in memory, or the cache is
    /// full.
    Preloaded {
        /// Number of pages in memory.
        pages: usize,
        /// Time since the server became ready.
        elapsed: Duration,
    },
    /// A checkpoint failed and will be retried.
    CheckpointFailed {
        /// The cause of the failure.
        error: StoreError,
        /// Whether the previous attempt also failed.
        repeated: bool,
    },
    /// A problem that an operator should act on, such as a full disk or a lost shard.
    Warning(String),
    /// Another notable event, such as a rollback or the end of a problem.
    Notice(String),
}

impl ServerEvent {
    /// Returns whether the event should be shown without verbose output.
    #[must_use]
    pub fn is_notable(&self) -> bool {
        !matches!(
            self,
            Self::BecameLeader { .. }
                | Self::Restarting
                | Self::CheckpointStarted { .. }
                | Self::CheckpointCompleted(_)
                | Self::CheckpointFailed { repeated: true, .. }
        )
    }

    /// Returns whether the event reports a problem that an operator should act on.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        matches!(self, Self::Warning(_) | Self::CheckpointFailed { .. })
    }
}

impl fmt::Display for ServerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BecameLeader { term } => {
                write!(f, "this page server is the leader in term {}", term.0)
            }
            Self::Restarting => write!(f, "another page server leads; restarting as a follower"),
            Self::CheckpointStarted { id, commit } => {
                write!(f, "checkpoint {} started at commit {}", id.0, commit.0)
            }
            Self::CheckpointCompleted(checkpoint) => write!(
                f,
                "checkpoint {} at commit {} completed: {} of {} pages written",
                checkpoint.id.0,
                checkpoint.stamp.number.0,
                checkpoint.changed + checkpoint.compacted,
                checkpoint.pages
            ),
            Self::Preloaded { pages, elapsed } => {
                let seconds = elapsed.as_secs_f64();
                write!(f, "preloaded {pages} pages in {seconds:.1} s")
            }
            Self::CheckpointFailed { error, .. } => write!(
                f,
                "warning: checkpoint failed: {error}; earlier checkpoints are unaffected"
            ),
            Self::Warning(text) => write!(f, "warning: {text}"),
            Self::Notice(text) => f.write_str(text),
        }
    }
}

/// Logs events and passes them to the callback, suppressing repetitions.
#[derive(Default)]
pub(super) struct EventReporter {
    pub(super) callback: Option<Box<dyn FnMut(ServerEvent) + Send>>,
    is_log_space_low: bool,
    was_nearly_full: bool,
    has_failed: bool,
    /// Number of lost commits reported so far.
    reported_lost: u64,
}

impl EventReporter {
    /// Reports when WAL space runs out and when it becomes available again, but not the store's
    /// retries in between.
    pub(super) fn report_log_space(&mut self, space: &LogSpace, log: &Path) {
        let event = match space {
            LogSpace::DiskFull(error) if !self.is_log_space_low => ServerEvent::Warning(format!(
                "no space for the next WAL segment in {}: {error}; free some disk space, or \
                 commits will stall when the current segment is full",
                log.display()
            )),
            LogSpace::Available if self.is_log_space_low => {
                ServerEvent::Notice(format!("the WAL in {} has free space again", log.display()))
            }
            LogSpace::Available | LogSpace::Preparing | LogSpace::DiskFull(_) => return,
        };
        self.is_log_space_low = !self.is_log_space_low;
        self.emit(event);
    }

    /// Reports a nearly full disk only the first time, because the condition recurs with each WAL
    /// segment.
    pub(super) fn report_pressure(&mut self, pressure: DiskPressure, log: &Path) {
        if pressure != DiskPressure::Low && !std::mem::replace(&mut self.was_nearly_full, true) {
            self.emit(ServerEvent::Warning(format!(
                "the disk of {} is nearly full: checkpoints are taken early to keep the WAL short, \
                 which may delay commits; free some disk space",
                log.parent().unwrap_or(log).display()
            )));
        }
    }

    /// Reports the outcome of a checkpoint.
    pub(super) fn report_checkpoint(&mut self, outcome: Result<Checkpoint, StoreError>) {
        let had_failed = std::mem::replace(&mut self.has_failed, outcome.is_err());
        match outcome {
            Ok(checkpoint) => self.emit(ServerEvent::CheckpointCompleted(Box::new(checkpoint))),
            Err(error) => self.emit(ServerEvent::CheckpointFailed {
                error,
                repeated: had_failed,
            }),
        }
        if had_failed && !self.has_failed {
            self.emit(ServerEvent::Notice("checkpointing has resumed".into()));
        }
    }

    /// Reports when the known number of lost commits has increased.
    pub(super) fn report_lost_commits(&mut self, leader: &Leader) {
        let lost = leader.lost_commits();
        if lost > self.reported_lost {
            self.reported_lost = lost;
            let (generation, commit) = (leader.generation().0, leader.rollback_point().0);
            self.emit(ServerEvent::Warning(format!(
                "a station had seen {lost} commits that were lost in a rollback: generation \
                 {generation} started at commit {commit}"
            )));
        }
    }

    pub(super) fn emit(&mut self, event: ServerEvent) {
        if event.is_notable() {
            warn!(target: "plurix::server", "{event}");
        } else {
            info!(target: "plurix::server", "{event}");
        }
        if let Some(callback) = &mut self.callback {
            callback(event);
        }
    }
}
