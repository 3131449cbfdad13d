//! Polls the leader's status in the background. The probe is not a member of the cluster: each
//! request uses a new connection and changes nothing in the heap.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use plurix::Status;

use crate::cluster::Cluster;
use crate::pacer::{Pacer, backoff};
use crate::threads::spawn;

/// Interval between status requests while a recovery is measured, and therefore the resolution of
/// the measured times. The leader needs about 0.1 ms for a request.
pub const FAST_PERIOD: Duration = Duration::from_millis(1);
/// Maximum interval between requests to a leader that responds slowly.
const SLOW_PERIOD: Duration = Duration::from_secs(2);

/// A thread that polls the leader's status until this is dropped.
#[derive(Debug)]
pub(crate) struct Probe {
    periods: Sender<Duration>,
}

impl Probe {
    /// Starts an idle probe that passes the time of each request and its result to `report`.
    pub(crate) fn spawn(
        cluster: Cluster,
        report: impl Fn(Instant, plurix::Result<Box<Status>>) + Send + 'static,
    ) -> io::Result<Self> {
        let (periods, receiver) = channel();
        spawn("plurix-probe", move || poll(&cluster, &receiver, report))?;
        Ok(Self { periods })
    }

    /// Requests the status now, and then every `period`.
    pub(crate) fn poll_every(&self, period: Duration) {
        // The thread ends only after the sender has been dropped.
        let _ = self.periods.send(period);
    }
}

/// The loop of the status probe's thread. Requests the leader's status periodically, and passes the
/// time and the result of each request to `report`. Each message on `periods` sets a new period and
/// triggers a request. Returns when the sender is dropped.
///
/// Two waits separate the requests. The `pause` cannot be interrupted, and protects a slow or
/// unreachable leader. The rest of the `interval` follows, unless a new period arrives.
fn poll(
    cluster: &Cluster,
    periods: &Receiver<Duration>,
    report: impl Fn(Instant, plurix::Result<Box<Status>>),
) {
    let mut throttle = Throttle::new();
    // Stay idle until the first period arrives.
    let mut period = Duration::MAX;
    let mut changed_at = Instant::now();
    let mut pause = Duration::ZERO;
    loop {
        // The longer the period has been unchanged, the rarer the requests become.
        let interval = stretched_period(period, changed_at.elapsed());
        // Wait for the rest of the interval, because the previous iteration has slept for `pause`.
        // A new period ends this wait early. If several are queued, the last one applies.
        match periods.recv_timeout(interval.saturating_sub(pause)) {
            Ok(new) => {
                period = periods.try_iter().last().unwrap_or(new);
                changed_at = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }

        let requested_at = Instant::now();
        let status = cluster.status();
        pause = throttle.pause_after(requested_at, status.is_ok(), period);
        report(requested_at, status.map(Box::new));
        // Each request costs the page servers a handshake, so not even a new period ends this
        // pause.
        std::thread::sleep(pause);
    }
}

/// Determines the pauses that protect a slow or unreachable leader from status requests.
struct Throttle {
    pacer: Pacer,
    /// When the first of the current series of failed requests was made.
    outage_start: Option<Instant>,
}

impl Throttle {
    fn new() -> Self {
        Self {
            pacer: Pacer::new(Duration::ZERO, SLOW_PERIOD),
            outage_start: None,
        }
    }

    /// Records the outcome of the request that was made at `requested_at` and has just ended, and
    /// returns the pause before the next one.
    fn pause_after(&mut self, requested_at: Instant, is_ok: bool, period: Duration) -> Duration {
        if is_ok {
            self.outage_start = None;
        } else if self.outage_start.is_none() {
            self.outage_start = Some(requested_at);
        }

        if period == FAST_PERIOD {
            // This period serves to measure recovery times, which a pause would distort.
            Duration::ZERO
        } else if let Some(since) = self.outage_start {
            // The pause grows with the length of the outage.
            backoff(since)
        } else {
            // The pause grows with the leader's response time.
            self.pacer.pause_after(requested_at.elapsed())
        }
    }
}

/// Returns the interval between status requests for a `period` that was set `age` ago. Frequent
/// requests would slow down a long, uneventful run, so the interval grows with the age, up to a
/// limit. `FAST_PERIOD` is exempt, because it determines the resolution of measured recovery times.
fn stretched_period(period: Duration, age: Duration) -> Duration {
    if period == FAST_PERIOD {
        return period;
    }
    let minimum = (age / 8).min(SLOW_PERIOD / 2);
    period.max(minimum)
}
