//! What a running page server has to say to whoever looks after its machine.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plurix_protocol::leader::Leader;
use plurix_store::{Checkpoint, CheckpointError, Pressure, Space};
use plurix_wire::{CheckpointId, CommitNumber, Generation, Term};
use tracing::{info, warn};

/// Something that a person should know, though the page server goes on.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Notice {
    /// There is no room for the next segment of the log. Commits go on until the present one is
    /// full; then they are refused.
    LogShort {
        /// Where the log is.
        log: PathBuf,
        /// What the file system says.
        why: Arc<io::Error>,
    },
    /// There is room again.
    LogHasRoom {
        /// Where the log is.
        log: PathBuf,
    },
    /// The disk is so full that checkpoints are taken before they are due, and commits may wait for them. Told once.
    DiskNearlyFull {
        /// Where the heap is.
        dir: PathBuf,
    },
    /// This one of several page servers leads from now on.
    Leads {
        /// The leadership.
        term: Term,
    },
    /// It does not lead any more, or its log was not that of the others.
    BeginsAnew,
    /// A station has died with the only bytes of some commits, and the heap went back to its newest checkpoint.
    WentBack {
        /// The newest commit in it.
        commit: CommitNumber,
    },
    /// A station has died with the only bytes of its last commits. Nobody else had seen these.
    Undone {
        /// The first of them.
        first: CommitNumber,
    },
    /// A checkpoint has begun.
    CheckpointBegun {
        /// Its number.
        id: CheckpointId,
        /// Its cut: the newest commit in it.
        commit: CommitNumber,
    },
    /// A checkpoint is on disk.
    CheckpointTaken(Box<Checkpoint>),
    /// The pages of the checkpoint it started from are in memory, or as many as there is room for.
    Preloaded {
        /// How many there are now.
        pages: usize,
        /// The time from when it was ready.
        took: Duration,
    },
    /// A station came back that had seen more of the heap than there is since it went back.
    CommitsLost {
        /// The generation that began then.
        generation: Generation,
        /// The commit that the heap went back to.
        cut: CommitNumber,
        /// How many commits after it that station had seen: as many are lost, at least.
        lost: u64,
    },
    /// A checkpoint could not be taken; it is tried again.
    CheckpointFailed {
        /// Why.
        why: Arc<CheckpointError>,
        /// The one tried before failed, too.
        again: bool,
    },
    /// After failures a checkpoint is on disk.
    CheckpointsGoOn,
    /// A station reports that its team is waiting, or that a checkpoint of the team is overdue.
    Team(String),
}

impl Notice {
    /// Whether a person should be told who did not ask for every step.
    #[must_use]
    pub fn is_unusual(&self) -> bool {
        !matches!(
            self,
            Self::Leads { .. }
                | Self::BeginsAnew
                | Self::CheckpointBegun { .. }
                | Self::CheckpointTaken(_)
                | Self::CheckpointFailed { again: true, .. }
        )
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LogShort { log, why } => write!(
                f,
                "warning: no room for the next segment of the log in {}: {why}; make room there: \
                 when the present segment is full, commits must wait for it",
                log.display()
            ),
            Self::LogHasRoom { log } => write!(f, "the log in {} has room again", log.display()),
            Self::DiskNearlyFull { dir } => write!(
                f,
                "warning: the disk of {} is nearly full: checkpoints are taken early to keep the log short, \
                 and commits may wait for them; more room there makes programs faster",
                dir.display()
            ),
            Self::Leads { term } => write!(f, "this page server leads in term {}", term.0),
            Self::BeginsAnew => write!(f, "another page server leads; this one begins anew"),
            Self::WentBack { commit } => write!(
                f,
                "the heap went back to its newest checkpoint, of commit {}: a station has died that alone had later ones",
                commit.0
            ),
            Self::Undone { first } => write!(
                f,
                "a station has died that alone had its commits from {} on; nobody else had seen them, and the others go on",
                first.0
            ),
            Self::CheckpointBegun { id, commit } => {
                write!(f, "checkpoint {} begins at commit {}", id.0, commit.0)
            }
            Self::CheckpointTaken(checkpoint) => write!(
                f,
                "checkpoint {} of commit {} is on disk: {} of {} pages written",
                checkpoint.id.0,
                checkpoint.cut.number.0,
                checkpoint.changed + checkpoint.carried,
                checkpoint.pages
            ),
            Self::Preloaded { pages, took } => write!(
                f,
                "{pages} pages are in memory, {:.1} s after the start",
                took.as_secs_f64()
            ),
            Self::CommitsLost {
                generation,
                cut,
                lost,
            } => write!(
                f,
                "warning: a station had seen {lost} commits that are lost: generation {} began at \
                 commit {}",
                generation.0, cut.0
            ),
            Self::CheckpointFailed { why, .. } => write!(
                f,
                "warning: no checkpoint was taken: {why}; the ones before it are as they were"
            ),
            Self::Team(warning) => write!(f, "warning: {warning}"),
            Self::CheckpointsGoOn => write!(f, "checkpoints are taken again"),
        }
    }
}

/// Tells notices, each once.
#[derive(Default)]
pub(super) struct Notices {
    tell: Option<Box<dyn FnMut(Notice) + Send>>,
    is_short: bool,
    was_nearly_full: bool,
    has_failed: bool,
    /// What was told of lost commits.
    lost: u64,
}

impl Notices {
    pub(super) fn set(&mut self, tell: impl FnMut(Notice) + Send + 'static) {
        self.tell = Some(Box::new(tell));
    }

    /// Tells when room becomes short, and when it is there again. In between the store tries again
    /// and again.
    pub(super) fn space(&mut self, space: &Space, log: &Path) {
        let notice = match space {
            Space::Short(why) if !self.is_short => Notice::LogShort {
                log: log.to_owned(),
                why: Arc::clone(why),
            },
            Space::Ample if self.is_short => Notice::LogHasRoom {
                log: log.to_owned(),
            },
            Space::Ample | Space::Preparing | Space::Short(_) => return,
        };
        self.is_short = !self.is_short;
        self.tell(notice);
    }

    /// Tells the first time that the disk is nearly full. That comes and goes with each segment of the log.
    pub(super) fn pressure(&mut self, pressure: Pressure, log: &Path) {
        if pressure != Pressure::Low && !std::mem::replace(&mut self.was_nearly_full, true) {
            let dir = log.parent().unwrap_or(log).to_owned();
            self.tell(Notice::DiskNearlyFull { dir });
        }
    }

    /// Tells what became of a checkpoint.
    pub(super) fn checkpoint(&mut self, outcome: Result<Checkpoint, CheckpointError>) {
        let had_failed = std::mem::replace(&mut self.has_failed, outcome.is_err());
        match outcome {
            Ok(checkpoint) => self.tell(Notice::CheckpointTaken(Box::new(checkpoint))),
            Err(error) => self.tell(Notice::CheckpointFailed {
                why: Arc::new(error),
                again: had_failed,
            }),
        }
        if had_failed && !self.has_failed {
            self.tell(Notice::CheckpointsGoOn);
        }
    }

    /// Tells when more commits turn out to be lost.
    pub(super) fn lost(&mut self, leader: &Leader) {
        let lost = leader.lost();
        if lost > self.lost {
            self.lost = lost;
            self.tell(Notice::CommitsLost {
                generation: leader.generation(),
                cut: leader.cut(),
                lost,
            });
        }
    }

    pub(super) fn tell(&mut self, notice: Notice) {
        if notice.is_unusual() {
            warn!(target: "plurix::server", "{notice}");
        } else {
            info!(target: "plurix::server", "{notice}");
        }
        if let Some(tell) = &mut self.tell {
            tell(notice);
        }
    }
}
