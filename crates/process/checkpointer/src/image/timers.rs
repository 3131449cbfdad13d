//! The interval timers and POSIX timers of a process.
//!
//! A `Batch` is a list of system calls that the paused process is made to run. `put` adds data for
//! those calls, and returns its address in the process.

use libc::*;
use serde::{Deserialize, Serialize};

use super::Resource;
use crate::container::nested_ids;
use crate::error::{Result, unsupported};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::{SignalEvent, Time, TimerSetting};
use crate::tracer::translation::{map_cpu_clock, restored as restored_id};
use crate::tracer::{Batch, Target};

/// The kernel assigns timer ids in sequence, so restoring one takes as many calls as its id.
const TIMER_ID_MAX: u64 = 50_000;
/// The flag bits of a CPU-time clock. Such a clock is negative, and encoded as `!id << 3 | flags`,
/// where `id` is that of the measured process or thread, or 0 for the caller.
const CLOCK_FLAGS: i32 = 0b111;
/// The flag of a CPU-time clock that measures a thread instead of a process.
const PER_THREAD: i32 = 0b100;
/// `CLOCK_THREAD_CPUTIME_ID` in the encoded form, with the id 0.
const CALLING_THREAD_CLOCK: i32 = -2;
const RESTORE: &str = "restore the program's timers";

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
    /// Captures the three interval timers and all POSIX timers of a paused process. `/proc` lists
    /// the POSIX timers, but only the process itself can read their remaining times.
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let mut timers = Timer::list(process)?;

        let mut batch = Batch::default();
        // Both calls store the setting through argument 1. `query` returns the address of that
        // output, which `batch.get` reads once the process has run the calls.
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

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        let mut batch = Batch::default();
        self.arm_interval_timers(&mut batch);
        self.create_posix_timers(&mut batch);
        process.run(&mut batch)
    }
}

impl Timers {
    /// Adds the calls to `batch` that arm the timers of `setitimer(2)`.
    fn arm_interval_timers(&self, batch: &mut Batch) {
        for (kind, mut setting) in (0..).zip(self.interval_timers) {
            // A periodic real-time timer shows no remaining time while its signal is pending.
            // Setting zero would disarm it, so start a new period instead.
            if kind == ITIMER_REAL as u64 && setting.remaining == Time::default() {
                setting.remaining = setting.interval;
            }
            let setting_address = batch.put(&setting);
            batch.call(RESTORE, SYS_setitimer, &[kind, setting_address]);
        }
    }

    /// Adds the calls to `batch` that create the POSIX timers with their former ids, and arm them.
    fn create_posix_timers(&self, batch: &mut Batch) {
        // `timer_create` needs an address for the new id, which is known and never read.
        let id_output = batch.put(&0_u64);
        let mut next_id = 0;
        for timer in &self.timers {
            // The kernel assigns ids in sequence, so temporary timers use up those in between.
            for skipped_id in next_id..timer.id {
                let default_event = 0;
                let arguments = [CLOCK_MONOTONIC as u64, default_event, id_output];
                batch.call(RESTORE, SYS_timer_create, &arguments);
                batch.call(RESTORE, SYS_timer_delete, &[skipped_id]);
            }
            timer.create_and_arm(batch, id_output);
            next_id = timer.id + 1;
        }
    }
}

impl Timer {
    /// Adds the calls to `batch` that restore this timer, whose id must be the next that the kernel
    /// assigns. The kernel stores that id at the address `id_output`.
    fn create_and_arm(&self, batch: &mut Batch, id_output: u64) {
        // Restored threads may have new ids, so convert that of the signaled thread, and the one
        // that is encoded in a CPU-time clock.
        let thread = restored_id(self.event.thread);
        let event = batch.put(&SignalEvent {
            thread: nested_ids::inner_id(thread).unwrap_or(thread),
            ..self.event
        });
        let setting = batch.put(&self.setting);
        let clock = map_cpu_clock(self.clock, restored_id) as u64;
        batch.call(RESTORE, SYS_timer_create, &[clock, event, id_output]);
        batch.call(RESTORE, SYS_timer_settime, &[self.id, 0, setting]);
    }

    /// Lists the POSIX timers of a paused process in ascending order of their ids, without their
    /// remaining times. Refuses the checkpoint for a timer that cannot be restored.
    fn list(process: &mut Target<'_>) -> Result<Vec<Self>> {
        // With a leading newline, the first entry starts with the same separator as the others.
        let listing = format!("\n{}", procfs::read_text(process.pid, "timers")?);
        let entries = listing.split("\nID: ").skip(1);
        let Some(mut timers) = entries.map(Self::parse).collect::<Option<Vec<_>>>() else {
            return unsupported("has a timer whose entry in /proc/PID/timers cannot be parsed");
        };
        // Restoring a timer takes as many calls as its id, so high ids are refused.
        if timers.iter().any(|timer| timer.id > TIMER_ID_MAX) {
            return unsupported("has created too many timers");
        }
        timers.sort_by_key(|timer| timer.id);

        let threads = process.tasks.threads(process.pid);
        for timer in &mut timers {
            timer.bind_clock_to_thread(&threads)?;
            timer.check_targets(&threads)?;
        }
        Ok(timers)
    }

    /// Prepares this timer for a restore, in which the main thread creates all timers. If its clock
    /// means "the CPU time of the calling thread", that is replaced with the clock of a specific
    /// one of the process's `threads`. Refuses the checkpoint if that thread is unknown.
    fn bind_clock_to_thread(&mut self, threads: &[Pid]) -> Result<()> {
        // This clock has two spellings. Only the encoded one has room for a thread id.
        if self.clock == CLOCK_THREAD_CPUTIME_ID {
            self.clock = CALLING_THREAD_CLOCK;
        }
        let measures_creator = self.measured_id() == Some(0) && self.clock & PER_THREAD != 0;
        if !measures_creator {
            return Ok(());
        }

        // The kernel does not show which thread has created the timer. Assume that it is the
        // signaled one, as in profilers.
        let signals_specific_thread = self.event.notification == SIGEV_THREAD_ID;
        let is_thread_known = signals_specific_thread || threads.len() <= 1;
        if !is_thread_known {
            return unsupported("has a timer for the CPU time of an unknown thread");
        }
        // Encode the signaled thread's id in place of the 0, and keep the flags.
        self.clock = (!self.event.thread << 3) | (self.clock & CLOCK_FLAGS);
        Ok(())
    }

    /// Returns the id of the process or thread whose CPU time the timer measures, which is 0 for
    /// the timer's creator. Returns `None` unless the clock is an encoded CPU-time clock.
    fn measured_id(&self) -> Option<Pid> {
        (self.clock < 0).then_some(!(self.clock >> 3))
    }

    /// Refuses the checkpoint if the timer signals, or measures the CPU time of, anything but its
    /// own process and the `threads` of that process.
    fn check_targets(&self, threads: &[Pid]) -> Result<()> {
        const EXITED: &str = "has a timer for a thread that has exited";
        // A process has the id of its main thread, so `threads` covers the process too.
        if !threads.contains(&self.event.thread) {
            return unsupported(EXITED);
        }
        match self.measured_id() {
            None | Some(0) => Ok(()),
            Some(id) if threads.contains(&id) => Ok(()),
            // The kernel permits a thread's clock only within the same process.
            Some(_) if self.clock & PER_THREAD != 0 => unsupported(EXITED),
            Some(_) => unsupported("has a timer for the CPU time of another process"),
        }
    }

    /// Parses an entry of `/proc/PID/timers`, without its leading `ID: `. The remaining lines look
    /// like `signal: 27/00ff`, `notify: signal/tid.8` and `ClockID: -2`.
    fn parse(text: &str) -> Option<Self> {
        // The value of each line is its last word.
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
        let bind = |target: &str, threads: &[Pid]| {
            let text = format!("3\nsignal: 27/00ff\nnotify: signal/{target}\nClockID: -2\n");
            let mut timer = Timer::parse(&text).unwrap();
            assert_eq!((timer.id, timer.event.value), (3, 255));
            timer
                .bind_clock_to_thread(threads)
                .and_then(|()| timer.check_targets(threads))
                .ok()
                .map(|()| !(timer.clock >> 3))
        };
        assert_eq!(bind("tid.8", &[7, 8]), Some(8));
        assert_eq!(bind("pid.7", &[7]), Some(7));
        assert_eq!(bind("pid.7", &[7, 8]), None);
        assert_eq!(bind("tid.8", &[7]), None);
    }

    #[test]
    fn a_refusal_distinguishes_another_process_from_an_exited_thread() {
        let check = |id: Pid, flags: i32| {
            let clock = (!id << 3) | flags;
            let text = format!("3\nsignal: 27/00ff\nnotify: signal/pid.7\nClockID: {clock}\n");
            format!("{:?}", Timer::parse(&text).unwrap().check_targets(&[7]))
        };
        assert_eq!(check(7, 2), "Ok(())");
        assert!(check(9, 2).contains("another process"));
        assert!(check(9, 2 | PER_THREAD).contains("thread that has exited"));
    }
}
