//! Signals all processes of a job, as a scheduler does.

use rustix::process::{Pid, Signal, kill_process};

use super::{all_processes, proc_status};

pub(crate) fn parent(pid: Pid) -> Option<Pid> {
    Pid::from_raw(proc_status(pid, "PPid:")? as i32)
}

pub(crate) fn children(pid: Pid) -> Vec<Pid> {
    Vec::from_iter(all_processes().filter(|it| parent(*it) == Some(pid)))
}

/// Returns the descendants of `root`, children before parents, followed by `root`.
pub(crate) fn process_tree(root: Pid) -> Vec<Pid> {
    let children = children(root).into_iter();
    children.flat_map(process_tree).chain([root]).collect()
}

/// Sends `signal` twice to each process, after SIGCONT as Slurm does. A handler runs once or twice,
/// because the kernel merges the two signals only if the first is still pending.
pub(crate) fn signal_all(processes: &[Pid], signal: Signal) {
    send_to_each(processes, &[Signal::CONT, signal, signal]);
}

/// Sends `signal` once to each process, after SIGCONT.
pub(crate) fn signal_all_once(processes: &[Pid], signal: Signal) {
    send_to_each(processes, &[Signal::CONT, signal]);
}

fn send_to_each(processes: &[Pid], signals: &[Signal]) {
    for pid in processes {
        for signal in signals {
            // The job may already have stopped.
            let _ = kill_process(*pid, *signal);
        }
    }
}
