//! Hands the connections that a checkpoint has [accepted in advance](HeldConnections) to the
//! program, when it accepts their placeholders.

use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use libc::{EMFILE, O_CLOEXEC, RLIMIT_NOFILE, SOCK_CLOEXEC, SYS_accept4, c_int, socklen_t};
use rustix::fs::{fcntl_getfl, fcntl_setfl};

use super::{ProcessTree, Tracee, fast_path};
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

impl ProcessTree {
    pub(super) fn held_connections(&mut self) -> &mut HeldConnections {
        &mut self.file_calls.sockets.held
    }

    /// Awaits the result of an `accept` or `accept4`, if it could be a placeholder.
    pub(super) fn before_accept(&mut self, tracee: Tracee, call: Syscall) -> Result<()> {
        if self.held_connections().is_empty() {
            return Ok(());
        }
        // The connection stays in the queue, as it would if all descriptors were in use.
        let limit = sys::prlimit(tracee.pid, RLIMIT_NOFILE, None).context(ACTION)?;
        if procfs::descriptors(tracee.pid).count() as u64 + DESCRIPTORS_NEEDED > limit.hard {
            return ptrace::skip_syscall(tracee.tid, -i64::from(EMFILE)).context(ACTION);
        }
        // The call overwrites this size of its buffer with that of the address.
        let [_, _, length_pointer, ..] = call.arguments;
        self.tasks.get(tracee.tid).address_capacity = tracee.read(length_pointer).unwrap_or(0);
        self.await_result(tracee, call);
        Ok(())
    }

    /// Handles an `accept` or `accept4` that has returned the descriptor `number`. A connection
    /// that cannot be transferred is closed with a warning, and the job continues.
    pub(super) fn after_accept(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        number: i32,
    ) -> Result<()> {
        match self.replace_placeholder(tracee, call, number) {
            Err(error @ (Error::System { .. } | Error::Unsupported(_))) => {
                let text =
                    format!("a connection that has waited during a checkpoint is lost: {error}");
                self.files.recorder.warn(text);
                Ok(())
            }
            result => result,
        }
    }

    /// If the descriptor `number` that `call` has returned is a placeholder, replaces it and the
    /// returned address with those of the real connection.
    fn replace_placeholder(&mut self, tracee: Tracee, call: &Syscall, number: i32) -> Result<()> {
        let accepted = OwnedFd::from(tracee.descriptor(number).context(ACTION)?);
        let Some(connection) = self.held_connections().release(&accepted) else {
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
        replace_descriptor(&mut self.events, tracee, number, connection.as_fd(), flags)?;

        // A connection that has been reset has no peer any more.
        if address_pointer != 0
            && let Ok(address) = peer_address(&connection)
        {
            let capacity = self.tasks.get(tracee.tid).address_capacity as usize;
            let truncated = &address[..address.len().min(capacity)];
            tracee.write(address_pointer, truncated).context(ACTION)?;
            let length = address.len() as socklen_t;
            tracee.write(length_pointer, &length).context(ACTION)?;
        }
        Ok(())
    }
}
