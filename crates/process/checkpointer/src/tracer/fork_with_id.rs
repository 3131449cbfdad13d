//! Gives a restored process or thread the id that it had at the checkpoint.

use super::{Batch, Events, Tracee};
use crate::error::{Context as _, Result};
use crate::sys::abi::CloneArguments;
use crate::sys::{Pid, namespaces};

const ACTION: &str = "create a process or thread within 'ulimit -u' and kernel.pid_max";

impl Events {
    /// Makes the stopped process `creator` call `clone(2)` with `flags`, and returns the id of the
    /// stopped child. That is `wanted` if this host permits it.
    pub(crate) fn create(&mut self, creator: Pid, flags: i32, wanted: Pid) -> Result<Pid> {
        let creator = Tracee::main(creator);
        let mut batch = clone_with_id(flags, wanted);
        let has_succeeded = namespaces::is_isolated() && self.run(creator, &mut batch).is_ok();
        if !has_succeeded {
            // Choose the id that the kernel assigns next instead.
            batch = Batch::default();
            batch.call(ACTION, libc::SYS_clone, &[flags as u64]);
            namespaces::set_last_pid(wanted - 1).context(ACTION)?;
            self.run(creator, &mut batch)?;
            // The companion's own threads must not take the ids that are still needed.
            namespaces::set_last_pid(1).context(ACTION)?;
        }
        let child = batch.result(0).context(ACTION)? as Pid;
        self.wait_for(child)?;
        Ok(child)
    }
}

/// Returns a batch whose only call is `clone3(2)` with `set_tid`.
fn clone_with_id(flags: i32, id: Pid) -> Batch {
    let mut batch = Batch::default();
    let options = CloneArguments {
        flags: (flags & !libc::CSIGNAL) as u64,
        exit_signal: (flags & libc::CSIGNAL) as u64,
        ids: batch.put(&id),
        id_count: 1,
        ..CloneArguments::default()
    };
    let arguments = [batch.put(&options), size_of_val(&options) as u64];
    batch.call(ACTION, libc::SYS_clone3, &arguments);
    batch
}
