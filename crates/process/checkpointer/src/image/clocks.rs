//! The clocks of a process, which must not run backwards when it is restored.
//!
//! The monotonic clocks start at each host's boot. A time namespace or the companion shifts them,
//! so that they show the failure as a period in which the process did not run. The CPU-time clocks
//! restart at zero, so the companion adds the saved times to the results of the system calls that
//! read them.

use std::io;
use std::ops::Add;

use libc::*;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::Resource;
use crate::error::Result;
use crate::sys::abi::Time;
use crate::sys::ptrace::Syscall;
use crate::sys::{Pid, namespaces};
use crate::tracer::translation::clock_shift;
use crate::tracer::{Batch, Target, Tracee};

const SECOND: i64 = 1_000_000_000;
const MICROSECOND: i64 = 1000;
/// The unit of `times(2)`, in nanoseconds.
pub(crate) const TICK: i64 = SECOND / 100;

/// CPU time in user mode and in the kernel, in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CpuTime([i64; 2]);

impl CpuTime {
    /// Adds time in user mode.
    pub(crate) fn add_user(&mut self, nanoseconds: u64) {
        self.0[0] += nanoseconds as i64;
    }

    /// Converts both times to clock ticks. Rounding up keeps the clocks monotonic.
    pub(crate) fn ticks(self) -> [i64; 2] {
        self.0.map(|it| (it + TICK - 1) / TICK)
    }

    /// Adds a call that reads the CPU time of `who`. The returned function extracts the result.
    pub(super) fn query(batch: &mut Batch, who: c_int) -> impl Fn(&Batch) -> Self + use<> {
        let address = batch.query::<rusage>(SYS_getrusage, &[who as u64], 1);
        move |batch| {
            let times: [Time; 2] = batch.get(address);
            Self(times.map(|it| it.seconds * SECOND + it.fraction * MICROSECOND))
        }
    }
}

impl Add for CpuTime {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self([0, 1].map(|it| self.0[it] + other.0[it]))
    }
}

/// The values of a process's clocks at a checkpoint, in nanoseconds.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Clocks {
    realtime: i64,
    /// The monotonic clock and the boot clock.
    monotonic: [i64; 2],
    /// The CPU time of the process and of its children.
    cpu_time: [CpuTime; 2],
}

fn now(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    time.tv_sec * SECOND + time.tv_nsec
}

/// Reads this process's monotonic clock and boot clock, in nanoseconds.
pub(crate) fn monotonic_clocks() -> [i64; 2] {
    [ClockId::Monotonic, ClockId::Boottime].map(now)
}

impl Clocks {
    /// Returns by how much the restored process's monotonic clocks are ahead of the companion's.
    pub(super) fn shifts(&self) -> [i64; 2] {
        let elapsed = (now(ClockId::Realtime) - self.realtime).max(0);
        let own = monotonic_clocks();
        let [monotonic, boot] = [0, 1].map(|it| self.monotonic[it] + elapsed - own[it]);
        // Without a time namespace, a shift slows the clocks down. The same boot needs none.
        let is_negligible = |it: &i64| (-SECOND..=elapsed.min(SECOND)).contains(it);
        if !namespaces::is_isolated() && [monotonic, boot].iter().all(is_negligible) {
            return [0; 2];
        }
        // Start times are in whole ticks, and must be convertible between the two boot clocks.
        [monotonic, boot + (-boot).rem_euclid(TICK)]
    }
}

impl Resource for Clocks {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let mut batch = Batch::default();
        let ids = [CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_BOOTTIME];
        let clocks = ids.map(|it| batch.query::<timespec>(SYS_clock_gettime, &[it as u64], 1));
        let usage = [RUSAGE_SELF, RUSAGE_CHILDREN].map(|who| CpuTime::query(&mut batch, who));
        process.run(&mut batch)?;
        let clocks = clocks.map(|it| batch.get::<Time>(it));
        let [realtime, monotonic @ ..] = clocks.map(|it| it.seconds * SECOND + it.fraction);
        Ok(Self {
            realtime,
            monotonic: [0, 1].map(|it| monotonic[it] + clock_shift(ids[it + 1])),
            cpu_time: [0, 1].map(|it| usage[it](&batch) + process.state.cpu_time[it]),
        })
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        process.state.cpu_time = self.cpu_time;
        Ok(())
    }
}

/// Adds the CPU time before the restore to the output of a successful system `call`.
pub(crate) fn add_cpu_time(
    process: &Target<'_>,
    tracee: Tracee,
    call: &Syscall,
    result: i64,
) -> io::Result<()> {
    let [which, address, ..] = call.arguments;
    let [own, children] = process.state.cpu_time;
    let of_thread = |tid: Pid| {
        let task = process.tasks.by_id.get(&tid);
        task.map(|it| it.cpu_time).unwrap_or_default()
    };
    let advance = |address: u64, unit: i64, nanoseconds: i64| {
        let Time { seconds, fraction } = tracee.read(address)?;
        let total = seconds * SECOND + fraction * unit + nanoseconds;
        tracee.write(address, &[total / SECOND, total % SECOND / unit])
    };
    match (call.number, which as c_int) {
        (SYS_wait4, _) => {
            let time = process.state.exited_children.get(&(result as Pid));
            let CpuTime([user, system]) = time.copied().unwrap_or_default();
            advance(call.arguments[3], MICROSECOND, user)?;
            advance(call.arguments[3] + 16, MICROSECOND, system)
        }
        (SYS_times, _) if which == 0 => Ok(()),
        (SYS_times, _) => {
            let mut ticks: [i64; 4] = tracee.read(which)?;
            let earlier = own.ticks().into_iter().chain(children.ticks());
            std::iter::zip(&mut ticks, earlier).for_each(|(it, time)| *it += time);
            tracee.write(which, &ticks)
        }
        (SYS_getrusage, who) => {
            let CpuTime([user, system]) = match who {
                RUSAGE_SELF => own,
                RUSAGE_CHILDREN => children,
                _ => of_thread(tracee.tid),
            };
            advance(address, MICROSECOND, user)?;
            advance(address + 16, MICROSECOND, system)
        }
        (_, clock) => {
            // A negative id has the complement of a process or thread id, and a thread flag.
            let CpuTime([user, system]) = match (clock, !(clock >> 3), clock & 4 != 0) {
                (CLOCK_PROCESS_CPUTIME_ID, ..) | (_, 0, false) => own,
                (CLOCK_THREAD_CPUTIME_ID, ..) | (_, 0, true) => of_thread(tracee.tid),
                (_, tid, true) => of_thread(tid),
                (_, pid, false) if pid == process.pid => own,
                _ => CpuTime::default(),
            };
            advance(address, 1, user + system)
        }
    }
}
