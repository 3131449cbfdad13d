//! Preserves the start times in `/proc/PID/stat`, which the kernel offers no way to set.
//!
//! `psutil`, Java and lock files identify a process by its id and its start time, so they would
//! take a restored process for dead. A restored thread that opens such a file therefore stops at
//! its next system calls, and the companion corrects the text that they read.

use std::collections::BTreeMap;
use std::fs;

use super::{Process, Tracee};
use crate::error::{Context as _, Result};
use crate::image::TICK;
use crate::procfs;
use crate::sys::Pid;
use crate::sys::ptrace::{self, Syscall};

/// Number of system calls that are watched after the file was opened or read.
const WATCHED_CALLS: u8 = 64;
/// The position of the start time among the fields after the name.
const FIELD: usize = 19;
const ACTION: &str = "correct the start time of a process";

/// The start times of a job's processes, in clock ticks since the boot of the job's first host.
#[derive(Debug, Default)]
pub(crate) struct StartTimes {
    /// The ticks by which the job's boot clock is ahead of the companion's.
    shift: i64,
    /// The original time of each restored process, by its id and the time that the kernel shows.
    original: BTreeMap<(Pid, u64), u64>,
}

impl StartTimes {
    /// `shift` is that of the boot clock in nanoseconds, and a multiple of [`TICK`].
    pub(super) fn new(shift: i64) -> Self {
        Self {
            shift: shift / TICK,
            original: BTreeMap::new(),
        }
    }

    /// Returns the start time that the job sees for `pid`, if the companion sees `ticks`.
    pub(crate) fn get(&self, pid: Pid, ticks: u64) -> u64 {
        let shown = ticks.wrapping_add_signed(self.shift);
        *self.original.get(&(pid, shown)).unwrap_or(&shown)
    }

    /// Makes the job see `original` as the start time of `pid`.
    pub(crate) fn restore(&mut self, pid: Pid, original: u64) -> Result<()> {
        let shown = self.get(pid, procfs::stat(pid)?.starttime);
        self.original.insert((pid, shown), original);
        Ok(())
    }

    /// Corrects the `line` of a restored process. It does not grow, because the time decreases.
    fn correct(&self, line: &[u8]) -> Option<Vec<u8>> {
        let (head, tail) = line.split_at_checked(line.iter().rposition(|it| *it == b')')? + 2)?;
        let pid = str::from_utf8(head.split(|it| *it == b' ').next()?).ok()?;
        let mut fields = Vec::from_iter(str::from_utf8(tail).ok()?.split(' '));
        let key = (pid.parse().ok()?, fields.get(FIELD)?.parse().ok()?);
        let original = self.original.get(&key)?.min(&key.1).to_string();
        fields[FIELD] = &original;
        Some([head, fields.join(" ").as_bytes()].concat())
    }
}

impl Process {
    /// Watches all threads, because a checkpoint may have come between an `open` and a `read`.
    pub(super) fn watch_open_stat_files(&mut self) {
        (self.tasks.by_id.values_mut()).for_each(|it| it.stat_calls = WATCHED_CALLS);
    }

    /// Starts to watch a thread if `call` opens a file named `stat`.
    pub(super) fn watch_stat_file(&mut self, tracee: Tracee, call: &Syscall) {
        let path = call.arguments[usize::from(call.number == libc::SYS_openat)];
        if matches!(call.number, libc::SYS_open | libc::SYS_openat)
            && !self.start_times.original.is_empty()
            && tracee.read_path(path).is_ok_and(|it| it.ends_with("stat"))
        {
            self.tasks.get(tracee.tid).stat_calls = WATCHED_CALLS;
        }
    }

    /// Corrects the result of a system call that has returned, if it has read a start time.
    pub(super) fn correct_stat_file(&mut self, tracee: Tracee) -> Result<()> {
        let task = self.tasks.get(tracee.tid);
        if task.stat_calls == 0 {
            return Ok(());
        }
        task.stat_calls -= 1;
        let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
        let [file, buffer, ..] = registers.arguments();
        if matches!(registers.orig_rax, libc::SYS_read | libc::SYS_pread64)
            && registers.rax > 0
            && let Ok(path) = fs::read_link(format!("/proc/{}/fd/{}", tracee.tid, file as i32))
            && path.starts_with("/proc")
            && path.ends_with("stat")
        {
            task.stat_calls = WATCHED_CALLS;
            let mut line = vec![0; registers.rax as usize];
            tracee.read_bytes(buffer, &mut line).context(ACTION)?;
            if let Some(mut corrected) = self.start_times.correct(&line) {
                registers.rax = corrected.len() as i64;
                corrected.resize(line.len(), 0);
                tracee.write(buffer, &corrected[..]).context(ACTION)?;
                ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
            }
        }
        Ok(())
    }
}
