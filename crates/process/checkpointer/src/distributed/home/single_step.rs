//! Executes single instructions of a paused thread at home, while the pages stay on the nodes.
//!
//! Only the home can access memory that the program shares with other processes. Its kernel cannot
//! report an access to a page that is on a node, so each instruction is decoded, and its operands
//! are pinned before it runs.
//!
//! The *home* is the host of the original process, and the *nodes* run its threads. A *pin* brings
//! pages from the nodes, and keeps them at home. A *gather* moves all threads and pages there.
//!
//! **Invariant**: an instruction runs at home only while its code and its operands are pinned.

use libc::{SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGTRAP};

use super::signals::{Handling, mask_of};
use super::{ALL_SIGNALS, Home};
use crate::arch::instruction::{self, Effect};
use crate::distributed::syscall_buffers::{Buffer, reads};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, Stop};
use crate::tracer::{Host, ProcessTree, Tracee};

pub(super) const ACTION: &str = "execute an instruction for a thread";

/// The outcome of [`Home::step`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    Done,
    /// The instruction is a system call, and has not been executed.
    SystemCall,
    /// A process has sent this signal, which has not been delivered. The instruction has not run.
    Signaled(SignalInfo),
    /// The instruction needs all pages, or has raised a signal that it will raise again.
    NeedsAllPages,
}

impl Home {
    /// Executes the instruction with which the paused thread `tid` accesses a shared mapping.
    pub(super) fn access_shared_mapping(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
    ) -> Result<Handling> {
        // The kernel would reset the action of a blocked signal that an instruction raises.
        let raised: u64 = [SIGTRAP, SIGSEGV, SIGBUS, SIGILL, SIGFPE]
            .map(mask_of)
            .iter()
            .sum();
        let mask = ptrace::signal_mask(tid).context(ACTION)?;
        ptrace::set_signal_mask(tid, ALL_SIGNALS & !raised).context(ACTION)?;
        let step = self.step(tree, host, self.memory.tracee(tid))?;
        ptrace::set_signal_mask(tid, mask).context(ACTION)?;

        match step {
            Step::Done => Ok(Handling::Done),
            Step::Signaled(info) => {
                let thread = self.deputies.thread(tid).ok_or(Error::Gone)?;
                thread.signals.push(info);
                Ok(Handling::NeedsGather)
            }
            Step::SystemCall | Step::NeedsAllPages => Ok(Handling::NeedsGather),
        }
    }

    /// Executes the next instruction of the stopped `tracee`, which uses the address space of the
    /// distributed process. All threads must be paused, and `tracee` must not block SIGTRAP.
    pub(super) fn step(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tracee: Tracee,
    ) -> Result<Step> {
        let registers = ptrace::registers(tracee.tid).context(ACTION)?;
        let address = registers.instruction_pointer();
        let code = reads(address, instruction::BYTES_MAX as u64);
        let effect = self.with_pinned(tree, host, std::slice::from_ref(&code), |_| {
            let mut bytes = [0; instruction::BYTES_MAX];
            Ok(match tracee.read_bytes(address, &mut bytes) {
                Ok(()) => instruction::effect(&bytes, &registers),
                Err(_) => Effect::Unknown,
            })
        })?;
        let mut buffers: Vec<Buffer> = match effect {
            Effect::Accesses(operands) => operands,
            Effect::SystemCall => return Ok(Step::SystemCall),
            Effect::Unknown => return Ok(Step::NeedsAllPages),
        };
        buffers.push(code);
        self.with_pinned(tree, host, &buffers, |tree| step_pinned(tree, tracee.tid))
    }
}

/// Executes one instruction of thread `tid`, whose memory is pinned.
fn step_pinned(tree: &mut ProcessTree, tid: Pid) -> Result<Step> {
    loop {
        ptrace::step(tid).context(ACTION)?;
        // Any other stop is due to an earlier interrupt, and precedes the instruction.
        if let Stop::Signal(signal) = tree.events.wait_for(tid)? {
            let info = ptrace::signal_info(tid).context(ACTION)?;
            let is_sent = info.code <= 0;
            return Ok(match signal {
                SIGTRAP if info.code == libc::TRAP_TRACE => Step::Done,
                SIGTRAP | SIGSEGV | SIGBUS | SIGILL | SIGFPE if !is_sent => Step::NeedsAllPages,
                _ => Step::Signaled(info),
            });
        }
    }
}
