//! Exactly-once output of a job's worker process.
//!
//! Standard output and standard error are memory files. After each phase, and before the barrier
//! that ends it, the process appends their contents to the job's output in the heap and empties
//! them. The heap records how far each worker's output has come, so a phase that runs again after
//! a rollback publishes nothing, and no checkpoint is ever ahead of the output.

use std::io::{self, Write as _};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use plurix_wire::Incarnation;
use rustix::fs::{fstat, ftruncate};
use rustix::io::pread;
use rustix::stdio;

use crate::error::{ErrorKind, OrCorrupt as _, Result};
use crate::station::Station;
use crate::team::TeamError;
use crate::team::job::{Chunk, OUTPUT_BYTES_MAX, Position, State};

/// Maximum size of a chunk, well below the limit of a transaction.
const CHUNK_BYTES: u64 = 1 << 20;
const STDERR: u64 = 1;
/// Time after which `main` is assumed to hold the lock of standard output.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Console {
    job: u64,
    /// The incarnation of this worker's session. Once it has ended, the worker cannot publish
    /// output.
    incarnation: Incarnation,
    /// Whether worker threads can lock standard output.
    can_flush: Arc<AtomicBool>,
}

fn streams() -> [(u64, BorrowedFd<'static>); 2] {
    [(0, stdio::stdout()), (STDERR, stdio::stderr())]
}

fn system(error: impl Into<io::Error>) -> ErrorKind {
    ErrorKind::system(error.into())
}

impl Console {
    /// Must be called on the thread that calls `launch`.
    pub(super) fn new(job: u64, incarnation: Incarnation) -> Result<Self> {
        io::stdout().flush().map_err(system)?;
        // If `main` holds a `StdoutLock` across the call, a worker that flushes would deadlock.
        let can_flush = Arc::new(AtomicBool::new(false));
        let (flag, (done, probed)) = (Arc::clone(&can_flush), channel::<()>());
        let probe = move || {
            drop(io::stdout().lock());
            flag.store(true, Ordering::Relaxed);
            drop(done);
        };
        std::thread::Builder::new().spawn(probe).map_err(system)?;
        // Ignore a timeout: `can_flush` stays false until the probe thread has locked stdout.
        let _ = probed.recv_timeout(LOCK_TIMEOUT);
        Ok(Self {
            job,
            incarnation,
            can_flush,
        })
    }

    fn flush(&self) -> Result<()> {
        if self.can_flush.load(Ordering::Relaxed) {
            io::stdout().flush().map_err(system)?;
        }
        Ok(())
    }

    /// Drops the output of an attempt that will be repeated.
    pub(super) fn discard(&self) -> Result<()> {
        self.flush()?;
        for (_, file) in streams() {
            ftruncate(file, 0).map_err(system)?;
        }
        Ok(())
    }

    /// Publishes the output that `writer` produced in `phase`, unless an earlier process in the
    /// same slot has already published it.
    pub(super) fn publish(&self, station: &mut Station, writer: usize, phase: u64) -> Result<()> {
        self.flush()?;
        for (stream, file) in streams() {
            let length = fstat(file).map_err(system)?.st_size as u64;
            if length == 0 {
                continue;
            }
            for offset in (0..length).step_by(CHUNK_BYTES as usize) {
                let mut bytes = vec![0; CHUNK_BYTES.min(length - offset) as usize];
                let count = pread(file, &mut bytes[..], offset).map_err(system)?;
                let position = Position {
                    phase,
                    stream,
                    offset,
                };
                self.append(station, Some((writer, position)), stream, &bytes[..count])?;
            }
            ftruncate(file, 0).map_err(system)?;
            // With `--coherence invalidate`, committed data stays on this station. Write the output
            // back to the page server, so that it survives a crash of this process.
            station.shared.driver().write_back_all();
        }
        Ok(())
    }

    /// Publishes `text` as standard error, even if the current phase has run before.
    pub(super) fn warn(&self, station: &mut Station, text: &str) -> Result<()> {
        self.append(station, None, STDERR, text.as_bytes())?;
        station.shared.driver().write_back_all();
        Ok(())
    }

    /// Appends a chunk to the job's output, unless its `origin`, a writer and its position, shows
    /// that it is a duplicate.
    fn append(
        &self,
        station: &mut Station,
        origin: Option<(usize, Position)>,
        stream: u64,
        bytes: &[u8],
    ) -> Result<()> {
        station.transaction(|tx| {
            let Some(at) = State::find(tx, self.job)? else {
                return Ok(());
            };
            if !tx.is_alive(self.incarnation) {
                return Err(TeamError::Fenced.into());
            }
            if let Some((writer, position)) = origin {
                let published = tx.get(at)?.published.get(writer).or_corrupt("job")?;
                if position < *tx.get(published)? {
                    return Ok(());
                }
                let offset = position.offset + CHUNK_BYTES;
                tx.set(published, Position { offset, ..position })?;
            }
            let state = tx.get_mut(at)?;
            state.bytes += bytes.len() as u64;
            if state.bytes > OUTPUT_BYTES_MAX {
                return Err(TeamError::TooMuchOutput(OUTPUT_BYTES_MAX >> 20).into());
            }
            let chunks = state.chunks;
            let bytes = tx.alloc_slice_from(bytes)?;
            chunks.push(tx, Chunk { stream, bytes }).map(drop)
        })
    }
}
