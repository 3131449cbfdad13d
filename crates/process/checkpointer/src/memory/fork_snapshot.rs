//! Copy-on-write snapshots, from which pages are read while the job runs (*forked checkpointing*;
//! Plank et al., "Libckpt: transparent checkpointing under Unix", USENIX 1995).
//!
//! The snapshot of a process is a *fork* that never runs the program's code. A short-lived helper
//! creates it, so that it becomes a child of the companion, and the program gets no SIGCHLD. The
//! fork has no descriptors and maps no files, because it would keep pipes open and locks held.
//!
//! The *companion* is the process that runs this code, traces the job and adopts its orphans. A
//! `Batch` is a list of system calls that it makes a stopped process run. A checkpoint puts all
//! pages into one address space, in which each process's memory starts at its *base*.
//!
//! **Invariant**: if [`Snapshot::release`] succeeds, the pages that were read before the call had
//! their contents of the pause.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use libc::*;

use super::proc_pages::read_proc_mem;
use super::write_tracking::Space;
use super::{SPACE_BYTES, extend_shifted, relative_to};
use crate::container::Namespace;
use crate::error::{Context as _, Result, unsupported};
use crate::files::FileId;
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Events, ProcessTree, RESERVED, Tracee};
use crate::{RangeSet, procfs};

const ACTION: &str = "take a snapshot of the program";
/// The flags with which `clone(2)` is a plain fork.
const NO_CLONE_FLAGS: c_int = 0;

/// Pages of a job as they were at one pause. Call [`discard`](Self::discard) before the next
/// capture.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// In the order of their addresses.
    forks: Vec<Fork>,
    pages: RangeSet,
}

#[derive(Debug)]
struct Fork {
    pid: Pid,
    memory: File,
    /// The address of the process's memory in the checkpoint.
    base: u64,
    mapped: RangeSet,
}

impl Snapshot {
    /// Adds `pages` of the paused process `space` to this copy-on-write snapshot, by making a
    /// stopped fork of the process from which they can be read later. `base` is the address of the
    /// process's memory in the checkpoint.
    ///
    /// Does nothing if forking is unsafe or fails. The pages are then missing from `self.pages`, so
    /// the caller copies them during the pause instead.
    pub(super) fn add(
        &mut self,
        tree: &mut ProcessTree,
        base: u64,
        space: &Space,
        pages: &RangeSet,
    ) {
        // A short-lived helper makes the fork, and orphans it for the companion to adopt.
        let Some(helper_flags) = flags_for_adoption(tree, space.pid) else {
            return;
        };
        // The fork's memory would count against a fixed limit, and could make allocations fail.
        if is_overcommit_disabled() {
            return;
        }

        // The usual cause of a failure is a limit on the number of processes.
        let Ok(pid) = fork_detached(&mut tree.events, space.pid, helper_flags) else {
            return;
        };
        match Fork::new(&mut tree.events, pid, base, space) {
            Ok(fork) => {
                // The tree lists the live forks, so that `release` can tell if one was killed.
                tree.snapshot_forks.0.insert(pid);
                self.forks.push(fork);
                extend_shifted(&mut self.pages, pages, base);
            }
            Err(_) => kill_and_wait(&mut tree.events, pid),
        }
    }

    /// Returns the addresses of the pages in the snapshot.
    #[must_use]
    pub fn pages(&self) -> &RangeSet {
        &self.pages
    }

    /// Copies `pages` to `buffer`, which has their size. The bytes are valid only after the pages
    /// have been [released](Self::release).
    pub fn read(&self, pages: &RangeSet, mut buffer: &mut [u8]) {
        for fork in &self.forks {
            for range in relative_to(pages, fork.base) {
                let part = buffer.split_off_mut(..(range.end - range.start) as usize);
                read_proc_mem(&fork.memory, range.start, part.unwrap_or_default());
            }
        }
    }

    /// Frees the snapshot's pages at the checkpoint `addresses` after they have been read, by
    /// unmapping them from the forked processes that hold them. The program can then modify those
    /// pages without a copy-on-write fault copying them.
    ///
    /// Success also proves that the forks were still alive, and thus that the bytes read were
    /// valid.
    ///
    /// # Errors
    /// [`crate::Error::Unsupported`] if the snapshot has been killed.
    pub fn release(&self, tree: &mut ProcessTree, addresses: Range<u64>) -> Result<()> {
        for fork in &self.forks {
            // Converts an address in the checkpoint to one in this fork, clamped to its range.
            let in_fork = |address: u64| address.saturating_sub(fork.base).min(SPACE_BYTES);
            let ranges = fork
                .mapped
                .within(in_fork(addresses.start)..in_fork(addresses.end));
            let is_alive = tree.snapshot_forks.0.contains(&fork.pid);
            if !is_alive || unmap(&mut tree.events, fork.pid, ranges).is_err() {
                return unsupported("has lost its snapshot to a signal or to a lack of memory");
            }
        }
        Ok(())
    }

    /// Frees all pages immediately. This may be called on any thread.
    pub fn kill(&self) {
        for fork in &self.forks {
            // The id may have been reused if the fork has ended. Its memory is gone then.
            if fork.memory.read_exact_at(&mut [0], RESERVED.start).is_ok() {
                let _ = sys::kill(fork.pid, SIGKILL);
            }
        }
    }

    /// Ends the snapshot's processes, and waits until they are gone.
    pub fn discard(&self, tree: &mut ProcessTree) {
        tree.snapshot_forks.kill_all(&mut tree.events);
    }
}

/// Returns the `clone` flags with which process `pid` must create the helper, so that the companion
/// adopts the helper's orphaned fork. Returns `None` if a process of the job could adopt it first.
fn flags_for_adoption(tree: &ProcessTree, pid: Pid) -> Option<c_int> {
    // A container's own init would adopt the fork.
    if Namespace::Pid.is_private(pid) {
        return None;
    }
    let is_child_of_companion =
        procfs::stat(pid).is_ok_and(|it| it.ppid as u32 == std::process::id());
    if is_child_of_companion {
        // The helper becomes a child of the companion too, and has no ancestor in the job.
        Some(CLONE_PARENT)
    } else if may_have_subreaper(tree) {
        None
    } else {
        // Without a subreaper in the job, the companion adopts every orphan.
        Some(NO_CLONE_FLAGS)
    }
}

/// Returns whether a process of the job has used `PR_SET_CHILD_SUBREAPER`.
fn may_have_subreaper(tree: &ProcessTree) -> bool {
    tree.processes
        .by_id
        .values()
        .flat_map(|process| &process.observed.settings)
        .any(|setting| setting.is_prctl(PR_SET_CHILD_SUBREAPER))
}

/// Returns whether the kernel counts the memory of a fork against a fixed limit.
fn is_overcommit_disabled() -> bool {
    fs::read("/proc/sys/vm/overcommit_memory").is_ok_and(|mode| mode.starts_with(b"2"))
}

/// The processes of the current [`Snapshot`] whose exit has not been handled.
#[derive(Debug, Default)]
pub(crate) struct SnapshotForks(BTreeSet<Pid>);

impl SnapshotForks {
    pub(crate) fn on_exit(&mut self, pid: Pid) {
        self.0.remove(&pid);
    }

    fn kill_all(&mut self, events: &mut Events) {
        for pid in std::mem::take(&mut self.0) {
            kill_and_wait(events, pid);
        }
    }

    /// Kills the forked processes that hold the current memory snapshot, if one of them has the
    /// file at `path` as its executable. The job is about to change that file, and would get
    /// `ETXTBSY` because of a process that it does not know.
    ///
    /// `path` is a closure so that it is evaluated only while a snapshot exists.
    pub(crate) fn release_executable(
        &mut self,
        events: &mut Events,
        path: impl Fn() -> Option<std::path::PathBuf>,
    ) {
        let id_of = |path: &Path| Some(FileId::of(&path.metadata().ok()?));
        let is_executing_file = |pid: &Pid| {
            let executable = id_of(Path::new(&format!("/proc/{pid}/exe")));
            executable.is_some() && executable == path().and_then(|path| id_of(&path))
        };
        if self.0.iter().any(is_executing_file) {
            self.kill_all(events);
        }
    }
}

impl Fork {
    /// Prepares the stopped process `pid`, a new fork of `space`, to serve as a copy-on-write
    /// snapshot, and opens its memory for reading. `base` is the address of that memory in the
    /// checkpoint.
    fn new(events: &mut Events, pid: Pid, base: u64, space: &Space) -> Result<Self> {
        // Keep only the `forkable` mappings, which are private anonymous memory. A mapping of a
        // file would keep the program's locks held.
        unmap(events, pid, space.unforkable())?;
        // If memory runs out, the kernel should kill this fork rather than the program.
        fs::write(format!("/proc/{pid}/oom_score_adj"), "1000").context(ACTION)?;
        Ok(Self {
            pid,
            memory: File::open(format!("/proc/{pid}/mem")).context(ACTION)?,
            base,
            mapped: space.forkable.clone(),
        })
    }
}

/// Makes the stopped process `pid` unmap `ranges`. A sealed range (`mseal`) stays mapped.
fn unmap(events: &mut Events, pid: Pid, ranges: impl Iterator<Item = Range<u64>>) -> Result<()> {
    let mut batch = Batch::default();
    for range in ranges {
        batch.try_call(SYS_munmap, &[range.start, range.end - range.start]);
    }
    events.run(Tracee::main(pid), &mut batch)
}

/// Creates a stopped copy-on-write fork of the stopped process `pid`, and returns its id.
///
/// This is a double fork, so that the program never sees a new child: the process clones a
/// helper, with the additional `helper_flags`, and the helper forks and is killed. All steps
/// are system calls that the companion injects.
fn fork_detached(events: &mut Events, pid: Pid, helper_flags: c_int) -> Result<Pid> {
    // The helper shares the process's memory and descriptors, so that nothing is copied for it.
    // With `CLONE_VM`, neither it nor its fork inherits the registration for restartable
    // sequences (rseq), through which the kernel would write to the fork's memory.
    let flags = CLONE_VM | CLONE_FILES | helper_flags;
    let helper = spawn_stopped(events, pid, flags)?;

    // The helper must be killed even after an error, so there is no `?`.
    let fork = detach(events, helper).and_then(|()| spawn_stopped(events, helper, NO_CLONE_FLAGS));

    // This orphans the fork, which the companion adopts.
    kill_and_wait(events, helper);
    reap_helper(events, pid, helper);
    fork
}

/// Makes `helper` drop what its fork must not inherit: the program's descriptors, session, working
/// directory and name.
fn detach(events: &mut Events, helper: Pid) -> Result<()> {
    let mut batch = Batch::default();
    let name = batch.put(b"plurix-snapshot\0");
    let root = batch.put(b"/\0");
    let all_descriptors = [0, c_uint::MAX.into(), CLOSE_RANGE_UNSHARE.into()];
    batch.call(ACTION, SYS_close_range, &all_descriptors);
    batch.call(ACTION, SYS_setsid, &[]);
    batch.call(ACTION, SYS_chdir, &[root]);
    batch.call(ACTION, SYS_prctl, &[PR_SET_NAME as u64, name]);
    events.run(Tracee::main(helper), &mut batch)
}

/// Makes process `pid` reap the killed `helper`, so that no zombie remains. With `CLONE_PARENT`,
/// the helper was not its child, and the `wait4` fails harmlessly.
fn reap_helper(events: &mut Events, pid: Pid, helper: Pid) {
    let mut batch = Batch::default();
    batch.try_call(SYS_wait4, &[helper as u64, 0, (__WALL | WNOHANG) as u64]);
    // This fails if the process was killed meanwhile, which `ProcessTree::check_paused` reports.
    let _ = events.run(Tracee::main(pid), &mut batch);
}

/// Makes process `pid` call `clone(2)`. Returns the stopped child, which has no exit signal.
fn spawn_stopped(events: &mut Events, pid: Pid, flags: c_int) -> Result<Pid> {
    let mut batch = Batch::default();
    let call = batch.call(ACTION, SYS_clone, &[flags as u64]);
    events.run(Tracee::main(pid), &mut batch)?;
    let child = batch.result(call).context(ACTION)? as Pid;
    events.wait_for(child).map(|_| child)
}

fn kill_and_wait(events: &mut Events, pid: Pid) {
    // The process may have been killed already. Its exit is then among the deferred events.
    let _ = sys::kill(pid, SIGKILL);
    let _ = events.wait_for_exit(pid);
}
