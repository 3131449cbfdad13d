//! Moves the threads from the home to the nodes. After a [large restore](super::large_restore), the
//! nodes first load the pages.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *deputy* is a thread of the original process. It executes the
//! system calls of its thread, which runs on a node. `tree` is the ordinary tracer of the job's
//! processes, and `host` receives its notifications, such as warnings for the user. A `Batch` is a
//! list of system calls that the tracer makes a stopped thread execute.

use std::ops::Range;

use plurix_coherence::{Cache, MEMORY, Micros, NodeId, Pages};

use super::large_restore::{DelegatingSource, LoadPlan, Unloaded};
use super::memory::{self, Memory};
use super::placement::place_team;
use super::schedule::Capacity;
use super::speedup::Bottleneck;
use super::{Home, Phase};
use crate::RangeSet;
use crate::arch::{Context, Registers, thread_abi};
use crate::distributed::layout::Layout;
use crate::distributed::node::{RESERVE_BYTES, too_small};
use crate::distributed::openmp::Team;
use crate::distributed::{HOME_NODE, IMMEDIATELY, REPORT_PERIOD_MIN, now};
use crate::error::{Context as _, Error, Result};
use crate::image::Vdso;
use crate::memory::Shifted;
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::{Time, TimerSetting};
use crate::sys::ptrace::{self, ERESTARTNOINTR};
use crate::tracer::{Batch, Host, ProcessTree, Tracee, short_transfer};

/// Interval between checks whether an obstacle to distribution has gone.
const OBSTACLE_PERIOD: Micros = 500_000;
/// Threads stay at home if there are more than this, plus [`THREADS_PER_CPU_MAX`] for each CPU.
/// Such threads mostly wait, and the cost of every event grows with their number.
const THREADS_MAX: usize = 256;
const THREADS_PER_CPU_MAX: usize = 8;
/// The OpenMP thread number of a team's primary thread.
const PRIMARY_THREAD_NUMBER: usize = 0;
const ACTION: &str = "move a thread";

/// The outcome of [`Home::prepare_nodes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Preparation {
    /// The job is paused, and the nodes can run its threads.
    Ready,
    /// The home is the only node left. The job has not been paused.
    NoRemoteNode,
}

impl Home {
    /// Returns whether `count` threads are too many to gain from the CPUs of all nodes.
    pub(super) fn is_oversubscribed(&self, count: usize) -> bool {
        count > THREADS_MAX + THREADS_PER_CPU_MAX * self.peers.total_cpus()
    }

    /// Moves the threads of the most suitable process from this host (the *home*) to the nodes, if
    /// that process has run here long enough. Until then, patches its spin loops to yield.
    ///
    /// Also sets `schedule.check_at`, which is when the tracer must call this function again.
    pub(super) fn try_to_distribute(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<()> {
        // A shortage of memory on this host affects which process moves, and when.
        self.schedule.measure_memory();
        let Some(pid) = self.schedule.candidate(tree) else {
            self.speedup
                .set_bottleneck(now(), Some(Bottleneck::OneThread));
            return Ok(());
        };

        let capacity = Capacity {
            home: self.peers.home_capacity(),
            total: self.peers.total_cpus() as f64,
        };
        let is_delayed = self
            .schedule
            .extend_stay_if_too_short(tree, pid, capacity, &self.options);
        if is_delayed {
            self.speedup
                .set_bottleneck(now(), Some(Bottleneck::FewBusyThreads));
        }
        if now() < self.schedule.stay_until {
            // The threads share this host's cores for now, so patch their spin loops to yield.
            let home_cpus = self.peers.home().cpus.count();
            let next_search = self.spin_search.run_if_due(tree, host, pid, home_cpus)?;
            self.schedule.check_no_later_than(next_search);
            return Ok(());
        }

        // If the attempt fails, or the threads return later, the schedule is checked immediately.
        self.schedule.check_at = IMMEDIATELY;
        self.distribute(tree, host, pid)
    }

    /// Moves the threads of process `pid` from this host to the nodes. If the process cannot be
    /// distributed in its present state, warns the user, lets it continue here, and schedules a
    /// further attempt.
    fn distribute(&mut self, tree: &mut ProcessTree, host: &mut dyn Host, pid: Pid) -> Result<()> {
        let preparation = self
            .check_thread_count(tree, pid)
            .and_then(|()| self.prepare_nodes(tree, host, pid));
        match preparation {
            // `self.resume` starts the threads on the nodes, whereas `tree.resume` does so here.
            Ok(Preparation::Ready) => self.resume(tree),
            Ok(Preparation::NoRemoteNode) => {
                self.speedup
                    .set_bottleneck(now(), Some(Bottleneck::NoOtherStation));
                Ok(())
            }
            Err(Error::Unsupported(reason)) => {
                let text = format!("the program runs on one station while it {reason}");
                self.warn(host, text);
                self.speedup
                    .set_bottleneck(now(), Some(Bottleneck::Action(reason)));
                self.schedule.stay_until = now() + OBSTACLE_PERIOD;
                tree.resume()
            }
            // The process has exited before its distribution began, so resume the rest of the job.
            Err(Error::Gone) if self.phase == Phase::Local => tree.resume(),
            Err(error) => Err(error),
        }
    }

    /// Fails with `Error::Unsupported` if process `pid` has so many threads that distribution would
    /// be slower, unless the process needs the memory of the other hosts.
    fn check_thread_count(&self, tree: &ProcessTree, pid: Pid) -> Result<()> {
        let is_oversubscribed = self.is_oversubscribed(tree.tasks.threads(pid).len());
        if is_oversubscribed && !self.schedule.is_short_of_memory {
            return Err(unsupported(
                "has far more threads than its stations have cores",
            ));
        }
        Ok(())
    }

    /// Pauses the job, and sets up all nodes to run the threads of process `pid`: each gets its id,
    /// its CPUs, the program's vDSO and the program's mappings. `resume` then starts the threads.
    ///
    /// Fails with `Error::Unsupported` if the process cannot be distributed in its present state.
    fn prepare_nodes(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        pid: Pid,
    ) -> Result<Preparation> {
        // Admit the nodes that have joined, and drop those that have failed.
        self.peers.update_membership();
        if !self.peers.has_remote() {
            return Ok(Preparation::NoRemoteNode);
        }

        // The program can notice a pause, so check first whether that would be in vain. Only the
        // second inspection is reliable, because the process can no longer change then.
        inspect_process(tree, pid)?;
        tree.pause_locally(host)?;
        let vdso = inspect_process(tree, pid)?;
        check_paused_threads(tree, pid)?;
        // Deputies close descriptors from the stub, whose calls do not stop.
        crate::tracer::fast_path::unpin_all(Tracee::main(pid))?;

        let mut vdso_code = vec![0; (vdso.range.end - vdso.range.start) as usize];
        Tracee::main(pid)
            .read_bytes(vdso.range.start, &mut vdso_code)
            .context(ACTION)?;

        // The nodes start without mappings, so all of the program's count as changes.
        self.memory = Memory::new(pid, vdso.range.clone())?;
        let regions = Layout::default().changes(&self.memory.layout);

        // The process's own memory joins the coherence protocol, as the first owner of all pages.
        self.cache = Cache::new(MEMORY, self.options.invalidation);
        self.enter(Phase::Paused);
        self.schedule.on_distributed();
        self.load_balancer.start_window(now());

        // Set up the nodes. They report their measurements at the highest rate at first, so that a
        // slowdown is noticed early.
        self.peers.send_setups(&vdso, &vdso_code)?;
        self.monitor
            .set_report_period(&mut self.peers, REPORT_PERIOD_MIN)?;
        self.peers.broadcast_layout(regions)?;
        Ok(Preparation::Ready)
    }

    /// Completes the restore of a process that is too large for this host, and resumes the job.
    ///
    /// The `unloaded` pages are divided into chunks, each of which goes to the node with the most
    /// free memory. All nodes read their chunks from the checkpoint `source` concurrently.
    pub(crate) fn load_on_nodes(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        source: &mut dyn DelegatingSource,
        unloaded: Unloaded,
    ) -> Result<()> {
        // Set up the nodes for this process, without starting its threads.
        if self.prepare_nodes(tree, host, unloaded.pid)? == Preparation::NoRemoteNode {
            return Err(too_small());
        }

        // The nodes accept pages, and report their free memory, only during a round, in which they
        // normally run threads.
        self.peers.announce_round_without_threads()?;
        let free_bytes = self.wait_for_free_bytes(tree, host)?;
        let mut plan = LoadPlan::new(&unloaded, free_bytes)?;
        while !plan.is_complete() {
            plan.order_loads(source, &mut self.peers)?;
            match plan.take_home_chunk() {
                Some(chunk) => {
                    // The orders must be on their way before this thread blocks.
                    self.peers.flush()?;
                    let main = Tracee::main(unloaded.pid);
                    let write = |range: Range<u64>, bytes: &[u8]| main.write(range.start, bytes);
                    crate::memory::load(&mut Shifted(source, unloaded.base), &chunk, write)?;
                    self.transfer(tree, host, &chunk, HOME_NODE)?;
                }
                None => self.serve_until(tree, host, |home| !home.load_reports.is_empty())?,
            }
            for (node, report) in std::mem::take(&mut self.load_reports) {
                source.on_loaded(&report)?;
                let chunk = plan.take_loaded_chunk(node);
                self.transfer(tree, host, &chunk, node)?;
            }
        }
        self.resume(tree)
    }

    /// Makes `node` the owner of the pages in `chunk`, and frees them in the process. Unless that
    /// is the home's own node, the pages are untouched here, and the node
    /// [has their contents](crate::distributed::loaded_pages).
    fn transfer(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        chunk: &RangeSet,
        node: NodeId,
    ) -> Result<()> {
        for pages in chunk.iter().flat_map(Pages::covering) {
            self.cache.give_away(pages, node);
        }
        self.serve_until(tree, host, |home| home.cache.is_idle())?;
        let mut calls = self.memory.take_madvise_calls(&self.cache);
        tree.events.run(Tracee::main(self.memory.pid), &mut calls)
    }

    /// Waits until every node has reported its memory, and returns how many bytes each can accept.
    fn wait_for_free_bytes(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<Vec<u64>> {
        self.serve_until(tree, host, |home| {
            home.peers.iter().all(|it| it.report.available > 0)
        })?;
        let available = self.peers.iter().map(|it| it.report.available);
        Ok(Vec::from_iter(
            available.map(|it| it.saturating_sub(RESERVE_BYTES)),
        ))
    }

    /// Starts the [paused](Phase::Paused) threads on their nodes, and resumes the other processes.
    pub(crate) fn resume(&mut self, tree: &mut ProcessTree) -> Result<()> {
        if self.phase == Phase::Paused {
            self.start_threads(tree)?;
        }
        let distributed_process = self.is_distributed().then_some(self.memory.pid);
        tree.tasks.resume_paused_except(distributed_process)
    }

    /// Starts the paused threads on the nodes, which begins a *round* that lasts until they stop
    /// again. Each thread's registers are sent to its node. The original thread stays here as a
    /// sleeping *deputy*, which executes the system calls.
    fn start_threads(&mut self, tree: &mut ProcessTree) -> Result<()> {
        let contexts = read_contexts(tree, self.memory.pid)?;

        // The program's OpenMP threads (its *team*), which is empty if it has none.
        let mut team = Team::read(self.memory.pid);

        self.deputies.forget_exited_threads(tree);

        self.enter(Phase::Distributed);
        self.stops.needs_new_placement = false;

        // Serve the nodes' requests for the process's pages again, if a checkpoint stopped that.
        self.cache.thaw();

        // The index into `members` and `team_nodes` is the OpenMP thread number.
        let members = team.threads();
        let team_nodes = place_team(members.len(), self.peers.len());
        self.place_primary_thread(&mut team);

        self.peers.announce_round(&team, &team_nodes)?;
        self.monitor.start_measuring_round(&self.peers, &members);
        self.deputies.team_members.clone_from(&members);

        for (tid, mut context) in contexts {
            // Every thread gets a default node, which applies while it is not in the team.
            let default_node = self.deputies.default_node(tid, self.peers.len());
            let node = match members.iter().position(|member| *member == tid) {
                Some(PRIMARY_THREAD_NUMBER) => self.primary.node,
                Some(number) => team_nodes[number],
                None => default_node,
            };

            // An interrupted system call must be restartable without this kernel's state.
            tree.tasks.get(tid).resolve_restart(&mut context.registers);
            restart_futex_wait(&mut context.registers);
            self.deputies
                .start_thread(tree, tid, context, node, &mut self.peers)?;
        }
        Ok(())
    }

    /// Sets the node of the `team`'s primary thread. That thread may follow its pages to another
    /// node, but only in serial code. In a parallel region, it runs at home.
    fn place_primary_thread(&mut self, team: &mut Team) {
        let wanted_node = self.primary.node;
        self.primary.node = team.place_primary(wanted_node);
    }
}

fn unsupported(reason: &str) -> Error {
    Error::Unsupported(reason.to_owned())
}

/// Checks that the threads of process `pid` can run on other hosts, and returns its vDSO, which
/// those hosts must mirror.
///
/// Fails with `Error::Unsupported` if they cannot. The reason is phrased to follow "the program".
fn inspect_process(tree: &mut ProcessTree, pid: Pid) -> Result<Vdso> {
    // State that prevents a checkpoint, such as the program's own seccomp filter, also prevents
    // distribution.
    tree.check_obstacles()?;

    // This is the case after a restore on a host without user namespaces, where the tracer converts
    // the process ids in system calls.
    if crate::tracer::translation::translates_ids() {
        return Err(unsupported("has translated ids"));
    }

    // The process must not be suspended by a signal such as SIGSTOP, nor have `/proc/PID/mem` open,
    // through which it would miss the pages on the nodes.
    tree.tasks.check_not_suspended(pid)?;
    memory::check_descriptors(pid)?;

    let process = tree.processes.by_id.get(&pid).ok_or(Error::Gone)?;
    if process.executable.has_main_exited {
        return Err(unsupported("has no main thread"));
    }
    Ok(process.executable.vdso.clone())
}

/// Fails with `Error::Unsupported` if the threads of process `pid` cannot move to other hosts, for
/// a reason that is visible only while the process is paused: a timer that counts CPU time,
/// register state that cannot migrate, or a call that would return a short count.
fn check_paused_threads(tree: &mut ProcessTree, pid: Pid) -> Result<()> {
    let contexts = read_contexts(tree, pid)?;
    if has_cpu_timer(tree, pid)? {
        return Err(unsupported("has a timer for CPU time"));
    }
    for &(tid, ref context) in &contexts {
        if let Some(reason) = thread_abi::migration_obstacle(context) {
            return Err(unsupported(reason));
        }
        if short_transfer::is_unfinished(Tracee { tid, pid }, context.registers) {
            return Err(unsupported("waits to complete a partial read or write"));
        }
    }
    Ok(())
}

/// Returns whether the paused process `pid` has a timer that counts CPU time. Such a timer would
/// stand still while the threads run on other hosts, because the original threads only sleep.
fn has_cpu_timer(tree: &mut ProcessTree, pid: Pid) -> Result<bool> {
    // Only the process itself can read its interval timers, so inject `getitimer` calls. Their
    // argument 1 points to the result.
    let mut batch = Batch::default();
    let timers = [libc::ITIMER_VIRTUAL, libc::ITIMER_PROF]
        .map(|it| batch.query::<TimerSetting>(libc::SYS_getitimer, &[it as u64], 1));
    tree.target(pid).run(&mut batch)?;
    let is_armed = |timer| batch.get::<TimerSetting>(timer).remaining != Time::default();
    if timers.into_iter().any(is_armed) {
        return Ok(true);
    }

    // This file lists the POSIX timers. The ids of CPU-time clocks are negative.
    Ok(procfs::read_text(pid, "timers")?.contains("ClockID: -"))
}

/// Reads the registers of all threads of a paused process.
fn read_contexts(tree: &ProcessTree, pid: Pid) -> Result<Vec<(Pid, Context)>> {
    let mut contexts = Vec::new();
    for tid in tree.tasks.threads(pid) {
        let registers = ptrace::registers(tid).context(ACTION)?;
        contexts.push((tid, Context::read(tid, registers)?));
    }
    Ok(contexts)
}

/// Adjusts the `registers` of a thread that was interrupted in a futex wait with a timeout, so that
/// the thread can move to a node.
///
/// Linux would continue such a wait with `restart_syscall`, on the futex in this host's kernel,
/// where no wake-up would arrive. The thread instead repeats the original call on its node, or,
/// for `FUTEX_WAIT`, returns from it.
fn restart_futex_wait(registers: &mut Registers) {
    if !registers.needs_restart_block() || registers.syscall_number() != libc::SYS_futex {
        return;
    }

    // With this result, the original call is restarted instead of `restart_syscall`.
    registers.set_result(-ERESTARTNOINTR);

    // The timeout of `FUTEX_WAIT` is relative, and its rest is unknown. Repeating all of it after
    // every move could keep it from ever expiring. That call therefore returns zero instead, as
    // after a spurious wake-up, which its caller must expect anyway.
    let operation = registers.argument(1) as i32 & !libc::FUTEX_PRIVATE_FLAG;
    if operation == libc::FUTEX_WAIT {
        registers.finish_syscall(0);
    }
}
