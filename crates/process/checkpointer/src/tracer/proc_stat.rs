//! Preserves the start times and CPU times in `/proc/PID/stat`, which cannot be set.
//!
//! `psutil`, Java and lock files identify a process by its id and its start time, so they would
//! take a restored process for dead. While a process of a restored job has such a file open, its
//! threads therefore stop at each system call, and the companion corrects the text that they read.
//! It also [translates](super::translation) the ids in that file and in `status`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};

use libc::*;

use super::processes::Processes;
use super::task::Task;
use super::{Tasks, Tracee, translation};
use crate::arch::Registers;
use crate::error::{Context as _, Result};
use crate::image::{CpuTime, TICK};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::ptrace::{self, Syscall};

/// Positions among the fields after the name.
const IDS: [usize; 4] = [1, 2, 3, 5];
const CPU_TIMES: usize = 11;
const START_TIME: usize = 19;
const ACTION: &str = "correct the times in /proc";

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
}

fn is_corrected(path: &Path) -> bool {
    path.ends_with("stat") || path.ends_with("status") && translation::is_active()
}

/// Converts the real id in `text` to the visible one.
fn translate(text: &str) -> String {
    let visible = text.parse().map(translation::visible);
    visible.map_or_else(|_| text.to_owned(), |it| it.to_string())
}

/// Translates the ids in the contents of a `status` file.
fn status_text(text: &str) -> String {
    const IDS: [&str; 7] = ["Tgid", "Pid", "PPid", "NStgid", "NSpid", "NSpgid", "NSsid"];
    let convert = |line: &str| match line.split_once(":\t") {
        Some((name, id)) if IDS.contains(&name) => format!("{name}:\t{}\n", translate(id)),
        _ => format!("{line}\n"),
    };
    text.lines().map(convert).collect()
}

/// Returns the path of descriptor `number` if that is the `stat` file of a process or a thread.
fn stat_path(tid: Pid, number: i32) -> Option<PathBuf> {
    let path = fs::read_link(format!("/proc/{tid}/fd/{number}")).ok()?;
    (path.strip_prefix("/proc").ok()?.parent()?.file_name()).filter(|_| is_corrected(&path))?;
    Some(path)
}

impl Tasks {
    /// Watches the threads of process `pid` if it has a `stat` file open, and otherwise ends that.
    pub(super) fn find_stat_file(&mut self, pid: Pid) {
        let all = std::iter::once(pid).flat_map(procfs::descriptors);
        let all = all.filter_map(|it| it.file_name().to_str()?.parse().ok());
        let mut numbers = self.stat_files.remove(&pid).into_iter().chain(all);
        let found = numbers.find(|it| stat_path(pid, *it).is_some());
        self.stat_files.extend(found.map(|it| (pid, it)));
    }
}

impl StartTimes {
    /// Requests the result of `call` if it opens a file named `stat` after a restore.
    pub(super) fn before_open(&self, task: &mut Task, call: &Syscall) {
        let path = call.arguments[usize::from(call.number == SYS_openat)];
        task.is_opening_stat = matches!(call.number, SYS_open | SYS_openat)
            && !self.original.is_empty()
            && task.id.read_path(path).is_ok_and(|it| is_corrected(&it));
    }

    /// Follows a system call that has returned, if it may have used a `stat` file.
    pub(super) fn follow_stat_file(
        &self,
        tasks: &mut Tasks,
        processes: &mut Processes,
        tracee: Tracee,
    ) -> Result<()> {
        let Tracee { tid, pid } = tracee;
        let has_opened = std::mem::take(&mut tasks.get(tid).is_opening_stat);
        if tasks.stat_files.contains_key(&pid) {
            let mut registers = ptrace::registers(tid).context(ACTION)?;
            match registers.syscall_number() {
                SYS_read | SYS_pread64 | SYS_readv | SYS_preadv if registers.result() >= 0 => {
                    // If the file's process has just been reaped, the kernel's text remains.
                    let result = self.read_stat(tasks, processes, tracee, &registers);
                    registers.set_result(result.unwrap_or(registers.result()));
                    ptrace::set_registers(tid, registers).context(ACTION)?;
                }
                SYS_close | SYS_close_range | SYS_dup2 | SYS_dup3 | SYS_execve => {
                    tasks.find_stat_file(pid);
                }
                _ => {}
            }
        } else if has_opened {
            tasks.find_stat_file(pid);
            // The other threads are watched from their next stop.
            for other in tasks.threads(pid) {
                let is_running = other != tid && !tasks.get(other).is_paused;
                if is_running && tasks.stat_files.contains_key(&pid) {
                    tasks.interrupt(processes, other)?;
                }
            }
        }
        Ok(())
    }

    /// Repeats a completed read with the corrected text, and returns the new result.
    fn read_stat(
        &self,
        tasks: &mut Tasks,
        processes: &Processes,
        tracee: Tracee,
        registers: &Registers,
    ) -> Option<i64> {
        let [number, address, count, offset, ..] = registers.arguments();
        let path = stat_path(tracee.tid, number as i32)?;
        let mut file = tracee.descriptor(number as i32).ok()?;
        let is_sequential = matches!(registers.syscall_number(), SYS_read | SYS_readv);
        let start = match is_sequential {
            true => (file.stream_position().ok()?).checked_sub(registers.result() as u64)?,
            false => offset,
        };
        // As in the kernel, partial reads continue the text that the first one has generated.
        let text = match tasks.get(tracee.pid).stat_text.take() {
            Some((old, text)) if start > 0 && old == path => text,
            _ => self.stat_text(tasks, processes, &path)?,
        };
        let buffers: Vec<[u64; 2]> = match registers.syscall_number() {
            SYS_read | SYS_pread64 => vec![[address, count]],
            _ => Vec::from_iter((0..count).map_while(|it| tracee.read(address + 16 * it).ok())),
        };
        let mut rest = text.get(start as usize..).unwrap_or_default().to_vec();
        let result = (rest.len() as u64).min(buffers.iter().map(|it| it[1]).sum());
        // Zeros replace the end of the kernel's text if that was longer.
        rest.resize(result.max(registers.result() as u64) as usize, 0);
        for [address, length] in buffers {
            let bytes = rest.drain(..rest.len().min(length as usize));
            tracee.write(address, bytes.as_slice()).ok()?;
        }
        if is_sequential {
            file.seek(SeekFrom::Start(start + result)).ok()?;
        }
        tasks.get(tracee.pid).stat_text = Some((path, text));
        Some(result as i64)
    }

    /// Returns what the `stat` file at `path` would contain without any restore.
    fn stat_text(&self, tasks: &Tasks, processes: &Processes, path: &Path) -> Option<Vec<u8>> {
        let id = path.parent()?.file_name()?.to_str()?.parse().ok()?;
        let line = fs::read(path).ok()?;
        if path.ends_with("status") {
            return Some(status_text(&String::from_utf8_lossy(&line)).into());
        }
        let (head, tail) = line.split_at_checked(line.iter().rposition(|it| *it == b')')? + 2)?;
        // The state `t` is a stop for the tracer, which a reader of its own file would always see.
        let tail = str::from_utf8(tail).ok()?.replace('t', "R");
        let mut fields = Vec::from_iter(tail.split(' ').map(str::to_owned));
        for index in IDS {
            fields[index] = translate(fields.get(index)?);
        }
        let start = fields.get_mut(START_TIME)?;
        *start = self.get(id, start.parse().ok()?).to_string();
        if let Some(task) = tasks.by_id.get(&id) {
            let mut times = processes.by_id.get(&task.id.pid)?.cpu_time;
            if path.iter().any(|it| it == "task") {
                times[0] = task.cpu_time;
            }
            let earlier = times.into_iter().flat_map(CpuTime::ticks);
            for (field, ticks) in fields[CPU_TIMES..].iter_mut().zip(earlier) {
                *field = (field.parse::<i64>().ok()? + ticks).to_string();
            }
        }
        let id = translation::visible(id).to_string();
        let name = &head[head.iter().position(|it| *it == b' ')?..];
        Some([id.as_bytes(), name, fields.join(" ").as_bytes()].concat())
    }
}
