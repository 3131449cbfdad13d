//! The state that the companion keeps about one process, as opposed to the whole job.

use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Allocations, Batch, Events, Observed, RESERVED, Tasks, Tracee};
use crate::error::{Context as _, Result};
use crate::files::{FileCalls, FileId, Files, Outcome};
use crate::image::{CpuTime, MappingFlags, Vdso};
use crate::sys::ptrace::{self, Syscall};
use crate::sys::{Pid, stub};
use crate::{CpuFeatures, procfs, xsave};

/// The program that one process executes.
#[derive(Debug, Default)]
pub(crate) struct Program {
    pub(crate) pid: Pid,
    pub(crate) executable: Executable,
    pub(crate) observed: Observed,
    /// See [`set_mapping_flags`](super::Process::set_mapping_flags).
    pub(crate) mapping_flags: Option<MappingFlags>,
    /// Whether the last capture has failed.
    pub(crate) was_refused: bool,
    /// Number of programs that the process has executed. Each has its own address space.
    pub(crate) executions: u64,
    /// The code of the kernel's vDSO, in which no thread may be paused.
    pub(crate) kernel_code: Range<u64>,
    /// The CPU time that the process and its children have used before it was restored.
    pub(crate) cpu_time: [CpuTime; 2],
    /// Recorded only if the program is [profiled](super::Launch::is_profiling).
    pub(crate) allocations: Allocations,
}

/// The facts about a program that are fixed when it is executed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Executable {
    /// The target of `/proc/self/exe`.
    pub(crate) path: OsString,
    /// The code of the dynamic loader, if its files come from the [`Host`](crate::Host).
    pub(crate) loader: Range<u64>,
    pub(crate) vdso: Vdso,
    pub(crate) cpu: CpuFeatures,
    /// The distinct XSAVE layouts of the hosts that the process has been on.
    pub(crate) xsave: Vec<xsave::Layout>,
    /// Whether the main thread has exited and is only kept for the other threads.
    pub(crate) has_main_exited: bool,
}

impl Program {
    /// Locates the dynamic loader of a new process, if it has one.
    pub(super) fn find_loader(&mut self) -> Result<()> {
        let (auxv, maps) = (procfs::read(self.pid, "auxv")?, procfs::maps(self.pid)?);
        let mut entries = auxv.as_chunks().0.chunks_exact(2);
        if let Some([_, base]) = entries.find(|it| it[0] == libc::AT_BASE.to_ne_bytes())
            && let Some(first) = maps.iter().find(|it| it.range.start.to_ne_bytes() == *base)
            && let Some(last) = maps.iter().rfind(|it| it.inode == first.inode)
        {
            self.executable.loader = first.range.start..last.range.end;
        }
        Ok(())
    }

    /// Prepares the new address space after the process has executed a program.
    pub(super) fn on_executed(&mut self, events: &mut Events) -> Result<()> {
        let main = Tracee::main(self.pid);
        events.install_stub(main)?;
        xsave::make_portable(main)?;
        let path = std::fs::read_link(format!("/proc/{}/exe", self.pid));
        let vdso = Vdso::find(main)?;
        self.kernel_code = vdso.range.clone();
        self.executable = Executable {
            path: path.unwrap_or_default().into(),
            vdso,
            cpu: CpuFeatures::of_host(),
            xsave: vec![xsave::HOST.clone()],
            ..Executable::default()
        };
        self.allocations = Default::default();
        (self.observed.memory, self.mapping_flags) = Default::default();
        self.executions += 1;
        Ok(())
    }

    /// Reports the executable's original path, although the process runs a copy.
    pub(super) fn read_link(&self, tracee: Tracee, call: &Syscall) -> Outcome {
        let arguments = &call.arguments[usize::from(call.number == libc::SYS_readlinkat)..];
        let path = tracee.read_path(arguments[0]).unwrap_or_default();
        let own = format!("/proc/{}/exe", self.pid);
        let target = self.executable.path.as_bytes();
        let target = &target[..target.len().min(arguments[2] as u32 as usize)];
        let is_own = path == Path::new("/proc/self/exe") || path == Path::new(&own);
        match is_own && tracee.write(arguments[1], target).is_ok() {
            true => Outcome::Return(target.len() as i64),
            false => Outcome::Proceed,
        }
    }

    /// Keeps the main thread asleep if it exits before the other threads. The kernel would
    /// otherwise deny access to the memory and the descriptors of the process.
    pub(super) fn exit_thread(&mut self, events: &mut Events, tracee: Tracee) -> Result<Outcome> {
        const ACTION: &str = "handle the exit of a thread";
        let threads = procfs::status(self.pid)?.threads;
        let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
        if tracee.tid == self.pid && threads > 1 {
            let mut batch = Batch::default();
            let get = libc::PR_GET_TID_ADDRESS as u64;
            let address = batch.query::<u64>(libc::SYS_prctl, &[get], 1);
            events.run(tracee, &mut batch)?;
            // Wake a thread that joins the main thread, as the kernel does on exit.
            let (address, mut batch) = (batch.get(address), Batch::default());
            if tracee.write(address, &0_u32).is_ok() {
                batch.try_call(libc::SYS_futex, &[address, libc::FUTEX_WAKE as u64, 1]);
                events.run(tracee, &mut batch)?;
            }
            ptrace::set_signal_mask(tracee.tid, !0).context(ACTION)?;
            (registers.rip, registers.orig_rax) = (RESERVED.start + stub::END, -1);
            self.executable.has_main_exited = true;
        } else if self.executable.has_main_exited && threads == 2 {
            registers.orig_rax = libc::SYS_exit_group;
        }
        ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        Ok(Outcome::Proceed)
    }
}

/// A process that is being captured or restored, with the state that the whole job shares.
pub(crate) struct Target<'a> {
    pub(crate) pid: Pid,
    pub(crate) program: &'a mut Program,
    pub(crate) tasks: &'a mut Tasks,
    pub(crate) events: &'a mut Events,
    pub(crate) files: &'a mut Files,
    pub(crate) file_calls: &'a mut FileCalls,
    pub(crate) streams: [Option<FileId>; 3],
    /// Whether the job runs in a user namespace of its own.
    pub(crate) is_unprivileged: bool,
}

impl Target<'_> {
    /// Runs `batch` in the main thread, which must be stopped.
    pub(crate) fn run(&mut self, batch: &mut Batch) -> Result<()> {
        self.events.run(Tracee::main(self.pid), batch)
    }
}
