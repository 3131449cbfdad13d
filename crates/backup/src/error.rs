//! What can go wrong with copies.

use std::io;
use std::path::PathBuf;

use plurix_store::{ImportError, InspectError};
use plurix_wire::ClusterId;

use crate::{Location, Timeline};

/// Why a checkpoint was not copied or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The place cannot be read or written.
    #[error("{location}: {source}")]
    Location {
        /// Which.
        location: Location,
        /// What went wrong.
        source: io::Error,
    },
    /// The place is another heap's.
    #[error(
        "{location} holds copies of cluster {found}; choose another place for those of {expected}"
    )]
    OtherCluster {
        /// Which.
        location: Location,
        /// Whose copies are there.
        found: ClusterId,
        /// Whose were to be there.
        expected: ClusterId,
    },
    /// A local directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    Local {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// No backup matches the selection.
    #[error("found no backup of {wanted} ({backups} backups in all; --list shows them)")]
    NoMatch {
        /// The selection, in words.
        wanted: String,
        /// Number of backups in the location.
        backups: usize,
    },
    /// An older timeline was still written to after the latest one started.
    #[error(
        "the newest backup is ambiguous: timelines {} have diverged and were written concurrently; \
         compare them with --list and choose one with --timeline",
        list(.0)
    )]
    Diverged(Vec<Timeline>),
    /// Several timelines have different checkpoints with the requested number.
    #[error(
        "checkpoint {checkpoint} differs between timelines {}; choose one with --timeline",
        list(timelines)
    )]
    AmbiguousCheckpoint {
        /// The requested number.
        checkpoint: u64,
        /// The timelines that have it.
        timelines: Vec<Timeline>,
    },
    /// Backups that predate timelines appear to come from diverged heaps.
    #[error(
        "the newest backup is ambiguous: checkpoint {last} has the highest term, but another \
         was taken later; compare them with --list, or restore the later one with --checkpoint {latest}"
    )]
    LegacyOutOfOrder {
        /// The checkpoint that is last by generation and term.
        last: u64,
        /// The checkpoint that is last by time.
        latest: u64,
    },
    /// The selected backup is incomplete or damaged.
    #[error(
        "cannot restore checkpoint {checkpoint} of timeline {timeline}: {problems}; \
         find a complete backup with --list and choose it with --checkpoint"
    )]
    Unusable {
        /// The checkpoint's number.
        checkpoint: u64,
        /// The timeline's number.
        timeline: u64,
        /// The missing and damaged objects.
        problems: String,
    },
    /// The page server's directory cannot be read.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// The new directory cannot be made.
    #[error(transparent)]
    Import(#[from] ImportError),
}

fn list(timelines: &[Timeline]) -> String {
    let names: Vec<_> = timelines.iter().map(Timeline::to_string).collect();
    names.join(" and ")
}
