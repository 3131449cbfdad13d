//! Limits the duration of `waitpid(2)` and `waitid(2)`, which have no timeout of their own.
//!
//! A periodic timer sends a signal to the waiting thread. The thread blocks that signal except
//! during such a wait, so no other system call is interrupted. The kernel restarts the timer only
//! when the signal is delivered, so the timer costs nothing while the thread does not wait.

use std::io;
use std::ptr::{null, null_mut};
use std::time::Duration;

use libc::{SIG_BLOCK, SIG_UNBLOCK, c_int};

use super::{check, signal_bit};

/// Maximum duration of a wait.
pub(crate) const PERIOD: Duration = Duration::from_millis(5);
/// This signal is ignored by default, so its handler changes nothing for other senders.
pub(super) const SIGNAL: c_int = libc::SIGURG;

thread_local! {
    /// Whether this thread has a timer. Its creation fails at the limit of pending signals.
    static HAS_TIMER: bool = start_timer().is_ok();
}

/// Returns whether the calling thread can use [`limit`].
pub(crate) fn is_available() -> bool {
    HAS_TIMER.with(|it| *it)
}

/// Runs the blocking system call `wait`, and returns `None` if that is interrupted, which happens
/// after at most [`PERIOD`].
///
/// # Panics
/// Unless the timer [is available](is_available).
pub(super) fn limit<T>(wait: impl FnOnce() -> io::Result<T>) -> io::Result<Option<T>> {
    assert!(is_available(), "nothing would end the wait");
    change_mask(SIG_UNBLOCK)?;
    // If the signal arrives before the call has started, the next period's signal interrupts it.
    let result = wait();
    change_mask(SIG_BLOCK)?;
    match result {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(None),
        result => result.map(Some),
    }
}

/// Blocks or unblocks the timer's signal in the calling thread, as `how` says.
fn change_mask(how: c_int) -> io::Result<()> {
    let (call, mask) = (libc::SYS_rt_sigprocmask, signal_bit(SIGNAL));
    // SAFETY: `mask` is a kernel signal set of 8 bytes.
    check(unsafe { libc::syscall(call, how, &raw const mask, 0_usize, 8_usize) }).map(drop)
}

/// Starts a timer for the calling thread, which lasts until the process ends.
fn start_timer() -> io::Result<()> {
    extern "C" fn do_nothing(_signal: c_int) {}

    change_mask(SIG_BLOCK)?;
    // SAFETY: all-zero bytes are valid for these C structures.
    let (mut action, mut event): (libc::sigaction, libc::sigevent) = unsafe { std::mem::zeroed() };
    // Without `SA_RESTART`, the handler makes the wait fail with `EINTR`.
    action.sa_sigaction = do_nothing as *const () as usize;
    // SAFETY: `action` is initialized, and its handler is async-signal-safe.
    check(unsafe { libc::sigaction(SIGNAL, &raw const action, null_mut()) })?;

    event.sigev_notify = libc::SIGEV_THREAD_ID;
    event.sigev_signo = SIGNAL;
    event.sigev_notify_thread_id = rustix::thread::gettid().as_raw_nonzero().get();
    let mut timer: c_int = 0;
    // Old C libraries have their wrappers in `librt`, so make the system calls directly.
    let (call, clock) = (libc::SYS_timer_create, libc::CLOCK_MONOTONIC);
    // SAFETY: `event` is initialized, and `timer` has the size of the kernel's timer id.
    check(unsafe { libc::syscall(call, clock, &raw const event, &raw mut timer) })?;

    let period = libc::timespec {
        tv_sec: 0,
        tv_nsec: PERIOD.subsec_nanos().into(),
    };
    let schedule = libc::itimerspec {
        it_interval: period,
        it_value: period,
    };
    let (call, no_former_schedule) = (libc::SYS_timer_settime, null::<libc::itimerspec>());
    // SAFETY: `schedule` is initialized, and the last argument may be null.
    check(unsafe { libc::syscall(call, timer, 0, &raw const schedule, no_former_schedule) })
        .map(drop)
}

#[cfg(test)]
mod tests {
    use rustix::event::{Timespec, poll};

    use super::*;

    #[test]
    fn only_limited_calls_are_interrupted() {
        let sleep = |duration: Duration| -> io::Result<_> {
            let timeout = Timespec::try_from(duration).unwrap();
            Ok(poll(&mut [], Some(&timeout))?)
        };
        for _ in 0..3 {
            assert_eq!(limit(|| sleep(Duration::from_secs(60))).unwrap(), None);
            // This leaves the signal pending, which must not prevent the next interruption.
            sleep(3 * PERIOD).unwrap();
        }
    }
}
