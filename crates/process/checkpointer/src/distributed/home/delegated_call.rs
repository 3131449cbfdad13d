//! The state of the system calls that are being [delegated](super::syscall_delegation).
//!
//! A *deputy* is a thread of the original process. It executes the system calls of its thread,
//! which runs on a *node*. A call's *plan* lists its buffers, and a *pin* brings their pages from
//! the nodes and keeps them here.

use std::collections::BTreeMap;
use std::ops::Range;

use plurix_coherence::{Cache, Claim, Micros, Pages, PinId};

use super::syscall_delegation::ACTION;
use super::syscall_plan::Plan;
use super::{HomeOptions, memory};
use crate::arch::{Context, legacy_syscalls};
use crate::distributed::IMMEDIATELY;
use crate::distributed::layout::Layout;
use crate::distributed::message::Call;
use crate::distributed::syscall_buffers::Buffer;
use crate::error::{Context as _, Error, Result};
use crate::sys::{Pid, ptrace};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waiting for the deputy to stop, and for a time.
    Waiting {
        until: Micros,
    },
    /// Waiting for the pages of the call's buffers.
    Pinning,
    Executing {
        since: Micros,
    },
    /// Waiting for the nodes to apply a new layout.
    Updating {
        result: i64,
    },
}

/// A system call in progress.
#[derive(Debug)]
pub(super) struct Delegation {
    pub(super) call: Call,
    pub(super) stage: Stage,
    pub(super) plan: Plan,
    pub(super) pin: Option<PinId>,
    /// Whether the deputy's registers describe the call.
    pub(super) is_in_deputy_registers: bool,
    /// Number of bytes that a `write` had written when it was last interrupted. The registers in
    /// `call` describe the rest.
    pub(super) bytes_written: i64,
}

impl Delegation {
    /// Creates the state of a system `call` that a thread has made on its node, and that the
    /// original process is to execute for it. The call may start immediately. Which memory it
    /// accesses (its `plan`) is determined then.
    pub(super) fn new(call: Call) -> Self {
        Self {
            call,
            stage: Stage::Waiting { until: IMMEDIATELY },
            plan: Plan::default(),
            pin: None,
            is_in_deputy_registers: false,
            bytes_written: 0,
        }
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    pub(super) fn number(&self) -> i64 {
        self.call.registers.syscall_number()
    }

    /// Returns the registers of the thread `tid` that this `clone` call has created. It must
    /// continue where the program has made the call, and not in the injected stub that has executed
    /// it. Only its stack and TLS pointers therefore come from the kernel.
    pub(super) fn context_of_new_thread(&self, tid: Pid) -> Result<Context> {
        let mut context = self.call.inherited.clone().ok_or(Error::Gone)?;
        let from_kernel = ptrace::registers(tid).context(ACTION)?;
        context.registers.set_stack_and_tls(&from_kernel);

        // `clone` returns zero in the new thread.
        context.registers.finish_syscall(0);
        Ok(context)
    }

    /// Enters `Pinning`: asks `cache` to fetch and retain the pages of the call's buffers, each for
    /// reading or writing (its `claim`). Parts that `layout` does not map are skipped.
    pub(super) fn pin_buffers(&mut self, cache: &mut Cache, layout: &Layout) {
        let pin = cache.pin(claims(&self.plan.buffers, layout));
        self.replace_pin(cache, Some(pin));
        self.stage = Stage::Pinning;
    }

    /// Makes `pin` the call's pin, and releases the previous one.
    pub(super) fn replace_pin(&mut self, cache: &mut Cache, pin: Option<PinId>) {
        if let Some(previous) = std::mem::replace(&mut self.pin, pin) {
            cache.unpin(previous);
        }
    }

    /// Returns whether this call, with its `result`, has opened `/proc/*/mem` in process `pid`.
    pub(super) fn has_opened_proc_mem(&self, pid: Pid, result: i64) -> bool {
        let number = self.number();
        let is_open = number == libc::SYS_openat || legacy_syscalls::OPEN_CALLS.contains(&number);
        is_open && memory::is_memory_file(format!("/proc/{pid}/fd/{result}").as_ref())
    }

    /// If the deputy has started an `exit` call, returns the address of the thread id that the
    /// kernel then clears.
    pub(super) fn cleared_tid_address(&self) -> Option<u64> {
        let is_exiting = self.is_in_deputy_registers && self.number() == libc::SYS_exit;
        if !is_exiting {
            return None;
        }
        // `exit_plan` lists that word first.
        let buffer = self.plan.buffers.first();
        Some(buffer.map_or(0, |it| it.range.start))
    }

    /// Returns whether this is a `write` or `send` whose `result` covers only some of its bytes.
    pub(super) fn is_short_write(&self, result: i64) -> bool {
        let [_, _, length, ..] = self.call.registers.arguments();
        matches!(self.number(), libc::SYS_write | libc::SYS_sendto)
            && (1..length as i64).contains(&result)
    }

    /// Changes this `write` into a call for the bytes after the first `written` ones.
    pub(super) fn skip_written_bytes(&mut self, written: i64) {
        let [_, buffer, length, ..] = self.call.registers.arguments();
        self.call.registers.set_argument(1, buffer + written as u64);
        self.call.registers.set_argument(2, length - written as u64);
        self.bytes_written += written;

        // The changed arguments must be loaded into the deputy's registers again.
        self.is_in_deputy_registers = false;
    }

    /// Returns the addresses whose contents the call has replaced, given its `result`.
    pub(super) fn replaced(&self, result: i64) -> Option<Range<u64>> {
        // `madvise` fails with this error after it has applied the advice to all mapped pages.
        let is_partial = self.number() == libc::SYS_madvise && result == -i64::from(libc::ENOMEM);
        (result >= 0 || is_partial).then(|| self.plan.replaced.clone())
    }
}

/// Returns the pages of `buffers` that `layout` maps, each with the access that it needs.
pub(super) fn claims(buffers: &[Buffer], layout: &Layout) -> impl Iterator<Item = (Pages, Claim)> {
    buffers.iter().flat_map(|buffer| {
        layout
            .within(buffer.range.clone())
            .flat_map(Pages::covering)
            .map(|pages| (pages, buffer.claim))
    })
}

/// The system calls in progress.
#[derive(Debug)]
pub(super) struct Calls {
    pub(super) by_tid: BTreeMap<Pid, Delegation>,
    /// Set whenever a pin changes, so that the event loop runs again before it waits.
    pub(super) has_work: bool,
    /// Whether the callers of allocating calls are recorded for a profile.
    pub(super) is_profiling: bool,
}

impl Calls {
    pub(super) fn new(options: &HomeOptions) -> Self {
        Self {
            by_tid: BTreeMap::new(),
            has_work: false,
            is_profiling: options.is_profiling,
        }
    }

    /// Returns whether a change of the mappings has not reached all nodes yet.
    pub(super) fn is_updating(&self) -> bool {
        self.by_tid
            .values()
            .any(|call| matches!(call.stage, Stage::Updating { .. }))
    }

    /// Returns whether a call that has started may change the mappings.
    pub(super) fn may_change_layout(&self) -> bool {
        self.by_tid.values().any(|call| call.plan.changes_layout)
    }

    /// Returns whether the `plan` of thread `tid` must wait for another thread's call. Changes of
    /// the mappings happen one at a time, and one that replaces pages excludes all other calls.
    pub(super) fn conflict_with(&self, tid: Pid, plan: &Plan) -> bool {
        let conflicts = |other: &Plan| {
            other.changes_layout && (plan.changes_layout || !other.replaced.is_empty())
        };
        self.by_tid
            .iter()
            .any(|(other, call)| *other != tid && conflicts(&call.plan))
    }
}
