//! What a running page server has to say to whoever looks after its machine.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plurix_protocol::leader::Leader;
use plurix_store::{Checkpoint, CheckpointError, DiskPressure, LogSpace};
use plurix_wire::{CheckpointId, CommitNumber, Generation, Term};
use tracing::{info, warn};

/// Something that a person should know, though the page server goes on.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ServerEvent {
    /// There is no room for the next segment of the log. Commits go on until the present one is
    /// full; then they are refused.
    LogSpaceLow {
        /// Where the log is.
        log: PathBuf,
        /// What the file system says.
        error: Arc<io::Error>,
    },
    /// There is room again.
    LogSpaceRestored {
        /// Where the log is.
        log: PathBuf,
    },
    /// The disk is so full that checkpoints are taken before they are due, and commits may wait for them. Told once.
    DiskNearlyFull {
        /// Where the heap is.
        dir: PathBuf,
    },
    /// This one of several page servers leads from now on.
    BecameLeader {
        /// The leadership.
        term: Term,
    },
    /// It does not lead any more, or its log was not that of the others.
    Restarting,
    /// A station has died with the only bytes of some commits, and the heap went back to its newest checkpoint.
    RolledBack {
        /// The newest commit in it.
        commit: CommitNumber,
    },
    /// A station has died with the only bytes of its last commits. Nobody else had seen these.
    CommitsDiscarded {
        /// The first of them.
        first: CommitNumber,
    },
    /// A checkpoint has begun.
    CheckpointStarted {
        /// Its number.
        id: CheckpointId,
        /// Its cut: the newest commit in it.
        commit: CommitNumber,
    },
    /// A checkpoint is on disk.
    CheckpointCompleted(Box<Checkpoint>),
    /// The pages of the checkpoint it started from are in memory, or as many as there is room for.
    Preloaded {
        /// How many there are now.
        pages: usize,
        /// The time from when it was ready.
        elapsed: Duration,
    },
    /// A station came back that had seen more of the heap than there is since it went back.
    CommitsLost {
        /// The generation that began then.
        generation: Generation,
        /// The commit that the heap went back to.
        rollback_point: CommitNumber,
        /// How many commits after it that station had seen: as many are lost, at least.
        lost: u64,
    },
    /// A checkpoint could not be taken; it is tried again.
    CheckpointFailed {
        /// Why.
        error: Arc<CheckpointError>,
        /// The one tried before failed, too.
        repeated: bool,
    },
    /// After failures a checkpoint is on disk.
    CheckpointsResumed,
    /// A station reports that its team is waiting, or that a checkpoint of the team is overdue.
    TeamWarning(String),
}

impl ServerEvent {
    /// Whether a person should be told who did not ask for every step.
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
}

impl fmt::Display for ServerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LogSpaceLow { log, error } => write!(
                f,
                "warning: no room for the next segment of the log in {}: {error}; make room there: \
                 when the present segment is full, commits must wait for it",
                log.display()
            ),
            Self::LogSpaceRestored { log } => {
                write!(f, "the log in {} has room again", log.display())
            }
            Self::DiskNearlyFull { dir } => write!(
                f,
                "warning: the disk of {} is nearly full: checkpoints are taken early to keep the log short, \
                 and commits may wait for them; more room there makes programs faster",
                dir.display()
            ),
            Self::BecameLeader { term } => write!(f, "this page server leads in term {}", term.0),
            Self::Restarting => write!(f, "another page server leads; this one begins anew"),
            Self::RolledBack { commit } => write!(
                f,
                "the heap went back to its newest checkpoint, of commit {}: a station has died that alone had later ones",
                commit.0
            ),
            Self::CommitsDiscarded { first } => write!(
                f,
                "a station has died that alone had its commits from {} on; nobody else had seen them, and the others go on",
                first.0
            ),
            Self::CheckpointStarted { id, commit } => {
                write!(f, "checkpoint {} begins at commit {}", id.0, commit.0)
            }
            Self::CheckpointCompleted(checkpoint) => write!(
                f,
                "checkpoint {} of commit {} is on disk: {} of {} pages written",
                checkpoint.id.0,
                checkpoint.stamp.number.0,
                checkpoint.changed + checkpoint.compacted,
                checkpoint.pages
            ),
            Self::Preloaded { pages, elapsed } => write!(
                f,
                "{pages} pages are in memory, {:.1} s after the start",
                elapsed.as_secs_f64()
            ),
            Self::CommitsLost {
                generation,
                rollback_point,
                lost,
            } => write!(
                f,
                "warning: a station had seen {lost} commits that are lost: generation {} began at \
                 commit {}",
                generation.0, rollback_point.0
            ),
            Self::CheckpointFailed { error, .. } => write!(
                f,
                "warning: no checkpoint was taken: {error}; the ones before it are as they were"
            ),
            Self::TeamWarning(warning) => write!(f, "warning: {warning}"),
            Self::CheckpointsResumed => write!(f, "checkpoints are taken again"),
        }
    }
}

/// Tells notices, each once.
#[derive(Default)]
pub(super) struct EventReporter {
    callback: Option<Box<dyn FnMut(ServerEvent) + Send>>,
    is_log_space_low: bool,
    was_nearly_full: bool,
    has_failed: bool,
    /// What was told of lost commits.
    reported_lost: u64,
}

impl EventReporter {
    pub(super) fn set_callback(&mut self, callback: impl FnMut(ServerEvent) + Send + 'static) {
        self.callback = Some(Box::new(callback));
    }

    /// Tells when room becomes short, and when it is there again. In between the store tries again
    /// and again.
    pub(super) fn report_log_space(&mut self, report_log_space: &LogSpace, log: &Path) {
        let event = match report_log_space {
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

    /// Tells the first time that the disk is nearly full. That comes and goes with each segment of the log.
    pub(super) fn pressure(&mut self, pressure: DiskPressure, log: &Path) {
        if pressure != DiskPressure::Low && !std::mem::replace(&mut self.was_nearly_full, true) {
            let dir = log.parent().unwrap_or(log).to_owned();
            self.emit(ServerEvent::DiskNearlyFull { dir });
        }
    }

    /// Tells what became of a checkpoint.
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

    /// Tells when more commits turn out to be lost.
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
