//! Decides whether a signal comes from inside or outside the job.
//!
//! The kernel names the sender by its id in the recipient's PID namespace, or by zero if it has no
//! id there. The sender may have exited by the time that the signal arrives.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::{Pid, lock, namespaces};
use crate::procfs;

/// Number of processes that count as members of the job after their exit. The limit makes it
/// unlikely that an outside process has reused one of their ids.
const RECENT_MEMBERS_MAX: usize = 1024;
/// Time for which a signal that the job has sent explains one whose sender has no id.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(5);

static RECENT_MEMBERS: Mutex<VecDeque<Pid>> = Mutex::new(VecDeque::new());
static LAST_SENT_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// Notes that signals which name `pid` as their sender come from the job, even if `/proc` has no
/// such process.
pub(crate) fn remember_member(pid: Pid) {
    let mut members = lock(&RECENT_MEMBERS);
    members.push_front(pid);
    members.truncate(RECENT_MEMBERS_MAX);
}

/// Notes that a process of the job is sending a signal.
pub(crate) fn on_sending() {
    *lock(&LAST_SENT_AT) = Some(Instant::now());
}

/// Returns whether the process that thread `recipient` knows as `sender` is outside the job.
pub(crate) fn is_outside(recipient: Pid, sender: Pid) -> bool {
    let has_no_id = sender == 0;
    if is_in_container(recipient) {
        // The job's processes outside the container have no id in it either, so attribute such a
        // signal to the job if the job has just sent one.
        return has_no_id && !has_job_sent_recently();
    }
    if namespaces::is_isolated() {
        // Exactly the job's processes have an id in its private PID namespace.
        return has_no_id;
    }
    has_no_id || !is_member(sender)
}

fn has_job_sent_recently() -> bool {
    lock(&LAST_SENT_AT).is_some_and(|at| at.elapsed() < DELIVERY_TIME_MAX)
}

/// Returns whether thread `tid` is in a PID namespace that the job has created.
fn is_in_container(tid: Pid) -> bool {
    procfs::status(tid).is_ok_and(|status| status.nspid.is_some_and(|ids| ids.len() > 1))
}

/// Returns whether `pid` is this process, is traced by it, or has been recently.
fn is_member(pid: Pid) -> bool {
    let tracer = std::process::id() as Pid;
    pid == tracer
        || lock(&RECENT_MEMBERS).contains(&pid)
        || procfs::status(pid).is_ok_and(|status| status.tracerpid == tracer)
}
