//! The system calls that read a monotonic clock, or wait for one. The vDSO is
//! [patched](crate::image::Vdso::shift_clocks) instead.

use std::io;

use libc::*;
use zerocopy::IntoBytes as _;

use super::{CLOCK_SHIFTS, Translated};
use crate::arch::stub::SHIFTED;
use crate::procfs;
use crate::sys::abi::Time;

const SECOND: i128 = 1_000_000_000;
pub(in crate::tracer) const SHIFTED_CLOCKS: [clockid_t; 5] = [
    CLOCK_MONOTONIC,
    CLOCK_MONOTONIC_RAW,
    CLOCK_MONOTONIC_COARSE,
    CLOCK_BOOTTIME,
    CLOCK_BOOTTIME_ALARM,
];
/// The calls whose third argument is a deadline if the second has `TIMER_ABSTIME`.
pub(in crate::tracer) const DEADLINE_CALLS: [c_long; 3] =
    [SYS_clock_nanosleep, SYS_timerfd_settime, SYS_timer_settime];

/// Returns by how many nanoseconds the job's `clock` is ahead of the kernel's.
pub(crate) fn clock_shift(clock: clockid_t) -> i64 {
    let is_shifted = SHIFTED_CLOCKS.contains(&clock);
    let shifts = CLOCK_SHIFTS.get().filter(|_| is_shifted);
    shifts.map_or(0, |it| it[usize::from(clock >= CLOCK_BOOTTIME)])
}

/// A time before the boot becomes the earliest one that does not disarm a timer.
fn shifted(time: Time, nanoseconds: i64) -> Time {
    let total =
        (i128::from(time.seconds) * SECOND + i128::from(time.fraction + nanoseconds)).max(1);
    Time {
        seconds: i64::try_from(total / SECOND).unwrap_or(i64::MAX),
        fraction: (total % SECOND) as i64,
    }
}

/// Converts the deadline of `call`.
pub(super) fn before(call: &mut Translated) -> io::Result<()> {
    let (tracee, arguments) = (call.tracee, call.original.arguments);
    let [first, flags] = [0, 1].map(|it| arguments[it] as c_int);
    let read = |name: &str| procfs::read_text(tracee.tid, name).unwrap_or_default();
    // Each case has the clock, the argument, and the number of times that it points to.
    let (clock, index, count) = match call.original.number {
        SYS_futex if flags & !FUTEX_PRIVATE_FLAG == FUTEX_WAIT_BITSET => {
            (Some(CLOCK_MONOTONIC as u64), 3, 1)
        }
        _ if flags & TIMER_ABSTIME == 0 => return Ok(()),
        SYS_clock_nanosleep => (Some(first as u64), 2, 1),
        SYS_timerfd_settime => {
            let info = read(&format!("fdinfo/{first}"));
            (procfs::field(&info, "clockid", 10), 2, 2)
        }
        SYS_timer_settime => {
            let timers = format!("\n{}", read("timers"));
            let timer = timers.split_once(&format!("\nID: {first}\n"));
            let clock = timer.and_then(|it| procfs::field(it.1, "ClockID", 10));
            (clock, 2, 2)
        }
        _ => return Ok(()),
    };
    let shift = clock.map_or(0, |it| clock_shift(it as clockid_t));
    if shift == 0 || arguments[index] == 0 {
        return Ok(());
    }
    let mut times = [Time::default(); 2];
    tracee.read_bytes(arguments[index], times[..count].as_mut_bytes())?;
    let deadline = &mut times[count - 1];
    // The kernel rejects an invalid time, and zero disarms a timer.
    if deadline.seconds >= 0
        && (0..SECOND as i64).contains(&deadline.fraction)
        && *deadline != Time::default()
    {
        *deadline = shifted(*deadline, -shift);
    }
    call.replace(index, &times)
}

/// Converts the time that `call` has read.
pub(super) fn after(call: &Translated, result: i64) -> io::Result<()> {
    let [clock, address, mark, ..] = call.original.arguments;
    let (tracee, shift) = (call.tracee, clock_shift(clock as clockid_t));
    let has_read = (call.original.number, result) == (SYS_clock_gettime, 0);
    if has_read && shift != 0 && mark != SHIFTED.into() {
        tracee.write(address, &shifted(tracee.read(address)?, shift))?;
    }
    Ok(())
}
