//! Gives a restored process or thread the id that it had at the checkpoint.
//!
//! A `Batch` is a list of system calls that `Events::run` makes a stopped, traced process execute.
//! `Batch::put` adds a value to the memory that is copied there, and returns its future address.

use super::{Batch, Events, Tracee};
use crate::container::nested_ids;
use crate::error::{Context as _, Error, Result};
use crate::sys::abi::CloneArguments;
use crate::sys::{Pid, namespaces};

const ACTION: &str = "create a process or thread within 'ulimit -u' and kernel.pid_max";

/// Creates a thread or process for a restore, by making the stopped process `creator` call
/// `clone(2)` with `flags`. Returns the id of the stopped child, which is `wanted` if this host
/// permits choosing it.
pub(crate) fn fork_with_id(
    events: &mut Events,
    creator: Pid,
    flags: i32,
    wanted: Pid,
) -> Result<Pid> {
    let creator = Tracee::main(creator);
    // In the job's own PID namespace, `clone3` can request the id directly.
    let mut clone3 = clone3_batch(flags, wanted);
    let has_cloned = namespaces::is_isolated() && events.run(creator, &mut clone3).is_ok();
    let completed_batch = if has_cloned {
        clone3
    } else {
        run_plain_clone(events, creator, flags, wanted)?
    };

    // Either batch has only one call, whose result is the child's id.
    let child = completed_batch.result(0).context(ACTION)? as Pid;
    // The child is traced from its start. Wait for its first ptrace stop.
    events.wait_for(child)?;
    Ok(child)
}

/// Makes `creator` call `clone(2)`, and returns the completed batch. The kernel assigns the id
/// after `ns_last_pid`, which is set to precede `wanted` only in the job's own PID namespace.
fn run_plain_clone(events: &mut Events, creator: Tracee, flags: i32, wanted: Pid) -> Result<Batch> {
    let mut batch = Batch::default();
    batch.call(ACTION, libc::SYS_clone, &[flags as u64]);
    namespaces::set_last_pid(wanted - 1).context(ACTION)?;
    events.run(creator, &mut batch)?;
    // Rewind the counter, so that new threads of the tracer get low ids, and not the following ones
    // that the restore may still need.
    namespaces::set_last_pid(1).context(ACTION)?;
    Ok(batch)
}

/// Returns a batch of system calls for a traced process. Its only call is a `clone3(2)` that
/// creates a child with the given `id` (`set_tid`), and with the `flags` of `clone(2)`.
fn clone3_batch(flags: i32, id: Pid) -> Batch {
    let mut batch = Batch::default();
    let options = CloneArguments {
        // `clone` has the exit signal in the low byte of its flags, and `clone3` in its own field.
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

/// Like [`fork_with_id`], for a child in the PID namespace of a container. It gets the `inner` id
/// there, and the `outer` one in the job's namespace.
pub(crate) fn fork_with_nested_id(
    events: &mut Events,
    creator: Pid,
    flags: i32,
    outer: Pid,
    inner: Pid,
) -> Result<Pid> {
    // The creator has capabilities only in the container, so it cannot request the outer id.
    namespaces::set_last_pid(outer - 1).context(ACTION)?;
    events.run(Tracee::main(creator), &mut clone3_batch(flags, inner))?;
    namespaces::set_last_pid(1).context(ACTION)?;
    if nested_ids::all_ids(outer) != [outer, inner] {
        return Err(Error::Unsuitable(format!(
            "a thread in a container needs the id {outer}, which is not available; resume the job \
             on a host with a higher kernel.pid_max"
        )));
    }
    events.wait_for(outer)?;
    Ok(outer)
}
