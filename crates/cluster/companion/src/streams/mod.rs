//! The stream thread, which moves output, input and signals between the program and the heap.
//!
//! The *heap* is the cluster's shared storage. To *publish* output is to append it to the job's
//! journal there. The *client* is `plurix run`, which prints that journal, and puts the user's
//! input and signals into the heap. The *tracer thread* intercepts the program's writes.

pub(crate) mod output_file;
pub(crate) mod output_queue;
pub(crate) mod stdin_feeder;

use std::io::PipeWriter;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use plurix::platform::{IDLE_PERIOD, until_tick};
use plurix_checkpointer::Result;
use plurix_jobs::RETAINED_BYTES;
use plurix_jobs::unmodified::UnmodifiedState;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::stdin_feeder::PIPE_DELAY;
use crate::job_heap::JobHeap;
use crate::shared_state::Shared;
use crate::tracer_thread::TracerThread;
use crate::{BundleOptions, CompanionError, host_error, lock};

/// Maximum delay of output, and of input while it is flowing.
const STREAM_PERIOD: Duration = Duration::from_millis(20);
/// Time after the latest input at which it no longer counts as flowing.
const INPUT_IDLE_AFTER: Duration = Duration::from_millis(500);
/// The program's writes wait while this many bytes are not published, or not printed.
pub(crate) const BACKLOG_BYTES: u64 = 16 << 20;
/// The limit for unprinted bytes that are in files. It covers several time slices of bulk output.
const SPOOLED_BACKLOG_BYTES: u64 = 48 << 20;

/// The body of the stream thread. Moves the program's output to the heap, and input and signals
/// from the heap to the program. Returns only with an error.
pub(crate) fn run(shared: &Shared, tracer: &TracerThread, options: BundleOptions) -> Result<()> {
    let heap = &shared.heap;
    let mut traffic = ClientTraffic::new();
    loop {
        // Reset first, so that a wake-up during this iteration ends the wait that follows it.
        shared.stream_waker.reset();
        let had_output = !lock(&shared.output).is_published();
        shared.publish_output()?;
        let full_pipe = feed_input(shared)?;

        let job = heap.state()?;
        let is_backlogged = is_client_far_behind(&job, options);
        // The tracer thread delays the program's writes while this is set.
        shared.is_backlogged.store(is_backlogged, Ordering::Relaxed);
        check_retained_output(&job, options)?;
        if job.signals != 0 {
            deliver_signals(heap, tracer)?;
        }

        // Changes in the heap do not wake this thread, so it polls: fastest while the client is
        // transferring data, more slowly while more is likely to follow, and otherwise rarely.
        traffic.record_progress(&job);
        let period = if traffic.is_transferring() {
            STREAM_PERIOD / 10
        } else if had_output || is_backlogged || traffic.has_recent_input() {
            STREAM_PERIOD
        } else {
            IDLE_PERIOD
        };
        shared.set_stream_thread_idle(period == IDLE_PERIOD);
        wait(shared, full_pipe.as_ref(), period);
    }
}

/// Fills the pipe on the program's standard input, if it has one. Returns that pipe if more input
/// waits for room in it.
fn feed_input(shared: &Shared) -> Result<Option<PipeWriter>> {
    match lock(&shared.input).as_mut() {
        Some(feeder) => feeder.feed(&shared.heap),
        None => Ok(None),
    }
}

fn unprinted_bytes(job: &UnmodifiedState) -> u64 {
    job.output.end - job.output_printed
}

/// Returns whether a client prints the job's output, and is so far behind that writes must wait.
fn is_client_far_behind(job: &UnmodifiedState, options: BundleOptions) -> bool {
    options.is_attached && unprinted_bytes(job) >= backlog_limit(job)
}

/// Fails if a job without a client, whose output accumulates in the heap, has printed too much.
fn check_retained_output(job: &UnmodifiedState, options: BundleOptions) -> Result<()> {
    if !options.is_attached && unprinted_bytes(job) > RETAINED_BYTES {
        return Err(host_error(CompanionError::TooMuchOutput));
    }
    Ok(())
}

/// Returns the number of unprinted bytes at which the program's writes start to wait.
fn backlog_limit(job: &UnmodifiedState) -> u64 {
    if job.output.is_spooling() {
        SPOOLED_BACKLOG_BYTES
    } else {
        BACKLOG_BYTES
    }
}

/// Takes the signals that `plurix run` has received from the heap, and passes them to the program.
fn deliver_signals(heap: &JobHeap, tracer: &TracerThread) -> Result<()> {
    let pending = heap.update(|_, job| Ok(std::mem::take(&mut job.signals)))?;
    tracer.call(move |tree, _| {
        for signal in (1..64).filter(|signal| pending & (1 << signal) != 0) {
            tree.forward_signal(signal);
        }
        Ok(())
    })
}

/// Sleeps for up to `period`, until another thread wakes the stream thread, or until `full_pipe`,
/// the program's standard input, is writable again.
fn wait(shared: &Shared, full_pipe: Option<&PipeWriter>, period: Duration) {
    let timeout = Timespec::try_from(until_tick(period)).expect("the period is short");
    let mut fds = vec![PollFd::new(&shared.stream_waker, PollFlags::IN)];
    if let Some(pipe) = full_pipe {
        // Let the program drain the pipe first, so that many reads cost this thread one wake-up.
        std::thread::sleep(PIPE_DELAY);
        fds.push(PollFd::new(pipe, PollFlags::OUT));
    }
    // The result is irrelevant, because the caller checks all conditions again.
    let _ = poll(&mut fds, Some(&timeout));
}

/// Tracks when the client has last supplied input or printed output.
struct ClientTraffic {
    /// Number of bytes that the client has supplied or printed.
    transferred: u64,
    transferring_until: Instant,
    input_end: u64,
    last_input_at: Instant,
}

impl ClientTraffic {
    fn new() -> Self {
        Self {
            transferred: 0,
            transferring_until: Instant::now(),
            input_end: 0,
            last_input_at: Instant::now(),
        }
    }

    /// Notes whether the client has supplied input or printed output of `job` since the last call.
    /// The stream thread polls more often for a while after such traffic.
    fn record_progress(&mut self, job: &UnmodifiedState) {
        // For `is_transferring`: any change of this sum is a sign of traffic in either direction.
        let transferred = job.input.end + job.output_printed;
        if transferred != self.transferred {
            self.transferred = transferred;
            self.transferring_until = Instant::now() + STREAM_PERIOD;
        }
        // For `has_recent_input`, which stays true for longer, and ignores output.
        if job.input.end != self.input_end {
            self.input_end = job.input.end;
            self.last_input_at = Instant::now();
        }
    }

    fn is_transferring(&self) -> bool {
        Instant::now() < self.transferring_until
    }

    fn has_recent_input(&self) -> bool {
        self.last_input_at.elapsed() < INPUT_IDLE_AFTER
    }
}
