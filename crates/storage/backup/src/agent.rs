//! Background thread that backs up each new checkpoint of a running page server.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use plurix_server::shards::ShardReader;
use plurix_store::{Checkpoint, Inspector, RealDisk};

use crate::objects::Target;
use crate::uploader::Uploader;
use crate::{BackupError, Location};

/// Number of consecutive rounds that may be skipped without a warning, because the latest
/// checkpoint's shards have already been deleted. That is normal on a follower.
const SKIPPED_ROUNDS_MAX: u32 = 4;

/// Configuration of a [`BackupAgent`].
#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// The data directory of the page server whose checkpoints are backed up.
    pub dir: PathBuf,
    /// The destination of the backups.
    pub location: Location,
    /// Interval between checks for a new checkpoint.
    pub interval: Duration,
    /// Number of backups to retain. At least one is always retained.
    pub keep: usize,
    /// An operation on the location fails if it makes no progress for this long. A round waits
    /// equally long for a checkpoint whose shards are all available.
    pub timeout: Duration,
}

/// An event that a [`BackupAgent`] reports during a backup round.
#[derive(Debug)]
pub enum BackupEvent {
    /// The latest checkpoint of this data directory that is completely backed up, if any.
    Newest(Option<Checkpoint>),
    /// Number of objects that had disappeared or been truncated, and were uploaded again.
    Repaired(u64),
    /// Number of backups that cannot be repaired, because the page servers no longer have their
    /// missing objects either.
    Incomplete(u64),
    /// The backup round succeeded.
    Succeeded,
    /// The backup round failed with this error. The next round tries again.
    Failed(String),
}

/// Handle to the thread that uploads backups.
#[derive(Debug)]
pub struct BackupAgent {
    stop: Sender<()>,
    thread: JoinHandle<Result<(), BackupError>>,
}

impl BackupAgent {
    /// Starts the backup thread, which runs its first backup round immediately and passes each
    /// event to `notify`. It reads the shards of team checkpoints from `shards`.
    pub fn start(
        options: BackupOptions,
        mut shards: ShardReader,
        mut notify: impl FnMut(BackupEvent) + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new().name("plurix-backup".to_owned());
        let work = move || {
            let (mut target, mut uploader, mut is_last) = (None, None, false);
            let mut skipped = 0;
            loop {
                let result = run_round(
                    &options,
                    &mut target,
                    &mut uploader,
                    &mut shards,
                    &mut notify,
                );
                shards.pin(&[])?;
                let is_skipped = result.as_ref().is_err_and(BackupError::is_unavailable);
                skipped = if is_skipped { skipped + 1 } else { 0 };
                match &result {
                    Ok(()) => notify(BackupEvent::Succeeded),
                    Err(_) if (1..=SKIPPED_ROUNDS_MAX).contains(&skipped) => {}
                    Err(error) => notify(BackupEvent::Failed(error.to_string())),
                }
                // When stopping, skip the final backup round if this round timed out, because it
                // would delay the shutdown by another timeout.
                let is_stopping = stopped.try_recv() == Err(TryRecvError::Disconnected);
                if is_last || is_stopping && result.as_ref().is_err_and(is_timeout) {
                    return result;
                }
                is_last = stopped.recv_timeout(options.interval) != Err(RecvTimeoutError::Timeout);
            }
        };
        let thread = thread.spawn(work)?;
        Ok(Self { stop, thread })
    }

    /// Runs a final backup round and stops the thread.
    ///
    /// # Errors
    /// If the latest checkpoint could not be backed up.
    pub fn finish(self) -> Result<(), BackupError> {
        drop(self.stop);
        let result = self.thread.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn is_timeout(error: &BackupError) -> bool {
    matches!(error, BackupError::Location { source, .. } if source.kind() == io::ErrorKind::TimedOut)
}

fn run_round(
    options: &BackupOptions,
    target: &mut Option<Target>,
    uploader: &mut Option<Uploader>,
    shards: &mut ShardReader,
    notify: &mut dyn FnMut(BackupEvent),
) -> Result<(), BackupError> {
    if let Some(uploader) = uploader {
        return uploader.run_round(options, shards, notify);
    }
    let local = Inspector::open(&RealDisk::new(&options.dir))?;
    if local.checkpoints().is_empty() {
        return Ok(());
    }
    let target = match target {
        Some(target) => target,
        None => target.insert(Target::open(&options.location, options.timeout)?),
    };
    let started = Uploader::start(options, target.clone(), &local.describe(None)?)?;
    uploader.insert(started).run_round(options, shards, notify)
}
