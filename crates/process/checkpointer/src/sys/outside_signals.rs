//! Decides what becomes of a signal from outside the job.
//!
//! # Invariants
//!
//! 1. No such signal ends a process by its default action. The job stops with a final checkpoint
//!    instead. SIGKILL cannot be intercepted, and causes a rollback.
//! 2. A scheduler may signal every process. The program then gets the signal directly, and a copy
//!    that `plurix run` forwards. Only the first of the two is delivered.
//! 3. Invariant 1 also holds for a signal that a process of the job *relays* to its children, as
//!    Apptainer and `mpirun` do.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use libc::{
    SI_QUEUE, SI_TKILL, SI_USER, SIGCHLD, SIGCONT, SIGSTOP, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU,
    SIGURG, SIGWINCH,
};

use super::abi::SignalInfo;
use super::{Pid, lock, signal_bit, signal_origin, termination_signals};
use crate::procfs;

/// Maximum time between a signal and its forwarded copy.
const COPY_DELAY_MAX: Duration = Duration::from_secs(3);
/// The signals whose default action does not end a process.
const NON_FATAL_SIGNALS: [i32; 8] = [
    SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH,
];

static DELIVERIES: Mutex<Deliveries> = Mutex::new(Deliveries::new());

/// How a signal from outside reaches a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Direct,
    /// Through `plurix run` and the companion.
    Forwarded,
    /// Through a process of the job.
    Relayed,
}

/// Whether a process gets a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Deliver,
    Withhold,
}

/// One signal on its way to a process.
#[derive(Debug, Clone, Copy)]
struct Arrival {
    process: Pid,
    signal: i32,
    route: Route,
    time: Instant,
}

impl Arrival {
    /// Returns whether this is the same signal as `earlier`, arriving on the other route.
    fn is_copy_of(&self, earlier: &Self) -> bool {
        self.process == earlier.process
            && self.signal == earlier.signal
            && self.route != earlier.route
    }
}

/// The signals from outside that the job has received.
struct Deliveries {
    /// Those whose copy may still arrive on the other route.
    unpaired: Vec<Arrival>,
    /// The time of the latest delivery of each signal.
    latest_by_signal: BTreeMap<i32, Instant>,
}

impl Deliveries {
    const fn new() -> Self {
        Self {
            unpaired: Vec::new(),
            latest_by_signal: BTreeMap::new(),
        }
    }

    /// Withholds `arrival` if it is the copy of a delivered signal, and otherwise records it as
    /// delivered. Each delivered signal cancels at most one copy.
    fn deduplicate(&mut self, arrival: Arrival) -> Verdict {
        self.unpaired
            .retain(|earlier| arrival.time - earlier.time < COPY_DELAY_MAX);
        if let Some(original) = self.unpaired.iter().position(|it| arrival.is_copy_of(it)) {
            self.unpaired.remove(original);
            return Verdict::Withhold;
        }
        self.unpaired.push(arrival);
        self.latest_by_signal.insert(arrival.signal, arrival.time);
        Verdict::Deliver
    }

    /// Returns whether a process of the job that sends `signal` now is presumably relaying it.
    fn is_relayed(&self, signal: i32) -> bool {
        let latest = self.latest_by_signal.get(&signal);
        latest.is_some_and(|time| time.elapsed() < COPY_DELAY_MAX)
    }
}

/// Returns whether the signal `info`, which thread `recipient` is about to receive, must be
/// withheld. Asks the companion's parent to stop the job if the signal would end the process, or is
/// a termination signal.
pub(crate) fn intercept(recipient: Pid, info: &SignalInfo) -> bool {
    if termination_signals::is_external(recipient, info) {
        termination_signals::send_to_parent(info.signal);
        return true;
    }
    let is_from_kill_or_sigqueue = matches!(info.code, SI_USER | SI_QUEUE | SI_TKILL);
    if !is_from_kill_or_sigqueue || NON_FATAL_SIGNALS.contains(&info.signal) {
        return false;
    }
    let route = if signal_origin::is_outside(recipient, info.sender) {
        Route::Direct
    } else if lock(&DELIVERIES).is_relayed(info.signal) && !is_own(recipient, info) {
        Route::Relayed
    } else {
        return false;
    };
    decide(recipient, info.signal, route) == Verdict::Withhold
}

/// Returns whether the process of thread `recipient` has sent the signal `info` to itself. A
/// handler does that in order to die of the signal after it has cleaned up, and cannot continue.
fn is_own(recipient: Pid, info: &SignalInfo) -> bool {
    let ids = procfs::status(recipient)
        .ok()
        .and_then(|status| status.nstgid);
    ids.is_some_and(|ids| ids.last() == Some(&info.sender))
}

/// Sends process `pid` a `signal` that `plurix run` has received, unless it must be withheld.
pub(crate) fn forward(pid: Pid, signal: i32) {
    // The kernel would merge a copy into the pending signal, which would then be withheld as the
    // duplicate of that copy.
    let is_pending = procfs::status(pid).is_ok_and(|it| it.shdpnd & signal_bit(signal) != 0);
    if !is_pending && decide(pid, signal, Route::Forwarded) == Verdict::Deliver {
        // The process may have exited.
        let _ = super::kill(pid, signal);
    }
}

/// Returns when a process of the job has last received a signal from outside.
pub(crate) fn latest_delivery() -> Option<Instant> {
    lock(&DELIVERIES).latest_by_signal.values().copied().max()
}

/// Decides whether thread `recipient` gets `signal`, and records a delivery. If the signal would
/// end its process, requests a stop of the job instead.
fn decide(recipient: Pid, signal: i32, route: Route) -> Verdict {
    let Ok(status) = procfs::status(recipient) else {
        return Verdict::Withhold;
    };
    let caught_ignored_or_blocked = status.sigcgt | status.sigign | status.sigblk;
    // A thread does not appear to block the signals for which it is waiting in `sigwait`.
    let is_survivable = caught_ignored_or_blocked & signal_bit(signal) != 0
        || (route == Route::Forwarded && termination_signals::is_in_sigwait(recipient));
    if !is_survivable {
        termination_signals::send_to_parent(SIGTERM);
        return Verdict::Withhold;
    }
    if route == Route::Relayed {
        return Verdict::Deliver;
    }
    lock(&DELIVERIES).deduplicate(Arrival {
        process: status.tgid,
        signal,
        route,
        time: Instant::now(),
    })
}

#[cfg(test)]
mod tests {
    use libc::{SIGUSR1, SIGUSR2};

    use super::Route::{Direct, Forwarded};
    use super::*;

    #[test]
    fn each_signal_cancels_one_prompt_copy_on_the_other_route() {
        let start = Instant::now();
        let mut deliveries = Deliveries::new();
        for case @ (seconds, process, signal, route, is_delivered) in [
            (0, 7, SIGUSR1, Direct, true),
            (0, 7, SIGUSR1, Direct, true),
            (0, 7, SIGUSR2, Forwarded, true),
            (0, 8, SIGUSR1, Forwarded, true),
            (1, 7, SIGUSR1, Forwarded, false),
            (1, 7, SIGUSR1, Forwarded, false),
            (1, 7, SIGUSR1, Forwarded, true),
            (1, 7, SIGUSR2, Direct, false),
            (9, 7, SIGUSR1, Direct, true),
        ] {
            let time = start + Duration::from_secs(seconds);
            let arrival = Arrival {
                process,
                signal,
                route,
                time,
            };
            let verdict = deliveries.deduplicate(arrival);
            assert_eq!(verdict == Verdict::Deliver, is_delivered, "{case:?}");
        }
    }
}
