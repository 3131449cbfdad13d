//! The handlers of *observed* system calls, whose effects checkpoints or the tracer must know. The
//! [dispatcher](super::dispatch) calls them when such a call starts.
//!
//! The *tracer* runs in the *companion* process. The *fast path* is injected code that makes the
//! program's frequent calls without a ptrace stop. A *termination signal* is SIGTERM, SIGINT or
//! SIGHUP. The tracer hides those that come from outside the job, to take a final checkpoint first.

use libc::{SIGKILL, SYS_landlock_restrict_self, SYS_pidfd_send_signal, c_int};
use plurix_undo::Recorder;

use super::inject::has_stub;
use super::processes::Recipients;
use super::task::Task;
use super::{
    Events, FileRights, Host, Process, Processes, StopSignals, Tasks, Tracee, fast_path,
    kernel_state, translation,
};
use crate::container::nested_ids;
use crate::error::Result;
use crate::files::Outcome;
use crate::image;
use crate::sys::ptrace::Syscall;
use crate::sys::signal_origin;

/// Warns if `call` enlarges a mapping of restored shared memory, whose checkpoint has only the
/// pages that were mapped.
pub(super) fn warn_if_enlarging_restored_memory(
    process: &mut Process,
    recorder: &Recorder,
    call: &Syscall,
) {
    let [start, old_bytes, new_bytes, ..] = call.arguments;
    let copied = &mut process.copied_shared_memory;
    let is_enlarging = call.number == libc::SYS_mremap && new_bytes > old_bytes;
    let first_byte = start..start.saturating_add(1);
    if is_enlarging && copied.overlaps(first_byte.clone()) {
        // The tracer does not see `munmap`, so a private mapping may have taken the addresses.
        let maps = crate::procfs::maps(process.pid).unwrap_or_default();
        if let Some(vma) = maps
            .iter()
            .find(|it| it.overlaps(&first_byte) && !it.is_shared)
        {
            copied.remove(vma.range.clone());
        }
    }
    if is_enlarging && copied.overlaps(first_byte) {
        // Warn only once for each process.
        *copied = Default::default();
        let text = "the program enlarges a mapping of shared memory whose descriptor was \
                    closed; pages that no process had mapped at the checkpoint are lost, so \
                    check the results, and keep the descriptor open";
        recorder.warn(text.to_owned());
    }
}

/// Notes that `sender` is about to send `signal` with `call`, so that the signal is not
/// mistaken for one from outside the job. From outside, a termination signal would be hidden
/// from the program, and a SIGKILL would count as a failure that needs a rollback.
///
/// Discards a signal for the companion, which `pkill -s 0` finds in the job's session.
pub(super) fn before_sending_signal(
    tasks: &Tasks,
    processes: &mut Processes,
    stop_signals: &mut StopSignals,
    sender: Tracee,
    call: &Syscall,
    signal: c_int,
) -> Outcome {
    signal_origin::on_sending();
    // A signal from `sigqueue` names the id that a restored process knows, not the kernel's.
    signal_origin::remember_member(translation::visible(sender.pid));

    // A sender in a container names the recipient by its id there.
    let mut call = *call;
    if call.number != SYS_pidfd_send_signal {
        let threads = tasks.by_id.keys().copied();
        let recipient = nested_ids::outer_id(sender.tid, call.arguments[0] as i32, threads);
        call.arguments[0] = recipient as u64;
    }

    if Recipients::of(sender, &call).is_companion() {
        return Outcome::Return(0);
    }

    // The report of a death names no sender, so mark the recipients as expecting this one.
    if signal == SIGKILL {
        processes.before_kill(sender, &call);
    }

    // The tracer has removed the termination signals from the masks of the job's signalfds. If
    // `signal` is one of them, this restores the recipient's masks, so that it arrives.
    let recipient = call.arguments[0] as i32;
    stop_signals.before_send(tasks, recipient, signal);
    Outcome::Proceed
}

/// Takes note of a call that is about to create [kernel state](kernel_state) which `/proc` does
/// not show, such as a sandbox or a System V object. Checkpoints must either save that state or
/// be refused while it exists.
pub(super) fn observe_kernel_state(
    host: &mut dyn Host,
    events: &Events,
    rights: &mut FileRights,
    process: &mut Process,
    task: &mut Task,
    call: Syscall,
) -> Result<()> {
    let tracee = task.id;
    if kernel_state::adds_seccomp_filter(&call) {
        rights.note_sandbox(events, task);
        // The program's own filter could forbid the calls that the injected fast path makes.
        if has_stub(tracee) {
            fast_path::disable(tracee)?;
        }
    } else if call.number == SYS_landlock_restrict_self {
        rights.note_sandbox(events, task);
    }

    if image::system_v::ownership::is_in_other_namespace(tracee, &call) {
        // Each checkpoint examines the IPC namespaces of containers.
        return Ok(());
    }
    image::system_v::ownership::before_call(host, &call);

    // Record the kind of state that the call creates. For some calls, only the result shows it.
    let needs_result = process.observed.on_entry(&call);
    if needs_result {
        task.await_result(call);
    }
    Ok(())
}
