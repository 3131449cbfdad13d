//! Stops all threads for a checkpoint, without the program noticing.

use std::time::{Duration, Instant};

use super::{Host, Process, Tracee, ignore_gone};
use crate::distributed::Home;
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::ptrace::{self, ERESTART_RESTARTBLOCK, ERESTARTNOHAND, Registers, Stop, Syscall};

/// A blocking system call that the kernel does not restart after a stop, or would restart with its
/// whole timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedWait {
    number: i64,
    /// When the call was first interrupted.
    since: Instant,
}

impl TimedWait {
    /// Returns whether the call has ended, given the thread's next system call stop.
    pub(super) fn is_over(&self, call: &Syscall) -> bool {
        match call.has_returned() {
            true => call.number != -i64::from(libc::EINTR),
            false => call.number != self.number,
        }
    }
}

/// If a stop makes the current system call fail with `EINTR`, returns its timeout and the result
/// that it has when the timeout expires.
fn timeout(tracee: Tracee, registers: &Registers) -> Option<(Duration, i64)> {
    let read = |address| match tracee.read::<[u64; 2]>(address) {
        Ok([seconds, nanoseconds]) => Duration::new(seconds, nanoseconds as u32),
        Err(_) => Duration::MAX,
    };
    let again = -i64::from(libc::EAGAIN);
    Some(match registers.orig_rax {
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => {
            let milliseconds = u64::try_from(registers.r10 as i32);
            (milliseconds.map_or(Duration::MAX, Duration::from_millis), 0)
        }
        libc::SYS_epoll_pwait2 => (read(registers.r10), 0),
        libc::SYS_rt_sigtimedwait => (read(registers.rdx), again),
        libc::SYS_semop => (Duration::MAX, again),
        libc::SYS_semtimedop => (read(registers.r10), again),
        _ => return None,
    })
}

impl Process {
    /// Stops all threads of the program until [`resume`](Self::resume) is called.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if no checkpoint can be taken now. The program then keeps running.
    pub fn pause(&mut self, host: &mut dyn Host) -> Result<()> {
        // Check first, because a stop cuts a blocking write to a pipe or a socket short.
        self.check_children()?;
        self.check_descriptors()?;
        if self.with_home(|home, process| home.pause(process, host))? {
            return Ok(());
        }
        self.pause_locally(host)
    }

    /// Stops the threads while all of them run in this process.
    pub(crate) fn pause_locally(&mut self, host: &mut dyn Host) -> Result<()> {
        let paused = self.stop_threads(host).and_then(|()| self.check_children());
        let paused = paused.and_then(|()| self.check_vdso_signals());
        let paused = paused.and_then(|()| self.check_threads());
        if paused.is_err() {
            self.resume()?;
        }
        paused
    }

    /// Notes when a signal interrupts the vDSO, and when its handler has ended. The signal is
    /// blocked in between.
    pub(super) fn follow_vdso_signal(&mut self, tracee: Tracee, stop: Stop) -> Result<()> {
        const ACTION: &str = "follow a signal handler";
        let mut current = self.task(tracee.tid).vdso_signal;
        if let Some(signal) = current
            && ptrace::signal_mask(tracee.tid).context(ACTION)? >> (signal - 1) & 1 == 0
        {
            current = None;
        }
        if let (None, Stop::Signal(signal)) = (current, stop) {
            let instruction = ptrace::registers(tracee.tid).context(ACTION)?.rip;
            current = self.kernel_code.contains(&instruction).then_some(signal);
        }
        self.task(tracee.tid).vdso_signal = current;
        Ok(())
    }

    /// Checks that no paused thread will return to the vDSO, whose code a restore replaces.
    fn check_vdso_signals(&mut self) -> Result<()> {
        for tid in self.threads() {
            self.follow_vdso_signal(Tracee { tid, pid: self.pid }, Stop::Interrupted)?;
            if self.task(tid).vdso_signal.is_some() {
                let text = "is in a signal handler that has interrupted the reading of a clock";
                return Err(Error::Unsupported(text.to_owned()));
            }
        }
        Ok(())
    }

    /// Checks that the paused program has not been killed. Otherwise, memory that was read during
    /// the pause may be incomplete.
    pub fn check_paused(&self) -> Result<()> {
        ptrace::registers(self.pid)
            .map(drop)
            .context("inspect the program")
    }

    /// Resumes the threads after [`pause`](Self::pause). Does nothing if they are running.
    pub fn resume(&mut self) -> Result<()> {
        if self.is_distributed() {
            return self.with_home(Home::resume);
        }
        for tid in self.threads() {
            let task = self.tasks.get_mut(&tid);
            if task.is_some_and(|it| std::mem::take(&mut it.is_paused)) {
                ignore_gone(self.resume_task(tid, 0))?;
            }
        }
        Ok(())
    }

    pub(crate) fn check_children(&self) -> Result<()> {
        let unsupported = |text: &str| Err(Error::Unsupported(text.to_owned()));
        if self.exit.is_some() {
            return Err(Error::Gone);
        }
        self.check_obstacles()?;
        if self.loading.is_some() {
            return unsupported("is still being restored");
        }
        if self.tasks.values().any(|task| task.is_suspended) {
            return unsupported("is stopped by a signal");
        }
        let running = self.tasks.values().find(|task| task.pid != self.pid);
        // A child that has exited is no longer traced, but its parent may still wait for it.
        let child = running.map(|task| task.pid).or_else(|| {
            self.threads().into_iter().find_map(|tid| {
                let children = procfs::read_text(self.pid, &format!("task/{tid}/children"));
                children.ok()?.split(' ').next()?.parse::<Pid>().ok()
            })
        });
        child.map_or(Ok(()), |child| {
            let name = procfs::read_text(child, "comm").unwrap_or_default();
            unsupported(&format!("has a child process ({})", name.trim_end()))
        })
    }

    fn stop_threads(&mut self, host: &mut dyn Host) -> Result<()> {
        let interrupt = |tid| ignore_gone(ptrace::interrupt(tid).context("stop the program"));
        self.threads().into_iter().try_for_each(interrupt)?;
        let pid = self.pid;
        loop {
            if self.exit.is_some()
                || self
                    .tasks
                    .values()
                    .any(|it| it.pid != pid || it.is_suspended)
            {
                // A thread may wait for its new child, and would not stop until the child exits.
                return self.check_children();
            }
            if self.tasks.values().all(|task| task.is_paused) {
                // A thread that was just created is unknown until its first event.
                let status = procfs::read_text(pid, "status")?;
                if procfs::field(&status, "Threads", 10) == Some(self.tasks.len() as u64) {
                    return Ok(());
                }
            }
            let Some((tid, stop)) = self.events.next(true)? else {
                continue;
            };
            // The code of the vDSO differs between kernels, so a thread must leave it first.
            if stop == Stop::Interrupted
                && self.task(tid).pid == pid
                && ptrace::registers(tid).is_ok_and(|it| !self.kernel_code.contains(&it.rip))
            {
                self.task(tid).is_paused = true;
                ignore_gone(self.hide_interruption(Tracee { tid, pid }))?;
                continue;
            }
            ignore_gone(self.handle(host, tid, stop))?;
            if self.tasks.get(&tid).is_some_and(|task| task.pid == pid) {
                if stop == Stop::Interrupted {
                    // Let the thread advance before it is interrupted again.
                    std::thread::sleep(Duration::from_micros(1));
                }
                interrupt(tid)?;
            }
        }
    }

    /// Makes a system call that a stop has interrupted continue, unless a signal handler runs.
    pub(crate) fn hide_interruption(&mut self, tracee: Tracee) -> Result<()> {
        const ACTION: &str = "restart a system call";
        self.examine_pending(tracee)?;
        let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
        let (task, number) = (self.task(tracee.tid), registers.orig_rax);
        if registers.rax == -ERESTART_RESTARTBLOCK && number != libc::SYS_restart_syscall {
            task.interrupted_call = number;
        }
        if registers.rax == -i64::from(libc::EINTR)
            && let Some((timeout, expired)) = timeout(tracee, &registers)
        {
            let since = Instant::now();
            let wait = *task.timed_wait.get_or_insert(TimedWait { number, since });
            registers.rax = -ERESTARTNOHAND;
            // Otherwise frequent checkpoints would prevent the timeout forever.
            if wait.since.elapsed() >= timeout {
                (registers.rax, task.timed_wait) = (expired, None);
            }
            ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        }
        Ok(())
    }
}
