//! The messages between the home and a node. Threads are named by the ids of their deputies.

use bytes::Bytes;
use plurix_coherence::{Contents, Grant, Micros, ToCache, ToDirectory, Waiter, Wake};
use plurix_wire::Error;
use plurix_wire::frame::Message;
use serde::{Deserialize, Serialize};

use super::affinity::Cpus;
use super::layout::Region;
use super::profile::{PageProfile, Usage};
use crate::image::{Context, Vdso};
use crate::sys::Pid;
use crate::sys::ptrace::Registers;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToNode {
    Pages(ToCache),
    /// Replaces the address space with one that has only the program's vDSO, with the given code.
    /// The cache is empty.
    Reset(Vdso, Vec<u8>),
    /// Restricts the node to some of its CPUs. It has no threads.
    Bind(Cpus),
    /// Changes the permissions of address ranges. The node answers with [`ToHome::Mapped`].
    Map(Vec<Region>),
    /// Runs a thread. If its registers are [restarting](Registers::is_restarting) a system call,
    /// the thread begins with that call.
    Start(Pid, Box<Context>),
    /// Completes a thread's system call with a result.
    Return(Pid, i64),
    /// Completes a futex wait with a result, unless the node has already done so.
    Woken(Waiter, i64),
    /// Removes a thread that has exited.
    Exit(Pid),
    /// Removes all threads. The node answers with [`ToHome::Stopped`].
    Stop,
    /// Asks for [`ToHome::Profile`].
    GetProfile,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToHome {
    Pages(ToDirectory),
    Mapped,
    /// A thread waits for its deputy to execute a system call.
    Call(Pid, Box<Call>),
    /// A thread waits on a futex whose word has the expected value.
    Wait {
        waiter: Waiter,
        timeout: Option<Micros>,
        /// Whether the thread was already in this call when it was started.
        is_repeated: bool,
    },
    /// A thread wakes waiters. If the node had too few, the thread waits for their total number.
    Wake(Pid, Wake),
    /// A thread can continue only at home. The text is phrased to follow "the program", and is
    /// absent if the thread has raised a signal.
    Gather(Option<String>),
    Stopped(Vec<StoppedThread>),
    /// The node's total usage, and the CPU time of threads since the last report, in nanoseconds.
    Report(Usage, Vec<(Pid, u64)>),
    Profile(Vec<PageProfile>),
}

/// A system call of a thread on a node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Call {
    pub(super) registers: Registers,
    /// For a call that creates a thread, all registers, which the new thread inherits.
    pub(super) inherited: Option<Context>,
    /// Whether the node's vDSO makes the call. The thread cannot move until it has returned.
    pub(super) is_from_vdso: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoppedThread {
    pub(super) id: Pid,
    pub(super) context: Context,
    /// Whether the thread waits for a [`ToNode::Return`].
    pub(super) awaits_result: bool,
}

impl Message for ToNode {
    fn attachments<'a>(&'a self, visit: impl FnMut(&'a [u8])) {
        if let Self::Pages(ToCache::Grant(Grant { contents, .. })) = self {
            contents.iter().map(Contents::attachment).for_each(visit);
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        let Self::Pages(ToCache::Grant(Grant { contents, .. })) = self else {
            return Ok(());
        };
        contents.iter_mut().try_for_each(|it| it.attach(take()?))
    }
}

impl Message for ToHome {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        if let Self::Pages(ToDirectory::Released { contents, .. }) = self {
            visit(contents.attachment());
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Pages(ToDirectory::Released { contents, .. }) => contents.attach(take()?),
            _ => Ok(()),
        }
    }
}
