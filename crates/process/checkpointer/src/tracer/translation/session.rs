//! Keeps the id of the session in which a job has started.
//!
//! The job shares that session with the companion. Its leader is outside the job, so a restore
//! cannot give it its former id, even in a PID namespace. The kernel reports 0 there.

use std::sync::OnceLock;

use crate::container::nested_ids;
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

static FORMER_SESSION: OnceLock<Pid> = OnceLock::new();

/// Returns the kernel's id of this process's session.
pub(in crate::tracer) fn own_session() -> Pid {
    static OWN: OnceLock<Pid> = OnceLock::new();
    *OWN.get_or_init(|| session_of(std::process::id() as Pid).unwrap_or_default())
}

fn session_of(tid: Pid) -> Option<Pid> {
    Some(crate::procfs::stat(tid).ok()?.session)
}

/// Makes the job see `id` as that of this process's session.
pub(in crate::tracer) fn set_former_session(id: Pid) {
    FORMER_SESSION.get_or_init(|| id);
}

/// Returns the id under which the job knows the session with a real `id`.
pub(in crate::tracer) fn visible_session(id: Pid) -> Pid {
    match FORMER_SESSION.get() {
        Some(&former) if id == own_session() => former,
        _ => super::visible(id),
    }
}

/// Returns the result of a `call` of `getsid` with a real id, or `None` if the kernel's is right.
pub(in crate::tracer) fn emulate_getsid(caller: Tracee, call: &Syscall) -> Option<Pid> {
    // The leader has never had an id in the PID namespace of a container.
    if nested_ids::inner_id(caller.tid).is_some() {
        return None;
    }
    let target = match call.arguments[0] as Pid {
        0 => caller.tid,
        id => id,
    };
    session_of(target).map(visible_session)
}
