//! Hands the connections that a checkpoint has [accepted in advance](HeldConnections) to the
//! program, when it accepts their placeholders.

use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use libc::{EMFILE, O_CLOEXEC, RLIMIT_NOFILE, SOCK_CLOEXEC, SYS_accept4, c_int, socklen_t};
use plurix_undo::Recorder;
use rustix::fs::{fcntl_getfl, fcntl_setfl};

use super::task::Task;
use super::{Events, fast_path};
use crate::error::{Context as _, Error, Result, unsupported};
use crate::image::{HeldConnections, replace_descriptor};
use crate::sys::ptrace::{self, Syscall};
use crate::sys::socket::peer_address;
use crate::{procfs, sys};

/// Number of descriptors for a placeholder, and for the channel that replaces it.
const DESCRIPTORS_NEEDED: u64 = 3;
/// Time between two searches for the connections of closed listeners, which no event announces.
pub(super) const SWEEP_PERIOD: Duration = Duration::from_millis(100);
const ACTION: &str = "hand a waiting connection to the program";

/// Awaits the result of an `accept` or `accept4`, if it could be a placeholder.
pub(super) fn before_accept(held: &HeldConnections, task: &mut Task, call: Syscall) -> Result<()> {
    let tracee = task.id;
    if held.is_empty() {
        return Ok(());
    }
    // The connection stays in the queue, as it would if all descriptors were in use.
    let limit = sys::prlimit(tracee.pid, RLIMIT_NOFILE, None).context(ACTION)?;
    if procfs::descriptors(tracee.pid).count() as u64 + DESCRIPTORS_NEEDED > limit.hard {
        return ptrace::skip_syscall(tracee.tid, -i64::from(EMFILE)).context(ACTION);
    }
    // The call overwrites this size of its buffer with that of the address.
    let [_, _, length_pointer, ..] = call.arguments;
    task.address_capacity = tracee.read(length_pointer).unwrap_or(0);
    task.await_result(call);
    Ok(())
}

/// An `accept` or `accept4` that has succeeded, and whose thread is stopped at its exit.
#[derive(Debug)]
pub(super) struct Accepted<'a> {
    pub(super) task: &'a Task,
    pub(super) call: &'a Syscall,
    /// The descriptor that the call has returned.
    pub(super) number: i32,
}

impl Accepted<'_> {
    /// Hands over the `held` connection whose placeholder the call has returned, if it has. A
    /// connection that cannot be transferred is closed with a warning, and the job continues.
    pub(super) fn hand_over(
        self,
        held: &mut HeldConnections,
        events: &mut Events,
        recorder: &Recorder,
    ) -> Result<()> {
        match self.replace_placeholder(held, events) {
            Err(error @ (Error::System { .. } | Error::Unsupported(_))) => {
                let text =
                    format!("a connection that has waited during a checkpoint is lost: {error}");
                recorder.warn(text);
                Ok(())
            }
            result => result,
        }
    }

    /// If the returned descriptor is a placeholder, replaces it and the returned address with those
    /// of the real connection.
    fn replace_placeholder(self, held: &mut HeldConnections, events: &mut Events) -> Result<()> {
        let Self { task, call, number } = self;
        let tracee = task.id;
        let accepted = OwnedFd::from(tracee.descriptor(number).context(ACTION)?);
        let Some(connection) = held.release(&accepted) else {
            return Ok(());
        };
        // The process has no stub, or its seccomp filter could kill it for the injected calls.
        if fast_path::is_disabled(tracee) {
            return unsupported("has accepted it in a sandbox");
        }
        let [_, address_pointer, length_pointer, flags, ..] = call.arguments;

        let status_flags = fcntl_getfl(&accepted).context(ACTION)?;
        fcntl_setfl(&connection, status_flags).context(ACTION)?;
        let closes_on_exec = call.number == SYS_accept4 && flags as c_int & SOCK_CLOEXEC != 0;
        let flags = if closes_on_exec { O_CLOEXEC } else { 0 };
        replace_descriptor(events, tracee, number, connection.as_fd(), flags)?;

        // A connection that has been reset has no peer any more.
        if address_pointer != 0
            && let Ok(address) = peer_address(&connection)
        {
            let capacity = task.address_capacity as usize;
            let truncated = &address[..address.len().min(capacity)];
            tracee.write(address_pointer, truncated).context(ACTION)?;
            let length = address.len() as socklen_t;
            tracee.write(length_pointer, &length).context(ACTION)?;
        }
        Ok(())
    }
}
