//! Passes requests to the thread that drives a checkpoint client, and wakes that thread.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use plurix_protocol::team::CheckpointRequest;
use rustix::event::{EventfdFlags, eventfd};

/// The queue of jobs for the checkpoint thread. Clones share the queue.
#[derive(Debug, Clone)]
pub struct Mailbox(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    jobs: Mutex<VecDeque<CheckpointRequest>>,
    waker: OwnedFd,
    is_closed: AtomicBool,
}

impl Mailbox {
    /// Creates an empty mailbox.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self(Arc::new(Shared {
            jobs: Mutex::default(),
            waker: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            is_closed: AtomicBool::new(false),
        })))
    }

    /// Queues a job and wakes the checkpoint thread.
    pub fn post(&self, job: CheckpointRequest) {
        let mut jobs = self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.push_back(job);
        drop(jobs);
        self.wake();
    }

    /// Closes the mailbox, which stops the checkpoint thread.
    pub fn close(&self) {
        self.0.is_closed.store(true, Ordering::Release);
        self.wake();
    }

    pub(crate) fn waker(&self) -> BorrowedFd<'_> {
        self.0.waker.as_fd()
    }

    pub(crate) fn wake(&self) {
        // The write fails only if the counter is full, in which case a wake-up is already pending.
        let _ = rustix::io::write(&self.0.waker, &1_u64.to_ne_bytes());
    }

    /// Removes all queued jobs and resets the wake-up.
    pub fn take(&self) -> VecDeque<CheckpointRequest> {
        let mut count = [0; 8];
        // The read fails if no wake-up is pending.
        let _ = rustix::io::read(&self.0.waker, &mut count);
        std::mem::take(&mut self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns whether the checkpoint thread should stop.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Acquire)
    }
}
