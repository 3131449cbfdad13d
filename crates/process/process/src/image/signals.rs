//! The signal handlers, pending signals and timers of a process.

use libc::*;
use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::ptrace::{self, SignalInfo};
use crate::sys::stop_signals::is_external;
use crate::tracer::{Batch, Process, Tracee};

/// The kernel assigns timer ids in sequence, so restoring one takes as many calls as its id.
const TIMER_ID_MAX: u64 = 50_000;
/// Maximum length of a signal queue, so that its restore fits into a [`Batch`].
const PENDING_MAX: usize = 20_000;

/// The interval and the remaining time of a timer: an `itimerval` or an `itimerspec`.
type Setting = [u64; 4];

/// The signal state that the threads of a process share.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Signals {
    /// The kernel's `struct sigaction` of each of the [`catchable`] signals.
    actions: Vec<[u64; 4]>,
    pending: Vec<SignalInfo>,
    interval_timers: [Setting; 3],
    /// In ascending order of their ids.
    timers: Vec<Timer>,
}

/// A timer from `timer_create(2)`.
#[derive(Debug, Serialize, Deserialize)]
struct Timer {
    id: u64,
    clock: i32,
    /// The start of a `struct sigevent`: the value, the signal and notification type, and a thread.
    event: [u64; 3],
    setting: Setting,
}

fn catchable() -> impl Iterator<Item = u64> {
    (1..=64)
        .filter(|it| ![SIGKILL, SIGSTOP].contains(it))
        .map(|it| it as u64)
}

/// Returns the signal queue of thread `tid`, or the one that it shares with the other threads.
pub(super) fn pending_signals(tid: Pid, is_shared: bool) -> Result<Vec<SignalInfo>> {
    let queue = ptrace::pending_signals(tid, is_shared).context("read pending signals")?;
    match queue.len() {
        ..=PENDING_MAX => Ok(queue),
        count => Err(Error::Unsupported(format!("has {count} pending signals"))),
    }
}

impl Timer {
    /// Checks that the threads which the timer refers to are among `threads`, and makes its clock
    /// independent of the thread that creates the timer.
    fn resolve(&mut self, threads: &[Pid]) -> Result<()> {
        // A CPU-time clock has the complement of an id, zero for the caller, above three flag bits.
        const PER_THREAD: i32 = 4;
        let target = self.event[2] as Pid;
        if self.clock == CLOCK_THREAD_CPUTIME_ID {
            self.clock = -2;
        }
        let mut owner = if self.clock < 0 {
            !(self.clock >> 3)
        } else {
            0
        };
        if self.clock < 0 && owner == 0 && self.clock & PER_THREAD != 0 {
            // The kernel does not show the creator. Profilers signal the thread that they measure.
            if threads.len() > 1 && self.event[1] >> 32 != SIGEV_THREAD_ID as u64 {
                let text = "has a timer for the CPU time of an unknown thread";
                return Err(Error::Unsupported(text.to_owned()));
            }
            (owner, self.clock) = (target, !target << 3 | self.clock & 7);
        }
        match threads.contains(&target) && (owner == 0 || threads.contains(&owner)) {
            true => Ok(()),
            false => Err(Error::Unsupported(
                "has a timer for a thread that has exited".to_owned(),
            )),
        }
    }

    /// Parses an entry of `/proc/PID/timers`, without its leading `ID: `.
    fn parse(text: &str) -> Option<Self> {
        let mut values = text.lines().filter_map(|it| it.rsplit(' ').next());
        let (id, (signal, value)) = (
            values.next()?.parse().ok()?,
            values.next()?.split_once('/')?,
        );
        let (kind, target) = values.next()?.split_once('.')?;
        let notification = match kind {
            "none/pid" => SIGEV_NONE,
            "signal/tid" => SIGEV_THREAD_ID,
            _ => SIGEV_SIGNAL,
        };
        let signal = signal.parse::<u64>().ok()? | (notification as u64) << 32;
        Some(Self {
            id,
            clock: values.next()?.parse().ok()?,
            event: [
                u64::from_str_radix(value, 16).ok()?,
                signal,
                target.parse().ok()?,
            ],
            setting: [0; 4],
        })
    }
}

impl Signals {
    pub(super) fn capture(process: &mut Process) -> Result<Self> {
        let listing = procfs::read_text(process.pid, "timers")?;
        let parse = |text| Timer::parse(text).filter(|it| it.id <= TIMER_ID_MAX);
        let timers: Option<Vec<_>> = format!("\n{listing}")
            .split("\nID: ")
            .skip(1)
            .map(parse)
            .collect();
        let unsupported = || Error::Unsupported("has created too many timers".to_owned());
        let mut timers = timers.ok_or_else(unsupported)?;
        timers.sort_by_key(|it| it.id);
        let threads = process.threads();
        timers.iter_mut().try_for_each(|it| it.resolve(&threads))?;

        let mut batch = Batch::default();
        let mut query =
            |call, arguments: &[u64], position| batch.query::<Setting>(call, arguments, position);
        let actions: Vec<_> = catchable()
            .map(|it| query(SYS_rt_sigaction, &[it, 0, 0, 8], 2))
            .collect();
        let interval_timers = [0, 1, 2].map(|it| query(SYS_getitimer, &[it], 1));
        let settings: Vec<_> = timers
            .iter()
            .map(|it| query(SYS_timer_gettime, &[it.id], 1))
            .collect();
        process.events.run(Tracee::main(process.pid), &mut batch)?;
        for (timer, setting) in timers.iter_mut().zip(settings) {
            timer.setting = batch.get(setting);
        }
        Ok(Self {
            actions: actions.into_iter().map(|it| batch.get(it)).collect(),
            // Read after the timers, so that the signal of a timer that expires now is not lost.
            pending: pending_signals(process.pid, true)?,
            interval_timers: interval_timers.map(|it| batch.get(it)),
            timers,
        })
    }

    /// Restores the state. All threads must exist, because a timer may signal one of them.
    pub(super) fn restore(&self, process: &mut Process) -> Result<()> {
        const ACTION: &str = "restore the program's signal handlers and timers";
        let mut batch = Batch::default();
        for (signal, action) in catchable().zip(&self.actions) {
            let action = batch.put(action);
            batch.call(ACTION, SYS_rt_sigaction, &[signal, action, 0, 8]);
        }
        for info in self.pending.iter().filter(|it| !is_external(it)) {
            let arguments = [process.pid as u64, info[0] as u64, batch.put(info)];
            batch.call(ACTION, SYS_rt_sigqueueinfo, &arguments);
        }
        for (kind, mut setting) in (0..).zip(self.interval_timers) {
            // This timer stands at zero while its signal is pending, which would disarm it.
            if kind == ITIMER_REAL as u64 && setting[2..] == [0, 0] {
                setting.copy_within(..2, 2);
            }
            let setting = batch.put(&setting);
            batch.call(ACTION, SYS_setitimer, &[kind, setting]);
        }
        let (mut next_id, created) = (0, batch.put(&0_u64));
        for timer in &self.timers {
            for unused in next_id..timer.id {
                batch.call(
                    ACTION,
                    SYS_timer_create,
                    &[CLOCK_MONOTONIC as u64, 0, created],
                );
                batch.call(ACTION, SYS_timer_delete, &[unused]);
            }
            let event = batch.put(&[&timer.event[..], &[0; 5]].concat()[..]);
            let setting = batch.put(&timer.setting);
            batch.call(
                ACTION,
                SYS_timer_create,
                &[timer.clock as u64, event, created],
            );
            batch.call(ACTION, SYS_timer_settime, &[timer.id, 0, setting]);
            next_id = timer.id + 1;
        }
        process.events.run(Tracee::main(process.pid), &mut batch)
    }
}
