//! The interval timers and POSIX timers of a process.

use libc::*;
use serde::{Deserialize, Serialize};

use super::Resource;
use crate::error::{Result, unsupported};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::{SignalEvent, Time, TimerSetting};
use crate::tracer::translation::{map_cpu_clock, restored};
use crate::tracer::{Batch, Target};

/// The kernel assigns timer ids in sequence, so restoring one takes as many calls as its id.
const TIMER_ID_MAX: u64 = 50_000;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Timers {
    /// The timers of `setitimer(2)`, by their kind.
    interval_timers: [TimerSetting; 3],
    /// In ascending order of their ids.
    timers: Vec<Timer>,
}

/// A timer from `timer_create(2)`.
#[derive(Debug, Serialize, Deserialize)]
struct Timer {
    id: u64,
    clock: i32,
    event: SignalEvent,
    setting: TimerSetting,
}

impl Resource for Timers {
    /// Lists the POSIX timers in `/proc`, and makes the process report the setting of each timer.
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let listing = format!("\n{}", procfs::read_text(process.pid, "timers")?);
        let parse = |text| Timer::parse(text).filter(|it| it.id <= TIMER_ID_MAX);
        let timers: Option<Vec<_>> = listing.split("\nID: ").skip(1).map(parse).collect();
        let Some(mut timers) = timers else {
            return unsupported("has created too many timers");
        };
        timers.sort_by_key(|it| it.id);
        let threads = process.tasks.threads(process.pid);
        for timer in &mut timers {
            timer.resolve(&threads)?;
        }

        let mut batch = Batch::default();
        let mut query = |call, id| batch.query::<TimerSetting>(call, &[id], 1);
        let kinds = [ITIMER_REAL, ITIMER_VIRTUAL, ITIMER_PROF];
        let interval_timers = kinds.map(|kind| query(SYS_getitimer, kind as u64));
        let settings = Vec::from_iter(timers.iter().map(|it| query(SYS_timer_gettime, it.id)));
        process.run(&mut batch)?;
        for (timer, setting) in timers.iter_mut().zip(settings) {
            timer.setting = batch.get(setting);
        }
        Ok(Self {
            interval_timers: interval_timers.map(|it| batch.get(it)),
            timers,
        })
    }

    /// Arms the interval timers, and then creates and arms the POSIX timers with their former ids.
    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        const ACTION: &str = "restore the program's timers";
        let mut batch = Batch::default();
        for (kind, mut setting) in (0..).zip(self.interval_timers) {
            // This timer stands at zero while its signal is pending, which would disarm it.
            if kind == ITIMER_REAL as u64 && setting.remaining == Time::default() {
                setting.remaining = setting.interval;
            }
            let setting = batch.put(&setting);
            batch.call(ACTION, SYS_setitimer, &[kind, setting]);
        }

        // The kernel assigns ids in sequence, so temporary timers use up those in between.
        let mut next_id = 0;
        let created = batch.put(&0_u64);
        for timer in &self.timers {
            for unused in next_id..timer.id {
                let arguments = [CLOCK_MONOTONIC as u64, 0, created];
                batch.call(ACTION, SYS_timer_create, &arguments);
                batch.call(ACTION, SYS_timer_delete, &[unused]);
            }
            let thread = restored(timer.event.thread);
            let event = batch.put(&SignalEvent {
                thread,
                ..timer.event
            });
            let setting = batch.put(&timer.setting);
            let clock = map_cpu_clock(timer.clock, restored) as u64;
            batch.call(ACTION, SYS_timer_create, &[clock, event, created]);
            batch.call(ACTION, SYS_timer_settime, &[timer.id, 0, setting]);
            next_id = timer.id + 1;
        }
        process.run(&mut batch)
    }
}

impl Timer {
    /// Checks that the threads which the timer refers to are among `threads`, and makes its clock
    /// independent of the thread that creates the timer.
    fn resolve(&mut self, threads: &[Pid]) -> Result<()> {
        // A CPU-time clock has the complement of an id, zero for the caller, above three flag bits.
        const FLAGS: i32 = 0b111;
        const PER_THREAD: i32 = 0b100;
        const CALLING_THREAD_CLOCK: i32 = -2;
        let target = self.event.thread;
        if self.clock == CLOCK_THREAD_CPUTIME_ID {
            self.clock = CALLING_THREAD_CLOCK;
        }
        let is_cpu_clock = self.clock < 0;
        let mut owner = if is_cpu_clock { !(self.clock >> 3) } else { 0 };
        if is_cpu_clock && owner == 0 && self.clock & PER_THREAD != 0 {
            // The kernel does not show the creator. Profilers signal the thread that they measure.
            if threads.len() > 1 && self.event.notification != SIGEV_THREAD_ID {
                return unsupported("has a timer for the CPU time of an unknown thread");
            }
            owner = target;
            self.clock = (!owner << 3) | (self.clock & FLAGS);
        }
        if !threads.contains(&target) || (owner != 0 && !threads.contains(&owner)) {
            return unsupported("has a timer for a thread that has exited");
        }
        Ok(())
    }

    /// Parses an entry of `/proc/PID/timers`, without its leading `ID: `. The remaining lines look
    /// like `signal: 27/00ff`, `notify: signal/tid.8` and `ClockID: -2`.
    fn parse(text: &str) -> Option<Self> {
        let mut values = text.lines().filter_map(|it| it.rsplit(' ').next());
        let id = values.next()?.parse().ok()?;
        let (signal, value) = values.next()?.split_once('/')?;
        let (kind, target) = values.next()?.split_once('.')?;
        let notification = match kind {
            "none/pid" => SIGEV_NONE,
            "signal/tid" => SIGEV_THREAD_ID,
            _ => SIGEV_SIGNAL,
        };
        Some(Self {
            id,
            clock: values.next()?.parse().ok()?,
            event: SignalEvent {
                value: u64::from_str_radix(value, 16).ok()?,
                signal: signal.parse().ok()?,
                notification,
                thread: target.parse().ok()?,
                ..SignalEvent::default()
            },
            setting: TimerSetting::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_of_the_calling_thread_is_bound_to_the_signaled_thread() {
        let resolve = |target: &str, threads: &[Pid]| {
            let text = format!("3\nsignal: 27/00ff\nnotify: signal/{target}\nClockID: -2\n");
            let mut timer = Timer::parse(&text).unwrap();
            assert_eq!((timer.id, timer.event.value), (3, 255));
            timer.resolve(threads).ok().map(|()| !(timer.clock >> 3))
        };
        assert_eq!(resolve("tid.8", &[7, 8]), Some(8));
        assert_eq!(resolve("pid.7", &[7]), Some(7));
        assert_eq!(resolve("pid.7", &[7, 8]), None);
        assert_eq!(resolve("tid.8", &[7]), None);
    }
}
