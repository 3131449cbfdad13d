//! Makes the [spin loops](crate::arch::spin_loop) of a program yield while its threads share
//! the cores of the home.

use std::os::unix::fs::FileExt as _;

use plurix_coherence::Micros;

use super::Home;
use crate::arch::spin_loop::{RADIUS, SpinLoop};
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::sys::{Pid, ptrace};
use crate::tracer::fast_path::free_page;
use crate::tracer::{Batch, Host, ProcessTree, Tracee};
use crate::{PAGE_BYTES, procfs};

/// Bounds of the interval between two searches, which doubles whenever a search finds nothing.
const SEARCH_PERIOD_MIN: Micros = 20_000;
const SEARCH_PERIOD_MAX: Micros = 640_000;
const ACTION: &str = "make a spin loop yield";

impl Home {
    /// Searches for spin loops if that is due, and process `pid` has more busy threads than cores.
    pub(super) fn search_spin_loops(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        pid: Pid,
    ) -> Result<()> {
        let (due, period) = self.spin_search;
        if now() < due {
            return Ok(());
        }
        let period = (2 * period).clamp(SEARCH_PERIOD_MIN, SEARCH_PERIOD_MAX);
        self.spin_search = (now() + period, period);
        let mut busy = tree.tasks.threads(pid);
        busy.retain(|it| procfs::stat(*it).is_ok_and(|it| it.state == 'R'));
        if busy.len() <= self.peers[0].cpus.count() {
            return Ok(());
        }
        let mut search = || {
            tree.check_obstacles()?;
            tree.check_running(pid)?;
            tree.pause_locally(host)?;
            // The program may have installed a seccomp filter meanwhile.
            tree.check_obstacles()?;
            let mut threads = busy.iter().map(|&tid| Tracee { tid, pid });
            threads.try_fold(false, |any, it| Ok(any | patch(tree, it)?))
        };
        match search() {
            Ok(true) => self.spin_search = (0, 0),
            // A program that cannot be changed is only slower.
            Ok(false) | Err(Error::Unsupported(_) | Error::Gone | Error::System { .. }) => {}
            Err(error) => return Err(error),
        }
        tree.resume()
    }
}

/// Changes the loop in which a thread of a paused process spins. Returns whether there is one.
fn patch(tree: &mut ProcessTree, tracee: Tracee) -> Result<bool> {
    let address = ptrace::registers(tracee.tid)
        .context(ACTION)?
        .instruction_pointer();
    let code = tracee.read(address.wrapping_sub(RADIUS)).ok();
    let found = code.and_then(|it| SpinLoop::find(&it, address));
    let Some((site, found)) = found.and_then(|it| Some((it.site()?, it))) else {
        return Ok(false);
    };
    // A program may read or move the code that it has generated.
    let maps = procfs::maps(tracee.pid)?;
    let mapping = maps.iter().find(|it| it.range.contains(&site));
    let page = mapping.filter(|it| it.inode != 0 && !it.is_shared);
    let page = page.and_then(|_| free_page(&maps, site));
    let Some((page, [trampoline, jump])) = page.and_then(|it| Some((it, found.trampoline(it)?)))
    else {
        return Ok(false);
    };
    let mut batch = Batch::default();
    batch.map(ACTION, page..page + PAGE_BYTES, libc::PROT_EXEC);
    tree.events.run(tracee, &mut batch)?;
    let memory = tracee.open_memory().context(ACTION)?;
    memory.write_all_at(&trampoline, page).context(ACTION)?;
    memory.write_all_at(&jump, site).context(ACTION)?;
    Ok(true)
}
