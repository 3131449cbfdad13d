//! The read-back of a checkpoint, which overlaps with the following phases.
//!
//! ```text
//!   worker   save: queue the copies ── checkpoint barrier ── next phase ──►
//!   device                 copy to staging buffers ──────── next commands ─►
//!   thread                     copy to the store ──► the checkpoint can commit
//! ```
//!
//! The device executes the copies before any later command, so they see the state of the barrier.

use std::panic::resume_unwind;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use plurix::team::DeferredWrite;

use crate::device::Device;
use crate::error::Error;
use crate::transfer::Download;

/// The thread that completes downloads. Dropping it waits for them.
#[derive(Default)]
pub(crate) struct ReadBack(Option<JoinHandle<Duration>>);

impl ReadBack {
    /// Copies each download to its place in the store. A failure rolls the team back.
    pub(crate) fn spawn(device: &Device, copies: Vec<(Download, DeferredWrite)>) -> Self {
        if copies.is_empty() {
            return Self(None);
        }
        let (device, start) = (device.clone(), Instant::now());
        let copy_all = move || {
            for (download, mut target) in copies {
                let store = |at, part: &[u8]| target.write(at, part).map_err(Error::from);
                match download.receive(&device, store) {
                    Ok(()) => target.finish(),
                    Err(error) => target.fail(error),
                }
            }
            start.elapsed()
        };
        // If the thread cannot be started, the writes are dropped, which rolls the team back.
        let thread = thread::Builder::new().name("gpu-read-back".to_owned());
        Self(thread.spawn(copy_all).ok())
    }

    /// Waits for the thread, and returns the time that it has taken.
    pub(crate) fn join(&mut self) -> Duration {
        let joined = self.0.take().map_or(Ok(Duration::ZERO), JoinHandle::join);
        joined.unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl Drop for ReadBack {
    fn drop(&mut self) {
        // A panic in the thread has already been printed.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
