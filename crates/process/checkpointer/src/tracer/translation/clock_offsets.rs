//! The system calls that read a monotonic clock, or wait for one. The vDSO is
//! [patched](crate::image::Vdso::shift_clocks) instead.
//!
//! A job that was restored without a time namespace continues its former monotonic clocks. They
//! are ahead of the kernel's by a fixed *shift*, which may be negative.

use std::io;

use libc::*;
use zerocopy::IntoBytes as _;

use super::{CLOCK_SHIFTS, Translated};
use crate::arch::stub::SHIFTED;
use crate::procfs;
use crate::sys::abi::Time;
use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

const SECOND: i128 = 1_000_000_000;
/// The clocks that a time namespace would shift.
pub(crate) const SHIFTED_CLOCKS: [clockid_t; 5] = [
    CLOCK_MONOTONIC,
    CLOCK_MONOTONIC_RAW,
    CLOCK_MONOTONIC_COARSE,
    CLOCK_BOOTTIME,
    CLOCK_BOOTTIME_ALARM,
];

/// Returns by how many nanoseconds the job's `clock` is ahead of the kernel's.
pub(crate) fn clock_shift(clock: clockid_t) -> i64 {
    let [monotonic, boot] = CLOCK_SHIFTS.get().copied().unwrap_or_default();
    match clock {
        CLOCK_MONOTONIC | CLOCK_MONOTONIC_RAW | CLOCK_MONOTONIC_COARSE => monotonic,
        CLOCK_BOOTTIME | CLOCK_BOOTTIME_ALARM => boot,
        _ => 0,
    }
}

/// Adds `nanoseconds` to `time`. A time before the boot becomes one nanosecond, because zero would
/// disarm a timer.
fn shifted(time: Time, nanoseconds: i64) -> Time {
    let total = i128::from(time.seconds) * SECOND + i128::from(time.fraction + nanoseconds);
    let total = total.max(1);
    Time {
        seconds: i64::try_from(total / SECOND).unwrap_or(i64::MAX),
        fraction: (total % SECOND) as i64,
    }
}

/// Where a system call has an absolute deadline.
struct Deadline {
    clock: clockid_t,
    /// The index of the argument that points to the times.
    argument: usize,
    /// One for a `timespec`, and two for an `itimerspec`. The deadline is the last of the times.
    time_count: usize,
}

impl Deadline {
    /// The deadline is the `timespec` to which the argument with index `argument` points.
    fn in_timespec(clock: clockid_t, argument: usize) -> Self {
        Self {
            clock,
            argument,
            time_count: 1,
        }
    }

    /// The deadline follows the interval in the `itimerspec` to which the argument with index
    /// `argument` points.
    fn in_itimerspec(clock: clockid_t, argument: usize) -> Self {
        Self {
            clock,
            argument,
            time_count: 2,
        }
    }

    /// Finds out on which clock the absolute deadline of `call` is, and where it is stored. Returns
    /// `None` if the call has no such deadline, or names an unknown timer.
    fn of(tracee: Tracee, call: &Syscall) -> Option<Self> {
        let is_absolute = |flags: c_int| flags & TIMER_ABSTIME != 0;
        Some(match (call.number, call.arguments.map(|it| it as c_int)) {
            // `FUTEX_WAIT_BITSET` has an absolute timeout, which is monotonic unless
            // `FUTEX_CLOCK_REALTIME` is set.
            (SYS_futex, [_, operation, ..])
                if operation & !FUTEX_PRIVATE_FLAG == FUTEX_WAIT_BITSET =>
            {
                Self::in_timespec(CLOCK_MONOTONIC, 3)
            }
            (SYS_clock_nanosleep, [clock, flags, ..]) if is_absolute(flags) => {
                Self::in_timespec(clock, 2)
            }
            (SYS_timerfd_settime, [descriptor, flags, ..]) if is_absolute(flags) => {
                Self::in_itimerspec(clock_of_timerfd(tracee, descriptor)?, 2)
            }
            (SYS_timer_settime, [timer, flags, ..]) if is_absolute(flags) => {
                Self::in_itimerspec(clock_of_timer(tracee, timer)?, 2)
            }
            _ => return None,
        })
    }
}

fn clock_of_timerfd(tracee: Tracee, descriptor: c_int) -> Option<clockid_t> {
    let info = procfs::read_text(tracee.tid, &format!("fdinfo/{descriptor}")).ok()?;
    Some(procfs::field(&info, "clockid", 10)? as clockid_t)
}

/// Returns the clock of the POSIX timer with the given `id`.
fn clock_of_timer(tracee: Tracee, id: c_int) -> Option<clockid_t> {
    let timers = format!("\n{}", procfs::read_text(tracee.tid, "timers").ok()?);
    let (_, fields) = timers.split_once(&format!("\nID: {id}\n"))?;
    Some(procfs::field(fields, "ClockID", 10)? as clockid_t)
}

/// Converts the absolute deadline of a `call` that is about to start from the job's clock to the
/// kernel's. After a restore, the job's monotonic clocks are ahead of the kernel's by a shift.
///
/// The call gets a converted copy, so that the program's own memory stays unchanged.
pub(super) fn convert_deadline(call: &mut Translated) -> io::Result<()> {
    let Some(deadline) = Deadline::of(call.tracee, &call.original) else {
        return Ok(());
    };
    let shift = clock_shift(deadline.clock);
    let address = call.original.arguments[deadline.argument];
    if shift == 0 || address == 0 {
        return Ok(());
    }
    // The argument is one `timespec`, or the two of an `itimerspec`. The last is the deadline.
    let mut times = [Time::default(); 2];
    call.tracee
        .read_bytes(address, times[..deadline.time_count].as_mut_bytes())?;
    let time = &mut times[deadline.time_count - 1];
    // Leave an invalid time unchanged so that the kernel still rejects it, and zero so that it
    // still disarms a timer.
    let is_valid = time.seconds >= 0 && (0..SECOND as i64).contains(&time.fraction);
    if is_valid && *time != Time::default() {
        *time = shifted(*time, -shift);
    }
    call.point_argument_to(deadline.argument, &times)
}

/// Converts the time that a successful `clock_gettime` has stored from the kernel's clock to the
/// job's, so that monotonic clocks continue across a restore. Does nothing for any other `call`.
pub(super) fn correct_time(call: &Translated, result: i64) -> io::Result<()> {
    let [clock, address, mark, ..] = call.original.arguments;
    let shift = clock_shift(clock as clockid_t);
    let has_read = call.original.number == SYS_clock_gettime && result == 0;
    // The patched vDSO shifts the results of its own calls, so they must not be shifted twice. It
    // marks those calls in the otherwise unused third argument.
    let is_from_vdso = mark == SHIFTED.into();
    if has_read && shift != 0 && !is_from_vdso {
        let time = call.tracee.read(address)?;
        call.tracee.write(address, &shifted(time, shift))?;
    }
    Ok(())
}
