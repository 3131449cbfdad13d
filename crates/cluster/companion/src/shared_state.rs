//! The state that the companion's threads share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use plurix_checkpointer::Result;

use crate::BundleOptions;
use crate::file_watchdog::FileWatchdog;
use crate::job_heap::JobHeap;
use crate::lock;
use crate::streams::BACKLOG_BYTES;
use crate::streams::output_queue::{self, Output};
use crate::streams::stdin_feeder::Feeder;
use crate::waker::Waker;

/// The state of the job that the tracer, checkpoint, stream and I/O threads all use.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) heap: JobHeap,
    /// Whether the job outlasts a power failure.
    pub(crate) is_resumable: bool,
    pub(crate) output: Mutex<Output>,
    /// `None` unless standard input is a stream.
    pub(crate) input: Mutex<Option<Feeder>>,
    /// Number of modified pages that are in the caches of the stations, and not in the process.
    pub(crate) modified_pages: Arc<AtomicU64>,
    /// Set if the program waits for disk space that backups occupy.
    pub(crate) needs_space: AtomicBool,
    /// Time spent on backing up files that has not been added to the cost of checkpoints yet.
    pub(crate) saving_time: Mutex<Duration>,
    pub(crate) watchdog: FileWatchdog,
    /// Held while output is being published.
    pub(crate) publisher: Mutex<()>,
    /// Set while `plurix run` is far behind with printing.
    pub(crate) is_backlogged: AtomicBool,
    /// Set while the stream thread must be woken for new output.
    is_stream_thread_idle: AtomicBool,
    pub(crate) stream_waker: Waker,
}

impl Shared {
    /// Creates the state that the threads serving a program share. `output` is what the program has
    /// printed so far, and `options` are those of its job.
    pub(crate) fn new(heap: JobHeap, output: Output, options: BundleOptions) -> Result<Self> {
        Ok(Self {
            heap,
            is_resumable: !options.is_temporary,
            output: Mutex::new(output),
            input: Mutex::default(),
            modified_pages: Arc::default(),
            needs_space: AtomicBool::new(false),
            saving_time: Mutex::default(),
            watchdog: FileWatchdog::default(),
            publisher: Mutex::default(),
            is_backlogged: AtomicBool::new(false),
            is_stream_thread_idle: AtomicBool::new(false),
            stream_waker: Waker::new()?,
        })
    }

    /// Returns whether a checkpoint should be taken early, in order to release output.
    pub(crate) fn has_much_held_output(&self) -> bool {
        let output = lock(&self.output);
        output.is_held() && output.queued() >= BACKLOG_BYTES / 2
    }

    /// Records whether the stream thread is about to sleep so long that new output must wake it.
    pub(crate) fn set_stream_thread_idle(&self, is_idle: bool) {
        self.is_stream_thread_idle.store(is_idle, Ordering::Relaxed);
    }

    /// Wakes the stream thread if it is in a long sleep, but only once for each such sleep.
    pub(crate) fn wake_stream_thread_if_idle(&self) {
        if self.is_stream_thread_idle.swap(false, Ordering::Relaxed) {
            self.stream_waker.wake();
        }
    }

    /// Moves one batch of output to the heap, and wakes the stream thread if more remains.
    pub(crate) fn publish_output(&self) -> Result<()> {
        let _publisher = lock(&self.publisher);
        if output_queue::publish(&self.output, &self.heap)? {
            self.stream_waker.wake();
        }
        Ok(())
    }
}
