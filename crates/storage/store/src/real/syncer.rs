//! Runs WAL syncs on a dedicated thread. Sharing a thread with segment creation, which takes about
//! 100 ms, would delay commits that wait for durability.
//!
//! Jobs run in FIFO order. When a sync completes, every segment retired before it is therefore
//! durable, or its failure is known.

use std::fs::File;
use std::io;
use std::sync::Arc;

use super::worker::Worker;
use super::{MappedSegment, RealDirectory, rewrite};
use crate::disk::{SegmentFile as _, UnsyncedRange, clone_result};

/// A request to the sync thread.
enum Job {
    Retire(MappedSegment),
    Sync {
        earlier: Vec<UnsyncedRange>,
        /// The segment to sync. It must be the open file description that the WAL writes to,
        /// because the kernel reports a write-back error once per open file description.
        file: Arc<File>,
    },
}

enum Outcome {
    Retired(io::Result<()>),
    Synced(io::Result<()>),
}

/// Handle to the sync thread, with the results that have not been collected yet.
pub(crate) struct Syncer {
    worker: Worker<Job, Outcome>,
    /// The first error from syncing a retired segment.
    failed: Option<io::Error>,
    synced: Option<io::Result<()>>,
}

impl Syncer {
    /// Starts the thread, which calls `done` after each job.
    pub(crate) fn start(
        directory: Arc<RealDirectory>,
        done: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let work = move |job| work(&directory, job);
        Ok(Self {
            worker: Worker::start("plurix-syncs", work, done)?,
            failed: None,
            synced: None,
        })
    }

    pub(crate) fn retire(&mut self, file: MappedSegment) {
        self.worker.send(Job::Retire(file));
    }

    pub(crate) fn start_sync(&mut self, file: Arc<File>, earlier: Vec<UnsyncedRange>) {
        self.worker.send(Job::Sync { earlier, file });
    }

    /// Takes the result of the background sync, if it has completed.
    pub(crate) fn poll(&mut self) -> Option<io::Result<()>> {
        while self.worker.pending > 0 && self.synced.is_none() {
            match self.worker.poll()? {
                Ok(outcome) => self.handle_outcome(outcome),
                Err(error) => return Some(Err(error)),
            }
        }
        self.synced.take()
    }

    /// Waits for all jobs.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        while self.worker.pending > 0 {
            let outcome = self.worker.wait()?;
            self.handle_outcome(outcome);
        }
        match (self.failed.take(), &self.synced) {
            (Some(error), _) => Err(error),
            (None, Some(outcome)) => clone_result(outcome),
            (None, None) => Ok(()),
        }
    }

    fn handle_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Retired(Ok(())) => {}
            Outcome::Retired(Err(error)) => {
                self.failed.get_or_insert(error);
            }
            Outcome::Synced(outcome) => {
                self.synced = Some(self.failed.take().map_or(outcome, Err));
            }
        }
    }
}

fn work(directory: &RealDirectory, job: Job) -> Outcome {
    match job {
        Job::Retire(mut file) => Outcome::Retired(file.sync()),
        Job::Sync { earlier, file } => Outcome::Synced(directory.sync(|| {
            (earlier.iter()).try_for_each(|range| rewrite(directory, range))?;
            file.sync_data()
        })),
    }
}
