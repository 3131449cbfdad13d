//! The companion's event loop, which follows the program's threads and child processes.

mod allocations;
mod inject;
mod launch;
mod observed;
mod pause;
mod seccomp;
mod stop_signals;
mod syscalls;
mod tracee;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use serde::{Deserialize, Serialize};

use crate::distributed::Home;
use crate::error::{Context as _, Error, Result};
use crate::files::{FileCalls, FileId, Files};
use crate::image::{CpuTime, MappingFlags, Vdso};
use crate::memory::Progress;
use crate::sys::namespaces::Namespaces;
use crate::sys::ptrace::{self, Stop, Syscall};
use crate::sys::{self, Pid};
use crate::{CpuFeatures, procfs};
pub use allocations::{Allocations, Origin};
pub(crate) use inject::{Batch, Events, OVERFLOW, RESERVED, VDSO};
pub use launch::Launch;
pub(crate) use launch::{FIRST_PID, Skeleton, check_descriptors, install_filter, set_limits};
pub(crate) use observed::Observed;
pub(crate) use pause::TimedWait;
pub(crate) use tracee::Tracee;

/// If events follow each other within this time, the companion polls for the next one instead of
/// sleeping. Waking a sleeping core takes longer than most system calls.
const SPIN: Duration = Duration::from_micros(50);
/// If yielding takes this long, another thread needs the core. Sleeping then gets it back sooner,
/// so polling stops for [`SPIN_PAUSE`].
const TIME_SLICE: Duration = Duration::from_micros(500);
const SPIN_PAUSE: Duration = Duration::from_millis(500);
/// Time after the program's exit at which its remaining descendants are reported.
const ORPHAN_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of events between two checks of the caller's wake-up descriptor.
const EVENTS_PER_POLL: u32 = 32;

/// The storage and the surroundings of a [`Process`].
pub trait Host: plurix_undo::Host {
    /// Marks the start or the end of an operation that a file server can delay.
    fn set_waiting(&mut self, is_waiting: bool);

    /// Returns whether [`write_output`](Self::write_output) should be delayed.
    fn is_congested(&mut self) -> bool;

    /// Accepts bytes for standard output (`stream` 0) or standard error (`stream` 1).
    fn write_output(&mut self, stream: usize, bytes: &[u8], writer: Writer) -> Result<()>;

    /// Decides what the dynamic loader finds at `path`.
    fn library(&mut self, path: &Path) -> Result<Library>;
}

/// The thread that has written some output.
#[derive(Debug, Clone, Copy)]
pub struct Writer {
    /// The id of the thread.
    pub thread: i32,
    /// Whether the program has no other threads and no child processes.
    pub is_alone: bool,
}

/// What the dynamic loader finds at a path.
#[derive(Debug)]
pub enum Library {
    /// Whatever this host has there.
    OnHost,
    /// This file.
    Stored(OwnedFd),
    /// A directory.
    Directory,
    /// Nothing.
    Absent,
}

/// How the program has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The program has exited with this code.
    Code(i32),
    /// The program has crashed or has terminated itself with this signal.
    Signal(i32),
    /// The kernel or an unrelated process has terminated the program with this signal.
    Killed(i32),
}

/// The facts about a program that are fixed when it is executed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Executable {
    /// The target of `/proc/self/exe`.
    pub(crate) path: OsString,
    /// The code of the dynamic loader, if its files come from the [`Host`].
    pub(crate) loader: Range<u64>,
    pub(crate) vdso: Vdso,
    pub(crate) cpu: CpuFeatures,
    /// The distinct XSAVE layouts of the hosts that the process has been on.
    pub(crate) xsave: Vec<crate::xsave::Layout>,
    /// Whether the main thread has exited and is only kept for the other threads.
    pub(crate) has_main_exited: bool,
}

/// A traced thread of the program or of one of its descendants.
#[derive(Debug, Default)]
pub(crate) struct Task {
    pid: Pid,
    /// Whether the thread is stopped for a checkpoint.
    pub(crate) is_paused: bool,
    /// Whether a signal such as SIGSTOP has stopped the thread.
    is_suspended: bool,
    /// A system call whose result must be adjusted when it returns.
    pending: Option<Syscall>,
    /// A signal that has interrupted the vDSO, until its handler has ended.
    vdso_signal: Option<i32>,
    /// State that cannot be restored, phrased to follow "the program". New threads inherit it.
    obstacle: Option<String>,
    pub(crate) timed_wait: Option<TimedWait>,
    /// The system call that `restart_syscall` would continue.
    pub(crate) interrupted_call: i64,
    /// The CPU time that the thread has used before it was restored.
    pub(crate) cpu_time: CpuTime,
}

/// A running program. All methods must be called on the companion's main thread.
#[derive(Debug)]
pub struct Process {
    pub(crate) pid: Pid,
    pub(crate) namespaces: Namespaces,
    pub(crate) events: Events,
    pub(crate) tasks: BTreeMap<Pid, Task>,
    pub(crate) files: Files,
    pub(crate) file_calls: FileCalls,
    pub(crate) executable: Executable,
    pub(crate) observed: Observed,
    /// See [`set_mapping_flags`](Self::set_mapping_flags).
    pub(crate) mapping_flags: Option<MappingFlags>,
    /// Whether the last capture has failed.
    pub(crate) was_refused: bool,
    /// Number of programs that the process has executed. Each has its own address space.
    pub(crate) executions: u64,
    /// The code of the kernel's vDSO, in which no thread may be paused.
    pub(crate) kernel_code: Range<u64>,
    /// The standard streams that the [`Host`] serves.
    pub(crate) streams: [Option<FileId>; 3],
    /// The CPU time that the process and its children have used before it was restored.
    pub(crate) cpu_time: [CpuTime; 2],
    /// Set until all pages of a restored process are loaded.
    pub(crate) loading: Option<Arc<Progress>>,
    /// Set if the threads may run on other hosts.
    pub(crate) home: Option<Box<Home>>,
    /// Recorded only if the program is [profiled](Launch::is_profiling).
    pub(crate) allocations: Allocations,
    /// Threads that wait until all pages are loaded, each with a signal to deliver or zero.
    held: Vec<(Pid, i32)>,
    /// The latest signal that the process has received, and whether it came from outside.
    last_signal: (i32, bool),
    /// Set while a stop signal is pending: whether its sender has been examined.
    is_pending_examined: Option<bool>,
    /// The mask that was requested for each signalfd, by process and descriptor.
    signalfds: BTreeMap<(Pid, i32), u64>,
    exit: Option<Exit>,
    /// When to warn that the job waits for processes which outlive the program.
    report_orphans_at: Option<Instant>,
    /// The companion does not poll for events before this time, because all cores are busy.
    spin_after: Instant,
}

impl Process {
    /// Handles the program's events. Returns when the program and its descendants have ended, or
    /// with `None` when `wake` is readable.
    pub fn run(&mut self, host: &mut dyn Host, wake: BorrowedFd<'_>) -> Result<Option<Exit>> {
        let (mut handled, mut last_event, mut is_busy) = (0, Instant::now(), false);
        while !self.has_ended() {
            if self.home.as_ref().is_some_and(|it| it.is_due(self)) {
                match self.with_home(|home, process| home.run(process, host, wake)) {
                    Ok(true) => break,
                    result => ignore_gone(result.map(drop))?,
                }
                continue;
            }
            if self
                .report_orphans_at
                .take_if(|at| Instant::now() >= *at)
                .is_some()
                && let Some(tid) = self.tasks.keys().next()
            {
                let name = procfs::read_text(*tid, "comm").unwrap_or_default();
                host.warn(format!(
                    "the program has exited; waiting for the processes that it has left running \
                     ({})",
                    name.trim_end()
                ));
            }
            if self.loading.take_if(|it| it.is_complete()).is_some() {
                for (tid, signal) in std::mem::take(&mut self.held) {
                    ignore_gone(self.resume_task(tid, signal))?;
                }
            }
            let has_event = match self.events.next(false)? {
                Some((tid, stop)) => {
                    is_busy = last_event.elapsed() < 4 * SPIN;
                    ignore_gone(self.handle(host, tid, stop))?;
                    (handled, last_event) = (handled + 1, Instant::now());
                    true
                }
                None if is_busy && last_event.elapsed() < SPIN && last_event >= self.spin_after => {
                    std::thread::yield_now();
                    if last_event.elapsed() > TIME_SLICE {
                        self.spin_after = Instant::now() + SPIN_PAUSE;
                    }
                    continue;
                }
                None => false,
            };
            self.files.release_slack(host, self.has_ended())?;
            if (!has_event || handled % EVENTS_PER_POLL == 0) && self.poll(wake, !has_event)? {
                break;
            }
        }
        Ok(self.exit.filter(|_| self.has_ended()))
    }

    /// The descendants die with the companion, so they get to finish after a normal exit.
    fn has_ended(&self) -> bool {
        self.exit
            .is_some_and(|it| self.tasks.is_empty() || !matches!(it, Exit::Code(_)))
    }

    /// Returns whether `wake` is readable. If `should_block` is set, first waits until it is, or
    /// until a thread has an event.
    fn poll(&self, wake: BorrowedFd<'_>, should_block: bool) -> Result<bool> {
        let mut fds = [
            PollFd::new(&wake, PollFlags::IN),
            self.namespaces.poll_children(),
        ];
        let limit = self.home.as_ref().and_then(|it| it.retry_delay());
        let limit = limit.or(self.report_orphans_at.map(|_| ORPHAN_GRACE));
        let limit = limit.into_iter().chain(self.files.slack_delay()).min();
        let limit = limit.and_then(|it| it.try_into().ok());
        let timeout = (!should_block).then(Default::default).or(limit);
        rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref())).context("poll")?;
        self.namespaces.reset_children();
        Ok(!fds[0].revents().is_empty())
    }

    /// Sends `signal` to the program.
    pub fn signal(&self, signal: i32) {
        // The program may have exited.
        let _ = sys::kill(self.pid, signal);
    }

    /// Returns the program's changes to files.
    pub fn files(&mut self) -> &mut Files {
        &mut self.files
    }

    /// Returns the program's process id in the companion's namespace.
    #[must_use]
    pub fn id(&self) -> i32 {
        self.pid
    }

    /// Returns the state of thread `tid`, which may be new.
    pub(crate) fn task(&mut self, tid: Pid) -> &mut Task {
        self.tasks.entry(tid).or_insert_with(|| {
            let status = procfs::read_text(tid, "status").unwrap_or_default();
            Task {
                pid: procfs::field(&status, "Tgid", 10).map_or(tid, |it| it as Pid),
                ..Task::default()
            }
        })
    }

    /// Handles an event, and resumes the thread unless it must wait.
    pub(crate) fn handle(&mut self, host: &mut dyn Host, tid: Pid, stop: Stop) -> Result<()> {
        if let Stop::Exited(_) | Stop::Killed(_) = stop {
            self.on_exit(tid, stop);
            return Ok(());
        }
        let task = self.task(tid);
        task.is_suspended = stop == Stop::Suspended;
        let tracee = Tracee { tid, pid: task.pid };
        self.follow_vdso_signal(tracee, stop)?;
        let mut signal = 0;
        match stop {
            Stop::Suspended => return ptrace::listen(tid).context("suspend the program"),
            Stop::Seccomp => {
                host.set_waiting(true);
                let handled = self.on_selected_syscall(host, tracee);
                host.set_waiting(false);
                handled?;
            }
            Stop::Syscall => {
                let call = ptrace::syscall(tid).context("read a system call")?;
                self.task(tid).timed_wait.take_if(|it| it.is_over(&call));
                if call.has_returned() {
                    // This stop has canceled the interrupt, at which the call would be restarted.
                    if self.task(tid).timed_wait.is_some() {
                        ptrace::interrupt(tid).context("stop the program")?;
                    }
                    self.on_syscall_return(tracee, call.number)?;
                } else if self.loading.as_ref().is_some_and(|it| !it.admit(&call)) {
                    self.held.push((tid, 0));
                    return Ok(());
                }
            }
            Stop::Signal(number) => {
                self.hide_interruption(tracee)?;
                let info = ptrace::signal_info(tid).context("read a signal")?;
                if sys::stop_signals::intercept(&info) {
                    return self.resume_task(tid, 0);
                }
                if tracee.pid == self.pid {
                    // A sender outside the PID namespace has no id.
                    self.last_signal = (number, info[2] == libc::SI_USER && info[4] == 0);
                }
                // The kernel cannot write a signal frame to a page that is not loaded.
                if self.loading.is_some() {
                    self.held.push((tid, number));
                    return Ok(());
                }
                signal = number;
            }
            Stop::Interrupted => self.hide_interruption(tracee)?,
            Stop::Executed => {
                let former =
                    ptrace::child(tid).context("find the thread that has called execve")?;
                let obstacle = self.task(former).obstacle.take();
                self.tasks
                    .retain(|id, task| task.pid != tid && *id != former);
                self.task(tid).obstacle = obstacle;
                if tid == self.pid {
                    self.on_executed()?;
                }
            }
            Stop::Spawned => {
                // The child counts from now on, although its first event may come much later.
                let child = ptrace::child(tid).context("find a new thread")?;
                if procfs::read(child, "stat").is_ok_and(|it| !is_zombie(&it)) {
                    let inherited = self.task(tid).obstacle.clone();
                    let child = self.task(child);
                    child.obstacle = child.obstacle.take().or(inherited);
                }
            }
            Stop::Exited(_) | Stop::Killed(_) => {}
        }
        self.resume_task(tid, signal)
    }

    fn on_exit(&mut self, tid: Pid, stop: Stop) {
        self.tasks.remove(&tid);
        self.signalfds.retain(|(pid, _), _| *pid != tid);
        if tid != self.pid {
            return;
        }
        self.report_orphans_at = Some(Instant::now() + ORPHAN_GRACE);
        self.exit = match stop {
            Stop::Killed(signal) if self.last_signal == (signal, false) => {
                Some(Exit::Signal(signal))
            }
            Stop::Killed(libc::SIGKILL) => Some(Exit::Killed(libc::SIGKILL)),
            Stop::Killed(signal) => Some(Exit::Signal(signal)),
            Stop::Exited(code) => Some(Exit::Code(code)),
            _ => None,
        };
    }

    pub(crate) fn resume_task(&mut self, tid: Pid, signal: i32) -> Result<()> {
        let is_watched = |task: &Task| {
            task.pending.is_some() || task.timed_wait.is_some() || task.vdso_signal.is_some()
        };
        let stops = self.loading.is_some() || self.tasks.get(&tid).is_some_and(is_watched);
        ptrace::resume(tid, signal, stops).context("resume the program")
    }

    /// Returns the ids of the program's threads. The main thread is first.
    pub(crate) fn threads(&self) -> Vec<Pid> {
        let is_other = |(tid, task): &(&Pid, &Task)| task.pid == self.pid && **tid != self.pid;
        let others = self.tasks.iter().filter(is_other).map(|(tid, _)| *tid);
        std::iter::once(self.pid).chain(others).collect()
    }
}

/// Returns whether the contents of `/proc/PID/stat` describe a thread that has exited.
fn is_zombie(stat: &[u8]) -> bool {
    stat.rsplit(|it| *it == b')')
        .next()
        .is_some_and(|it| it.starts_with(b" Z") || it.starts_with(b" X"))
}

/// Ignores the death of a thread, which is reported by a later event.
pub(crate) fn ignore_gone(result: Result<()>) -> Result<()> {
    match result {
        Err(Error::Gone) => Ok(()),
        result => result,
    }
}
