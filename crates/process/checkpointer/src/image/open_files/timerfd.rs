//! The setting of a `timerfd_create(2)` timer, and its unread expirations.
//!
//! An absolute timer retains its deadline, so it may expire between a checkpoint and the restore,
//! unless it uses the monotonic clock, which [excludes](crate::image::clocks) that time.
//! A relative timer retains its remaining time, like the [other timers](crate::image::timers).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, SystemTime};

use rustix::time::*;
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result, unsupported};
use crate::procfs;
use crate::sys::descriptors::TFD_IOC_SET_TICKS;
use crate::tracer::Target;

const CLOCKS: [(ClockId, TimerfdClockId); 3] = [
    (ClockId::Realtime, TimerfdClockId::Realtime),
    (ClockId::Monotonic, TimerfdClockId::Monotonic),
    (ClockId::Boottime, TimerfdClockId::Boottime),
];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Timerfd {
    /// An index into [`CLOCKS`].
    clock: usize,
    flags: u32,
    ticks: u64,
    /// Zero if the timer is disarmed.
    remaining: Duration,
    interval: Duration,
    captured_at: SystemTime,
    /// The job's monotonic clock at that time, in nanoseconds.
    monotonic_at_capture: i64,
}

impl Kind for Timerfd {
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.path == *"anon_inode:[timerfd]")
    }

    /// Saves the clock, the remaining time, the interval and the unread expirations (`ticks`) of
    /// the timerfd `file`. The timer keeps running meanwhile.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let Some(clock) = clock_index(&file.info) else {
            return unsupported("has a timerfd for an alarm clock open");
        };

        // `timerfd_gettime` updates the count of a periodic timer's expirations. So call it first,
        // and then read `fdinfo` again.
        let timer = file.duplicate().context(CAPTURE)?;
        let setting = timerfd_gettime(&timer).context(CAPTURE)?;
        let interval = duration(setting.it_interval);
        let fdinfo_name = format!("fdinfo/{}", timer.as_raw_fd());
        let updated_info = procfs::read_text(std::process::id() as _, &fdinfo_name)?;
        let (remaining, ticks) =
            remaining_and_ticks(duration(setting.it_value), interval, &updated_info);
        let flags = procfs::field(&updated_info, "settime flags", 8).unwrap_or(0) as u32;
        Ok(Self {
            clock,
            flags,
            ticks,
            remaining,
            interval,
            captured_at: SystemTime::now(),
            monotonic_at_capture: monotonic_clock(process.monotonic_shift),
        })
    }

    /// Creates and arms a timer. A relative timer continues with its remaining time. An absolute
    /// timer keeps its deadline, and counts the expirations that it has missed.
    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        let (clock, timerfd_clock) = CLOCKS[self.clock];
        let flags = TimerfdTimerFlags::from_bits_retain(self.flags);
        let has_deadline = flags.contains(TimerfdTimerFlags::ABSTIME) && !self.remaining.is_zero();
        // `value` is a time on `clock` for an absolute timer, and a duration for a relative one.
        // Zero leaves either disarmed.
        let (missed_ticks, value) = if has_deadline {
            self.next_deadline(clock, context.monotonic_shift)
        } else {
            (0, self.remaining)
        };
        let convert = |it| Timespec::try_from(it).map_err(io::Error::other);
        let setting = Itimerspec {
            it_value: convert(value).context(RESTORE)?,
            it_interval: convert(self.interval).context(RESTORE)?,
        };
        let timer = timerfd_create(timerfd_clock, TimerfdFlags::CLOEXEC).context(RESTORE)?;
        timerfd_settime(&timer, flags, &setting).context(RESTORE)?;

        // Restore the count of unread expirations last, because `timerfd_settime` resets it.
        let ticks = self.ticks + missed_ticks;
        if ticks > 0 {
            TFD_IOC_SET_TICKS.call(&timer, ticks).context(RESTORE)?;
        }
        Ok(timer)
    }
}

impl Timerfd {
    /// For an absolute timer, returns how many expirations it has missed since the checkpoint, and
    /// the time of its next one on `clock`, which is zero if there is none. The kernel cannot count
    /// the missed ones from the old deadline, because that may precede this host's boot.
    fn next_deadline(&self, clock: ClockId, monotonic_shift: i64) -> (u64, Duration) {
        let (elapsed, remaining) = if clock == ClockId::Monotonic {
            // The job's clock continues from a reading that may slightly precede the capture.
            let difference = monotonic_clock(monotonic_shift) - self.monotonic_at_capture;
            let [elapsed, extra] =
                [difference, -difference].map(|it| Duration::from_nanos(it.max(0) as u64));
            (elapsed, self.remaining + extra)
        } else {
            (
                self.captured_at.elapsed().unwrap_or_default(),
                self.remaining,
            )
        };
        let period = self.interval.as_nanos();
        let now = duration(clock_gettime(clock));
        match elapsed.checked_sub(remaining).map(|it| it.as_nanos()) {
            // The deadline is still ahead.
            None => (0, now + remaining - elapsed),
            // A one-shot timer has expired, and stays disarmed.
            Some(_) if period == 0 => (1, Duration::ZERO),
            // A periodic timer has expired at the deadline, and once in each full period since.
            Some(late) => {
                let rest = Duration::from_nanos((period - late % period) as u64);
                (1 + (late / period) as u64, now + rest)
            }
        }
    }
}

/// Reads the job's monotonic clock, which is ahead of this process's by `shift`, in nanoseconds.
fn monotonic_clock(shift: i64) -> i64 {
    duration(clock_gettime(ClockId::Monotonic)).as_nanos() as i64 + shift
}

/// Returns the index in [`CLOCKS`] of the clock that a timerfd's `fdinfo` shows.
fn clock_index(fdinfo: &str) -> Option<usize> {
    let id = procfs::field(fdinfo, "clockid", 10)?;
    CLOCKS.iter().position(|(clock, _)| *clock as u64 == id)
}

/// Returns the remaining time and the number of unread expirations to save for a running timer.
/// `remaining` and `interval` come from `timerfd_gettime`, and `fdinfo` was read after that call.
fn remaining_and_ticks(remaining: Duration, interval: Duration, fdinfo: &str) -> (Duration, u64) {
    let ticks = procfs::field(fdinfo, "ticks", 10).unwrap_or(0);
    let had_expired = remaining.is_zero() && ticks > 0;
    if had_expired {
        // The kernel restarts a periodic timer only when its expirations are read, so save a full
        // period. For a one-shot timer, that is zero.
        return (interval, ticks);
    }
    if fdinfo.contains("it_value: (0, 0)") {
        // The timer has expired since `timerfd_gettime`. The restored timer repeats that expiration
        // after `remaining`, so do not count it. A disarmed timer also gets here, with no ticks.
        return (remaining, ticks.saturating_sub(1));
    }
    (remaining, ticks)
}

fn duration(time: Timespec) -> Duration {
    time.try_into().unwrap_or_default()
}
