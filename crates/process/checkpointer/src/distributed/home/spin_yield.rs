//! Makes the [spin loops](crate::arch::spin_loop) of a program yield while its threads share
//! the cores of the home.
//!
//! The *home* is the host of the original process. A spinning thread there may occupy the core that
//! the thread it waits for needs. `tree` is the ordinary tracer of the job's processes, and `host`
//! receives its notifications, such as warnings for the user. A `Batch` is a list of system calls
//! that the tracer makes a stopped thread execute.

use std::os::unix::fs::FileExt as _;

use plurix_coherence::Micros;

use crate::arch::spin_loop::{Patch, RADIUS, SpinLoop};
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::procfs::Vma;
use crate::sys::{Pid, ptrace};
use crate::tracer::fast_path::free_page;
use crate::tracer::{Batch, Host, ProcessTree, Tracee};
use crate::{PAGE_BYTES, procfs};

/// Bounds of the interval between two searches, which doubles whenever a search finds nothing.
const SEARCH_PERIOD_MIN: Micros = 20_000;
const SEARCH_PERIOD_MAX: Micros = 640_000;
/// A search stops every thread. If a program has so many that a search takes longer than this, the
/// next one waits [`SEARCH_PAUSE_FACTOR`] times the excess.
const SEARCH_TIME_MAX: Micros = 20_000;
const SEARCH_PAUSE_FACTOR: Micros = 20;
const ACTION: &str = "make a spin loop yield";

/// The schedule of the searches for spin loops.
#[derive(Debug, Default)]
pub(super) struct SpinSearch {
    due_at: Micros,
    period: Micros,
}

impl SpinSearch {
    /// Searches process `pid` for spin loops and patches them to yield, if a search is due. That
    /// helps while its threads share this host's `cpus` cores. Returns when the next search is due.
    pub(super) fn run_if_due(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        pid: Pid,
        cpus: usize,
    ) -> Result<Micros> {
        let start = now();
        if start >= self.due_at {
            self.period = (2 * self.period).clamp(SEARCH_PERIOD_MIN, SEARCH_PERIOD_MAX);
            self.due_at = start + self.period;
            let has_patched = patch_spin_loops(tree, host, pid, cpus)?;
            if has_patched {
                // There may be more loops, so search again soon, and restart the backoff.
                *self = Self::default();
            }
        }

        // A search stops every thread, so one that has exceeded `SEARCH_TIME_MAX` postpones the
        // next in proportion to the excess.
        let excess_time = (now() - start).saturating_sub(SEARCH_TIME_MAX);
        self.due_at = self.due_at.max(now() + SEARCH_PAUSE_FACTOR * excess_time);
        Ok(self.due_at)
    }
}

/// Patches the loops in which threads of process `pid` spin, so that they yield their core to the
/// threads that they wait for. That is only needed if more threads are runnable than there are
/// `cpus`. Returns whether a loop was patched.
fn patch_spin_loops(
    tree: &mut ProcessTree,
    host: &mut dyn Host,
    pid: Pid,
    cpus: usize,
) -> Result<bool> {
    let mut busy = tree.tasks.threads(pid);
    busy.retain(|tid| procfs::stat(*tid).is_ok_and(|stat| stat.state == 'R'));
    if busy.len() <= cpus {
        return Ok(false);
    }
    let has_patched = match pause_and_patch(tree, host, pid, &busy) {
        Ok(has_patched) => has_patched,
        // The patch is only an optimization, so these failures must not end the job.
        Err(Error::Unsupported(_) | Error::Gone | Error::System { .. }) => false,
        Err(error) => return Err(error),
    };

    // `pause_and_patch` leaves the job paused, also after an error.
    tree.resume()?;
    Ok(has_patched)
}

/// Pauses the job, and patches the loops in which these `threads` of process `pid` spin, so that
/// they yield. Returns whether a loop was patched. The caller must resume the job, also after an
/// error.
fn pause_and_patch(
    tree: &mut ProcessTree,
    host: &mut dyn Host,
    pid: Pid,
    threads: &[Pid],
) -> Result<bool> {
    // Patching injects a system call. If the program has its own seccomp filter, that call could
    // kill the process, so `check_obstacles` fails.
    tree.check_obstacles()?;
    tree.tasks.check_not_suspended(pid)?;
    tree.pause_locally(host)?;
    // The program may have installed such a filter before it was paused.
    tree.check_obstacles()?;

    let mut has_patched = false;
    for &tid in threads {
        if patch_loop_of(tree, Tracee { tid, pid })? {
            has_patched = true;
        }
    }
    Ok(has_patched)
}

/// If the paused thread `tracee` is in a spin loop, patches that loop to yield the CPU: one of its
/// instructions (the *site*) becomes a jump to a trampoline on a newly mapped page.
///
/// Returns `false`, with nothing changed, if there is no loop that can be patched safely.
fn patch_loop_of(tree: &mut ProcessTree, tracee: Tracee) -> Result<bool> {
    let registers = ptrace::registers(tracee.tid).context(ACTION)?;
    let address = registers.instruction_pointer();

    // Read the code on both sides of the current instruction.
    let code = tracee.read(address.wrapping_sub(RADIUS)).ok();
    let Some(spin_loop) = code.and_then(|code| SpinLoop::find(&code, address)) else {
        return Ok(false);
    };

    // Not every loop has an instruction that the jump can replace.
    let Some(site) = spin_loop.site() else {
        return Ok(false);
    };

    let maps = procfs::maps(tracee.pid)?;
    if !may_patch(&maps, site) {
        return Ok(false);
    }

    // Find an unmapped page within the reach of a jump, and generate the code for that address.
    let Some(page) = free_page(&maps, site) else {
        return Ok(false);
    };
    let Some(patch) = spin_loop.patch(page) else {
        return Ok(false);
    };
    apply_patch(tree, tracee, &patch, page, site)?;
    Ok(true)
}

/// Returns whether `address` is in a private mapping of a file. Anonymous memory has generated
/// code, which the program may read or move, and a write to a shared mapping would affect others.
fn may_patch(maps: &[Vma], address: u64) -> bool {
    let mapping = maps.iter().find(|it| it.range.contains(&address));
    mapping.is_some_and(|it| it.inode != 0 && !it.is_shared)
}

/// Maps `page` in the paused process of `tracee`, and writes the trampoline of `patch` to that
/// page, and then its jump to `site`.
fn apply_patch(
    tree: &mut ProcessTree,
    tracee: Tracee,
    patch: &Patch,
    page: u64,
    site: u64,
) -> Result<()> {
    let mut batch = Batch::default();
    batch.map(ACTION, page..page + PAGE_BYTES, libc::PROT_EXEC);
    tree.events.run(tracee, &mut batch)?;

    // Writes through `/proc/PID/mem` work even on read-only code.
    let memory = tracee.open_memory().context(ACTION)?;
    memory
        .write_all_at(&patch.trampoline, page)
        .context(ACTION)?;
    memory.write_all_at(&patch.jump, site).context(ACTION)
}
