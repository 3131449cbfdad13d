//! Events that a running page server reports to its operator.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plurix_protocol::leader::Leader;
use plurix_store::{Checkpoint, CheckpointError, DiskPressure, LogSpace};
use plurix_wire::{CheckpointId, CommitNumber, Generation, Term};
use tracing::{info, warn};

/// A non-fatal event that may be of interest to an operator.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ServerEvent {
    /// There is no disk space for the next WAL segment. Commits continue until the current segment
    /// is full, and are rejected after that.
    LogSpaceLow {
        /// The WAL directory.
        log: PathBuf,
        /// The error from the file system.
        error: Arc<io::Error>,
    },
    /// Disk space for the WAL is available again.
    LogSpaceRestored {
        /// The WAL directory.
        log: PathBuf,
    },
    /// The disk is so full that checkpoints are taken early, and commits may have to wait for them.
    /// Reported only once.
    DiskNearlyFull {
        /// The heap directory.
        dir: PathBuf,
    },
    /// This page server has been elected leader.
    BecameLeader {
        /// The term of its leadership.
        term: Term,
    },
    /// This page server reopens its store as a follower, because it lost leadership or its WAL
    /// diverged from the leader's.
    Restarting,
    /// A station failed while it held the only copy of committed data, so the heap was rolled back
    /// to the latest checkpoint.
    RolledBack {
        /// The last commit in that checkpoint.
        commit: CommitNumber,
    },
    /// A station failed while it held the only copy of its latest commits. No other station had
    /// seen them, so they were discarded without a rollback.
    CommitsDiscarded {
        /// The first discarded commit.
        first: CommitNumber,
    },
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
    /// A station has reconnected that had seen commits which a rollback discarded.
    CommitsLost {
        /// The generation that the rollback started.
        generation: Generation,
        /// The commit to which the heap was rolled back.
        rollback_point: CommitNumber,
        /// Number of later commits that the station had seen. This is a lower bound on the number
        /// lost.
        lost: u64,
    },
    /// A checkpoint failed and will be retried.
    CheckpointFailed {
        /// The cause of the failure.
        error: Arc<CheckpointError>,
        /// Whether the previous attempt also failed.
        repeated: bool,
    },
    /// A checkpoint succeeded after one or more failures.
    CheckpointsResumed,
    /// A station reports that its team is waiting, or that a checkpoint of the team is overdue.
    TeamWarning(String),
    /// A shard of a team checkpoint could not be written, is corrupt, or has lost a copy.
    ShardWarning(String),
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
        matches!(
            self,
            Self::LogSpaceLow { .. }
                | Self::DiskNearlyFull { .. }
                | Self::CommitsLost { .. }
                | Self::CheckpointFailed { .. }
                | Self::TeamWarning(_)
                | Self::ShardWarning(_)
        )
    }
}

impl fmt::Display for ServerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LogSpaceLow { log, error } => write!(
                f,
                "warning: no space for the next WAL segment in {}: {error}; free some disk space, \
                 or commits will stall when the current segment is full",
                log.display()
            ),
            Self::LogSpaceRestored { log } => {
                write!(f, "the WAL in {} has free space again", log.display())
            }
            Self::DiskNearlyFull { dir } => write!(
                f,
                "warning: the disk of {} is nearly full: checkpoints are taken early to keep the \
                 WAL short, which may delay commits; free some disk space",
                dir.display()
            ),
            Self::BecameLeader { term } => {
                write!(f, "this page server is the leader in term {}", term.0)
            }
            Self::Restarting => write!(f, "another page server leads; restarting as a follower"),
            Self::RolledBack { commit } => write!(
                f,
                "rolled back to the latest checkpoint, at commit {}: a station failed while it \
                 held the only copy of later commits",
                commit.0
            ),
            Self::CommitsDiscarded { first } => write!(
                f,
                "a station failed while it held the only copy of its commits from {} onward; no \
                 other station had seen them, so no rollback is needed",
                first.0
            ),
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
            Self::CommitsLost {
                generation,
                rollback_point,
                lost,
            } => write!(
                f,
                "warning: a station had seen {lost} commits that were lost in a rollback: \
                 generation {} started at commit {}",
                generation.0, rollback_point.0
            ),
            Self::CheckpointFailed { error, .. } => write!(
                f,
                "warning: checkpoint failed: {error}; earlier checkpoints are unaffected"
            ),
            Self::TeamWarning(warning) | Self::ShardWarning(warning) => {
                write!(f, "warning: {warning}")
            }
            Self::CheckpointsResumed => write!(f, "checkpointing has resumed"),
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
            LogSpace::DiskFull(error) if !self.is_log_space_low => ServerEvent::LogSpaceLow {
                log: log.to_owned(),
                error: Arc::clone(error),
            },
            LogSpace::Available if self.is_log_space_low => ServerEvent::LogSpaceRestored {
                log: log.to_owned(),
            },
            LogSpace::Available | LogSpace::Preparing | LogSpace::DiskFull(_) => return,
        };
        self.is_log_space_low = !self.is_log_space_low;
        self.emit(event);
    }

    /// Reports a nearly full disk only the first time, because the condition recurs with each WAL
    /// segment.
    pub(super) fn report_pressure(&mut self, pressure: DiskPressure, log: &Path) {
        if pressure != DiskPressure::Low && !std::mem::replace(&mut self.was_nearly_full, true) {
            let dir = log.parent().unwrap_or(log).to_owned();
            self.emit(ServerEvent::DiskNearlyFull { dir });
        }
    }

    /// Reports the outcome of a checkpoint.
    pub(super) fn report_checkpoint(&mut self, outcome: Result<Checkpoint, CheckpointError>) {
        let had_failed = std::mem::replace(&mut self.has_failed, outcome.is_err());
        match outcome {
            Ok(checkpoint) => self.emit(ServerEvent::CheckpointCompleted(Box::new(checkpoint))),
            Err(error) => self.emit(ServerEvent::CheckpointFailed {
                error: Arc::new(error),
                repeated: had_failed,
            }),
        }
        if had_failed && !self.has_failed {
            self.emit(ServerEvent::CheckpointsResumed);
        }
    }

    /// Reports when the known number of lost commits has increased.
    pub(super) fn report_lost_commits(&mut self, leader: &Leader) {
        let lost = leader.lost_commits();
        if lost > self.reported_lost {
            self.reported_lost = lost;
            self.emit(ServerEvent::CommitsLost {
                generation: leader.generation(),
                rollback_point: leader.rollback_point(),
                lost,
            });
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
