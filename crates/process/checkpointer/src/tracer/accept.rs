//! Hands the connections that a checkpoint has [accepted in advance](HeldConnections) to the
//! program, when it accepts their placeholders.

use std::os::fd::{AsFd as _, OwnedFd};

use libc::{O_CLOEXEC, SOCK_CLOEXEC, SYS_accept4, c_int, socklen_t};
use rustix::fs::{fcntl_getfl, fcntl_setfl};

use super::{ProcessTree, Tracee};
use crate::error::{Context as _, Result};
use crate::image::{HeldConnections, replace_descriptor};
use crate::sys::ptrace::Syscall;
use crate::sys::socket::peer_address;

const ACTION: &str = "hand a waiting connection to the program";

impl ProcessTree {
    fn held_connections(&mut self) -> &mut HeldConnections {
        &mut self.file_calls.sockets.held
    }

    /// Awaits the result of an `accept` or `accept4`, if it could be a placeholder.
    pub(super) fn before_accept(&mut self, tracee: Tracee, call: Syscall) {
        if self.held_connections().is_empty() {
            return;
        }
        // The call overwrites this size of its buffer with that of the address.
        let [_, _, length_pointer, ..] = call.arguments;
        self.tasks.get(tracee.tid).address_capacity = tracee.read(length_pointer).unwrap_or(0);
        self.await_result(tracee, call);
    }

    /// If the descriptor `number` that `call` has returned is a placeholder, replaces it and the
    /// returned address with those of the real connection.
    pub(super) fn after_accept(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        number: i32,
    ) -> Result<()> {
        let accepted = OwnedFd::from(tracee.descriptor(number).context(ACTION)?);
        let Some(connection) = self.held_connections().release(&accepted) else {
            return Ok(());
        };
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
