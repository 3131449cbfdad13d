//! Preserves the start times and CPU times in `/proc/PID/stat`, which cannot be set.
//!
//! `psutil`, Java and lock files identify a process by its id and its start time, so they would
//! take a restored process for dead. While a process of a restored job has such a file open, its
//! threads therefore stop at each system call, and the companion corrects the text that they read.
//! It also [translates](super::translation) the ids in that file and in `status`.
//!
//! The *companion* is the Plurix process that traces the job. If a restore could not give a thread
//! its former id, the job still sees that *visible* id, while the kernel has another, *real* one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use libc::*;

use super::processes::Processes;
use super::task::Task;
use super::{Tasks, Tracee, translation};
use crate::arch::{self, Registers};
use crate::container::nested_ids;
use crate::error::{Context as _, Result};
use crate::image::{CpuTime, TICK};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::Buffer;
use crate::sys::ptrace::{self, Syscall};

/// Positions among the fields of a `stat` file that follow the name. See `proc_pid_stat(5)`.
const ID_FIELDS: [usize; 3] = [1, 2, 5];
const SESSION: usize = 3;
const CPU_TIMES: usize = 11;
const START_TIME: usize = 19;
const ACTION: &str = "correct the times in /proc";

/// Converts the kernel's id to the one that the job knows.
type IdConversion = fn(Pid) -> Pid;

/// The start times of a job's processes, in clock ticks since the boot of the job's first host.
#[derive(Debug, Default)]
pub(crate) struct StartTimes {
    /// The ticks by which the job's boot clock is ahead of the companion's.
    shift: i64,
    /// The original time of each restored process, by its id and the time that the kernel shows.
    original: BTreeMap<(Pid, u64), u64>,
}

impl StartTimes {
    /// Creates the times for a job whose boot clock is ahead by `shift` nanoseconds, which is a
    /// multiple of [`TICK`].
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

/// The corrected contents of a file, from which partial reads continue.
#[derive(Debug)]
pub(super) struct StatText {
    path: PathBuf,
    text: Vec<u8>,
}

/// Returns whether the contents of a file in `/proc` with this name need corrections.
fn needs_correction(path: &Path) -> bool {
    path.ends_with("stat") || (path.ends_with("status") && translation::translates_ids())
}

/// Converts the real id in `text` to the visible one.
fn convert_id(text: &str, to_visible: IdConversion) -> String {
    let visible = text.parse().map(to_visible);
    visible.map_or_else(|_| text.to_owned(), |it| it.to_string())
}

/// Translates the ids in the contents of a `status` file.
fn status_text(text: &str, visible_session: IdConversion) -> String {
    const IDS: [&str; 6] = ["Tgid", "Pid", "PPid", "NStgid", "NSpid", "NSpgid"];
    let convert = |line: &str| match line.split_once(":\t") {
        Some((name, id)) if IDS.contains(&name) => {
            format!("{name}:\t{}\n", convert_id(id, translation::visible))
        }
        Some(("NSsid", id)) => {
            format!("NSsid:\t{}\n", convert_id(id, visible_session))
        }
        _ => format!("{line}\n"),
    };
    text.lines().map(convert).collect()
}

/// Returns the path of descriptor `number` if that is the `stat` file of a process or a thread.
fn stat_path(tid: Pid, number: i32) -> Option<PathBuf> {
    let path = fs::read_link(format!("/proc/{tid}/fd/{number}")).ok()?;
    // `/proc/stat` describes the whole host.
    let is_of_task = path.starts_with("/proc") && path.parent()? != Path::new("/proc");
    (is_of_task && needs_correction(&path)).then_some(path)
}

impl Tasks {
    /// Records in `stat_files` whether process `pid` has a `/proc/PID/stat` file open, and under
    /// which descriptor. While it has, its threads stop at every system call, so that the tracer
    /// can correct the times and ids that they read after a restore.
    pub(super) fn update_stat_watch(&mut self, pid: Pid) {
        let is_stat_file = |number: &i32| stat_path(pid, *number).is_some();
        // If the known descriptor is still such a file, the scan of all descriptors is unnecessary.
        if self.stat_files.get(&pid).is_some_and(is_stat_file) {
            return;
        }
        let mut numbers =
            procfs::descriptors(pid).filter_map(|it| it.file_name().to_str()?.parse().ok());
        match numbers.find(is_stat_file) {
            Some(number) => self.stat_files.insert(pid, number),
            None => self.stat_files.remove(&pid),
        };
    }
}

impl StartTimes {
    /// Requests the result of `call` if it opens a file named `stat` after a restore.
    pub(super) fn before_open(&self, task: &mut Task, call: &Syscall) {
        let call = arch::to_portable(call);
        let [_, path, ..] = call.arguments;
        let is_restored_job = !self.original.is_empty();
        task.is_opening_stat = call.number == SYS_openat
            && is_restored_job
            && task
                .id
                .read_path(path)
                .is_ok_and(|it| needs_correction(&it));
    }

    /// Tracks the use of `/proc/PID/stat` files after a system call of `tracee` has returned. After
    /// a restore, the kernel's text has the wrong times and ids.
    ///
    /// Opening such a file makes all threads of the process stop at every call (they are
    /// *watched*). Reads then get a corrected text, and closing the last such file ends the watch.
    pub(super) fn follow_stat_file(
        &self,
        tasks: &mut Tasks,
        processes: &mut Processes,
        tracee: Tracee,
    ) -> Result<()> {
        let Tracee { tid, pid } = tracee;
        // `before_open` has set this flag at the call's entry, if the path names such a file.
        let was_opening_stat = std::mem::take(&mut tasks.get(tid).is_opening_stat);
        let is_watched = tasks.stat_files.contains_key(&pid);
        if is_watched {
            return self.after_watched_call(tasks, processes, tracee);
        }
        if was_opening_stat {
            start_watch_if_open(tasks, processes, tracee)?;
        }
        Ok(())
    }

    /// Handles the return of a system call in a process that has a `/proc/PID/stat` file open.
    /// Corrects what a read of that file has returned, so that it does not reveal a restore, and
    /// notices when the file is closed.
    fn after_watched_call(
        &self,
        tasks: &mut Tasks,
        processes: &Processes,
        tracee: Tracee,
    ) -> Result<()> {
        let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
        let call = Syscall::new(registers.syscall_number(), registers.arguments());
        match arch::to_portable(&call).number {
            SYS_read | SYS_pread64 | SYS_readv | SYS_preadv if registers.result() >= 0 => {
                // The kernel's result stands if the descriptor is another file, or if the process
                // that the file describes has just been reaped.
                let corrected = self.redo_read(tasks, processes, tracee, &registers);
                registers.set_result(corrected.unwrap_or(registers.result()));
                ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
            }
            // These calls may have closed the file.
            SYS_close | SYS_close_range | SYS_dup3 | SYS_execve => {
                tasks.update_stat_watch(tracee.pid);
            }
            _ => {}
        }
        Ok(())
    }

    /// Redoes a completed read of a `/proc/PID/stat` file with the corrected text, in which a
    /// restore is not visible. Overwrites the program's buffers, adjusts the file offset, and
    /// returns the new number of bytes.
    ///
    /// `registers` describe the completed call. Returns `None` if it has read another file, or if
    /// the text cannot be corrected.
    fn redo_read(
        &self,
        tasks: &mut Tasks,
        processes: &Processes,
        tracee: Tracee,
        registers: &Registers,
    ) -> Option<i64> {
        let [descriptor, _, _, pread_offset, ..] = registers.arguments();
        let path = stat_path(tracee.tid, descriptor as i32)?;
        // This duplicate shares its file offset with the program's descriptor.
        let mut file = tracee.descriptor(descriptor as i32).ok()?;
        let advances_offset = matches!(registers.syscall_number(), SYS_read | SYS_readv);
        let kernel_bytes = registers.result() as u64;
        let start = if advances_offset {
            file.stream_position().ok()?.checked_sub(kernel_bytes)?
        } else {
            pread_offset
        };

        // As in the kernel, a read at offset zero generates the text, and later reads continue in
        // that same text, so that the parts fit together. The record of the main thread keeps the
        // latest text for the whole process.
        let text = match tasks.get(tracee.pid).stat_text.take() {
            Some(previous) if start > 0 && previous.path == path => previous.text,
            _ => self.corrected_text(tasks, processes, tracee, &file, &path)?,
        };
        let unread = text.get(start as usize..).unwrap_or_default();
        let corrected_bytes = overwrite_read_buffers(tracee, registers, unread)?;
        if advances_offset {
            file.seek(SeekFrom::Start(start + corrected_bytes)).ok()?;
        }
        tasks.get(tracee.pid).stat_text = Some(StatText { path, text });
        Some(corrected_bytes as i64)
    }

    /// Returns the contents that a `/proc/PID/stat` or `status` `file`, which `reader` has open as
    /// `path`, would have if the job had never been restored: with the ids that the job knows and,
    /// in `stat`, the original start time and the CPU time from before the restore. Returns `None`
    /// if the file cannot be read or parsed.
    fn corrected_text(
        &self,
        tasks: &Tasks,
        processes: &Processes,
        reader: Tracee,
        file: &File,
        path: &Path,
    ) -> Option<Vec<u8>> {
        // The file's directory is named after the real id of the process or thread.
        let id_in_path = path.parent()?.file_name()?.to_str()?.parse().ok()?;
        // A container may have its own `/proc`, in which that is an inner id.
        let has_inner_ids = file.metadata().ok()?.dev() != fs::metadata("/proc").ok()?.dev();
        let (id, visible_session): (_, IdConversion) = if has_inner_ids {
            let threads = tasks.by_id.keys().copied();
            (
                nested_ids::outer_id(reader.tid, id_in_path, threads),
                |it| it,
            )
        } else {
            (id_in_path, translation::visible_session)
        };
        let contents = fs::read(procfs::path_of(file)).ok()?;
        if path.ends_with("status") {
            return Some(status_text(&String::from_utf8_lossy(&contents), visible_session).into());
        }

        let (name, kernel_fields) = split_stat(&contents)?;
        // Show the state `t` (stopped by a tracer) as `R` (running), because a thread would always
        // see `t` in its own file. A job control stop is `T`. All other fields are numbers.
        let is_suspended = tasks.by_id.get(&id).is_some_and(|task| task.is_suspended);
        let fields_text = kernel_fields.replace('t', if is_suspended { "T" } else { "R" });
        let mut fields = Vec::from_iter(fields_text.split(' ').map(str::to_owned));

        // Translate the ids of the parent, the process group, the foreground group and the session.
        for index in ID_FIELDS {
            fields[index] = convert_id(fields.get(index)?, translation::visible);
        }
        fields[SESSION] = convert_id(fields.get(SESSION)?, visible_session);
        // Correct the start time and, for a thread or process of the job, the CPU times.
        let start_time = fields.get_mut(START_TIME)?;
        let original_start_time = self.get(id, start_time.parse().ok()?);
        *start_time = original_start_time.to_string();
        if let Some(task) = tasks.by_id.get(&id) {
            add_earlier_cpu_time(&mut fields, task, processes, path)?;
        }

        // Reassemble the text. `name` includes the spaces around it.
        let visible_id = translation::visible(id_in_path).to_string();
        Some([visible_id.as_bytes(), name, fields.join(" ").as_bytes()].concat())
    }
}

/// Makes all threads in the process of `opener` stop at every system call, if the stopped thread
/// `opener` has succeeded in opening a `/proc/PID/stat` file.
fn start_watch_if_open(tasks: &mut Tasks, processes: &mut Processes, opener: Tracee) -> Result<()> {
    tasks.update_stat_watch(opener.pid);
    let is_open = tasks.stat_files.contains_key(&opener.pid);
    if !is_open {
        return Ok(());
    }
    // The watch applies to a thread only from its next resumption, so force the others to stop.
    for tid in tasks.threads(opener.pid) {
        if tid != opener.tid && !tasks.get(tid).is_paused {
            tasks.interrupt(processes, tid)?;
        }
    }
    Ok(())
}

/// Splits the `contents` of a `stat` file, which are `ID (NAME) FIELDS`. Returns the name with its
/// parentheses and the spaces around them, and the text of the fields.
fn split_stat(contents: &[u8]) -> Option<(&[u8], &str)> {
    let name_start = contents.iter().position(|byte| *byte == b' ')?;
    // The name may contain any byte, so find the last `)`.
    let fields_start = contents.iter().rposition(|byte| *byte == b')')? + ") ".len();
    let name = contents.get(name_start..fields_start)?;
    Some((name, str::from_utf8(&contents[fields_start..]).ok()?))
}

/// Replaces the bytes that a completed `read`, `readv` or similar call has stored in the program's
/// buffers with as much of `text` as fits. `registers` describe the call. Returns the new number of
/// bytes, or `None` if a buffer cannot be written.
fn overwrite_read_buffers(tracee: Tracee, registers: &Registers, text: &[u8]) -> Option<u64> {
    let [_, address, count, ..] = registers.arguments();
    let buffers = match registers.syscall_number() {
        SYS_read | SYS_pread64 => vec![Buffer {
            address,
            length: count,
        }],
        _ => Vec::from_iter(tracee.read_buffers(address, count)),
    };
    let capacity: u64 = buffers.iter().map(|buffer| buffer.length).sum();
    let new_length = (text.len() as u64).min(capacity);

    // If the kernel has stored more bytes than that, pad with zeros to erase them.
    let old_length = registers.result() as u64;
    let mut unwritten = text.to_vec();
    unwritten.resize(new_length.max(old_length) as usize, 0);
    for Buffer { address, length } in buffers {
        let bytes = unwritten.drain(..unwritten.len().min(length as usize));
        tracee.write(address, bytes.as_slice()).ok()?;
    }
    Some(new_length)
}

/// Adds the CPU time from before a restore, which the kernel does not know, to the `fields` of the
/// `stat` file at `path`, which describes `task` or its whole process. Returns `None` if the
/// process is unknown, or a field is not a number.
fn add_earlier_cpu_time(
    fields: &mut [String],
    task: &Task,
    processes: &Processes,
    path: &Path,
) -> Option<()> {
    let process = processes.by_id.get(&task.id.pid)?;
    let is_of_thread = path.iter().any(|name| name == "task");
    let own_time = if is_of_thread {
        task.cpu_time
    } else {
        process.cpu_time
    };
    // Each time has a user and a system part, which gives `utime`, `stime`, `cutime` and `cstime`.
    let earlier_ticks = [own_time, process.children_cpu_time]
        .into_iter()
        .flat_map(CpuTime::ticks);
    for (field, ticks) in fields[CPU_TIMES..].iter_mut().zip(earlier_ticks) {
        *field = (field.parse::<i64>().ok()? + ticks).to_string();
    }
    Some(())
}
