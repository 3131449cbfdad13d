//! The clocks of a process, which must not run backwards when it is restored.
//!
//! The monotonic clocks start at each host's boot. A time namespace or the companion shifts them,
//! so that the downtime looks like a suspension of the host: `CLOCK_MONOTONIC` excludes it, and no
//! timeout expires while a job is queued. `CLOCK_BOOTTIME` includes it, so the boot time, from
//! which programs derive the start times of processes, does not change.
//!
//! The CPU-time clocks restart at zero, so the companion adds the saved times to the results of the
//! system calls that read them. The *companion* is the Plurix process that traces the program.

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
const NANOSECOND: i64 = 1;
/// The unit of `times(2)`, in nanoseconds.
pub(crate) const TICK: i64 = SECOND / 100;
/// The index of the output pointer among the arguments of `clock_gettime` and `getrusage`.
const OUTPUT_ARGUMENT: usize = 1;
/// The process or thread id with which a [`CpuClock`] refers to the caller.
const CALLER: Pid = 0;

/// CPU time in user mode and in the kernel, in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CpuTime {
    user: i64,
    system: i64,
}

impl CpuTime {
    /// Adds time in user mode.
    pub(crate) fn add_user(&mut self, nanoseconds: u64) {
        self.user += nanoseconds as i64;
    }

    /// Converts both times to clock ticks. Rounding up keeps the clocks monotonic.
    pub(crate) fn ticks(self) -> [i64; 2] {
        [self.user, self.system].map(|it| (it + TICK - 1) / TICK)
    }

    /// Adds a call that reads the CPU time of `who`. The returned function extracts the result.
    pub(super) fn query(batch: &mut Batch, who: c_int) -> impl Fn(&Batch) -> Self + use<> {
        let address = batch.query::<rusage>(SYS_getrusage, &[who as u64], OUTPUT_ARGUMENT);
        move |batch| {
            let times: [Time; 2] = batch.get(address);
            let [user, system] = times.map(|it| it.seconds * SECOND + it.fraction * MICROSECOND);
            Self { user, system }
        }
    }
}

impl Add for CpuTime {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            user: self.user + other.user,
            system: self.system + other.system,
        }
    }
}

/// The values of a process's clocks at a checkpoint, in nanoseconds.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Clocks {
    realtime: i64,
    monotonic: i64,
    boot: i64,
    /// The CPU time of the process and of its children.
    cpu_time: [CpuTime; 2],
}

/// Reads one of this process's clocks, in nanoseconds.
fn now(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    time.tv_sec * SECOND + time.tv_nsec
}

/// Reads this process's monotonic clock and boot clock, in nanoseconds.
pub(crate) fn monotonic_clocks() -> [i64; 2] {
    [ClockId::Monotonic, ClockId::Boottime].map(now)
}

impl Clocks {
    /// Returns the nanoseconds that a restore must add to this host's monotonic clock and boot
    /// clock, so that the program sees them continue from their saved values.
    pub(super) fn shifts(&self) -> [i64; 2] {
        // The downtime is the wall-clock time since the checkpoint.
        let downtime = (now(ClockId::Realtime) - self.realtime).max(0);
        let [host_monotonic, host_boot] = monotonic_clocks();
        let monotonic_shift = self.monotonic - host_monotonic;
        let boot_shift = self.boot + downtime - host_boot;

        // Omitting a negative shift makes a clock jump ahead. Omitting a positive one sets it back,
        // which only the boot clock tolerates, as far as it has advanced during the downtime.
        let is_monotonic_negligible = (-SECOND..=0).contains(&monotonic_shift);
        let is_boot_negligible = (-SECOND..=downtime.min(SECOND)).contains(&boot_shift);
        // Without a time namespace, a shift turns each read of a clock into a system call.
        if is_monotonic_negligible && is_boot_negligible && !namespaces::is_isolated() {
            return [0; 2];
        }

        // The start times of processes are whole ticks of the boot clock. Round its shift up to a
        // whole tick, so that they can be converted exactly.
        let to_next_tick = (-boot_shift).rem_euclid(TICK);
        [monotonic_shift, boot_shift + to_next_tick]
    }
}

impl Resource for Clocks {
    /// Reads the clocks and the CPU times inside the process, as the program sees them.
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let mut batch = Batch::default();
        // `batch.query` adds a system call for the process to run, and returns the address of its
        // output buffer.
        let [realtime, monotonic, boot] =
            [CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_BOOTTIME].map(|clock| {
                batch.query::<timespec>(SYS_clock_gettime, &[clock as u64], OUTPUT_ARGUMENT)
            });
        // These two return closures that read the result from the batch after it has run.
        let read_own_time = CpuTime::query(&mut batch, RUSAGE_SELF);
        let read_children_time = CpuTime::query(&mut batch, RUSAGE_CHILDREN);
        process.run(&mut batch)?;

        let nanoseconds = |address| {
            let time: Time = batch.get(address);
            time.seconds * SECOND + time.fraction
        };
        // The kernel's values lack two things that the tracer adds for the program: the CPU time
        // from before the last restore, and the shift that keeps the clocks monotonic across hosts.
        let own_earlier = process.state.cpu_time;
        let children_earlier = process.state.children_cpu_time;
        Ok(Self {
            realtime: nanoseconds(realtime),
            monotonic: nanoseconds(monotonic) + clock_shift(CLOCK_MONOTONIC),
            boot: nanoseconds(boot) + clock_shift(CLOCK_BOOTTIME),
            cpu_time: [
                read_own_time(&batch) + own_earlier,
                read_children_time(&batch) + children_earlier,
            ],
        })
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        [process.state.cpu_time, process.state.children_cpu_time] = self.cpu_time;
        Ok(())
    }
}

/// Corrects the output of a successful system `call` of `tracee` that reports CPU time. The
/// kernel's counters restart at zero in a restored process, so this adds the time that was used
/// before the restore. `result` is the call's return value.
pub(crate) fn add_cpu_time(
    process: &Target<'_>,
    tracee: Tracee,
    call: &Syscall,
    result: i64,
) -> io::Result<()> {
    let earlier_of_process = process.state.cpu_time;
    let earlier_of_children = process.state.children_cpu_time;
    let earlier_of_thread = |tid: Pid| {
        let task = process.tasks.by_id.get(&tid);
        task.map(|it| it.cpu_time).unwrap_or_default()
    };
    match call.number {
        SYS_wait4 => {
            // The result is the id of the child.
            let [_pid, _status, _options, usage, ..] = call.arguments;
            let earlier_of_child = process.state.exited_children.get(&(result as Pid));
            add_to_rusage(tracee, usage, earlier_of_child.copied().unwrap_or_default())
        }
        SYS_times => {
            let [buffer, ..] = call.arguments;
            add_to_tms(tracee, buffer, earlier_of_process, earlier_of_children)
        }
        SYS_getrusage => {
            let [who, usage, ..] = call.arguments;
            let earlier = match who as c_int {
                RUSAGE_SELF => earlier_of_process,
                RUSAGE_CHILDREN => earlier_of_children,
                _ => earlier_of_thread(tracee.tid),
            };
            add_to_rusage(tracee, usage, earlier)
        }
        // This is `clock_gettime`.
        _ => {
            let [clock, time, ..] = call.arguments;
            let earlier = match CpuClock::decode(clock as clockid_t) {
                CpuClock::Thread(CALLER) => earlier_of_thread(tracee.tid),
                CpuClock::Thread(tid) => earlier_of_thread(tid),
                CpuClock::Process(pid) if pid == CALLER || pid == process.pid => earlier_of_process,
                // The clocks of other processes are not corrected.
                CpuClock::Process(_) => CpuTime::default(),
            };
            add_to_time(tracee, time, NANOSECOND, earlier.user + earlier.system)
        }
    }
}

/// Adds the CPU times of a process (`own`) and of its `children` to the `struct tms` at `address`
/// in `tracee`. Does nothing for a null pointer, because the buffer of `times(2)` is optional.
fn add_to_tms(tracee: Tracee, address: u64, own: CpuTime, children: CpuTime) -> io::Result<()> {
    if address == 0 {
        return Ok(());
    }
    // The fields are the user and system times of the process, then those of its children.
    let mut fields: [i64; 4] = tracee.read(address)?;
    let added = own.ticks().into_iter().chain(children.ticks());
    for (field, ticks) in fields.iter_mut().zip(added) {
        *field += ticks;
    }
    tracee.write(address, &fields)
}

/// Adds `time` to the `struct rusage` at `address`, which starts with two `timeval`s.
fn add_to_rusage(tracee: Tracee, address: u64, time: CpuTime) -> io::Result<()> {
    add_to_time(tracee, address, MICROSECOND, time.user)?;
    add_to_time(
        tracee,
        address + size_of::<Time>() as u64,
        MICROSECOND,
        time.system,
    )
}

/// Adds `nanoseconds` to the `timespec` or `timeval` at `address`, whose fraction has `unit`.
fn add_to_time(tracee: Tracee, address: u64, unit: i64, nanoseconds: i64) -> io::Result<()> {
    let Time { seconds, fraction } = tracee.read(address)?;
    let total = seconds * SECOND + fraction * unit + nanoseconds;
    tracee.write(address, &[total / SECOND, total % SECOND / unit])
}

/// Whose CPU time a clock measures.
#[derive(Debug, PartialEq, Eq)]
enum CpuClock {
    Process(Pid),
    Thread(Pid),
}

impl CpuClock {
    /// Returns whose CPU time `clock` measures. Apart from the two constants, the kernel encodes
    /// such a clock as `!id << 3 | flags`, where `id` is a process or thread id.
    fn decode(clock: clockid_t) -> Self {
        const PER_THREAD: clockid_t = 4;
        let id = !(clock >> 3);
        match clock {
            CLOCK_PROCESS_CPUTIME_ID => Self::Process(CALLER),
            CLOCK_THREAD_CPUTIME_ID => Self::Thread(CALLER),
            _ if clock & PER_THREAD != 0 => Self::Thread(id),
            _ => Self::Process(id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_clock_names_its_process_or_thread() {
        for (clock, expected) in [
            (CLOCK_PROCESS_CPUTIME_ID, CpuClock::Process(0)),
            (CLOCK_THREAD_CPUTIME_ID, CpuClock::Thread(0)),
            (-6, CpuClock::Process(0)),
            (-2, CpuClock::Thread(0)),
            (!7 << 3 | 2, CpuClock::Process(7)),
            (!7 << 3 | 6, CpuClock::Thread(7)),
        ] {
            assert_eq!(CpuClock::decode(clock), expected, "{clock}");
        }
    }
}
