//! Decides whether the tracer polls for the next ptrace event instead of sleeping.
//!
//! Waking a sleeping core takes longer than most system calls, so polling is faster while events
//! are frequent. It is suspended for a while if other threads need the core.

use std::time::{Duration, Instant};

/// Maximum time after an event for which the event loop polls for the next one. It covers the
/// usual gap between two stops of a script, in which a short program is loaded and runs.
pub(super) const POLL_WINDOW: Duration = Duration::from_micros(750);
/// Events count as frequent if they are less than this apart.
const FREQUENT_GAP: Duration = Duration::from_millis(1);
/// About the time that a sleeping core takes to wake up.
pub(super) const SPIN: Duration = Duration::from_micros(50);
/// If yielding takes this long, another thread needs the core. Sleeping then gets it back sooner,
/// so polling stops for [`SPIN_PAUSE`].
pub(super) const TIME_SLICE: Duration = Duration::from_micros(500);
const SPIN_PAUSE: Duration = Duration::from_millis(500);

/// Whether the tracer polls for events.
#[derive(Debug, Default)]
pub(super) struct Polling {
    /// Whether events are frequent, and a core is free to poll for them.
    pub(super) is_active: bool,
    /// The tracer does not poll before this time, because all cores are busy.
    suspended_until: Option<Instant>,
}

impl Polling {
    /// Decides at an event whether to poll for the next one, given the time of the previous one.
    pub(super) fn on_event(&mut self, last_event_at: Instant) {
        let are_events_frequent = last_event_at.elapsed() < FREQUENT_GAP;
        let is_suspended = self.suspended_until.is_some_and(|end| last_event_at < end);
        self.is_active = are_events_frequent && !is_suspended;
    }

    /// Yields the core. A slow return means that another thread needs it, which suspends polling.
    pub(super) fn yield_core(&mut self) {
        let start = Instant::now();
        std::thread::yield_now();
        if start.elapsed() > TIME_SLICE {
            self.suspended_until = Some(Instant::now() + SPIN_PAUSE);
        }
    }
}
