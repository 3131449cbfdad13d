//! Moves the threads between the home and the nodes.
//!
//! ```text
//!   Local ──► Distributed ──► Stopping ──► Pausing ──► Paused ──► Local (gathered)
//!                  ▲                                      │
//!                  └──────────── checkpoint ──────────────┘
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use plurix_coherence::{Cache, Claim, MEMORY, Micros, NodeId};
use plurix_net::Connection;
use plurix_sys::cgroup::available_memory;

use super::memory::{self, Memory};
use super::{Home, Phase, Recall, Thread, signals};
use crate::arch::{Context, stub};
use crate::distributed::affinity::Cpus;
use crate::distributed::layout::Layout;
use crate::distributed::message::{Setup, ToHome, ToNode};
use crate::distributed::node::{RESERVE_BYTES, measurement_period, result_of};
use crate::distributed::team::Team;
use crate::distributed::{REPORT_PERIOD_MAX, REPORT_PERIOD_MIN, Record, now, receive};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::abi::{Time, TimerSetting};
use crate::sys::ptrace::{self, ERESTARTNOINTR, ERESTARTSYS};
use crate::tracer::{Batch, Host, ProcessTree, RESERVED, Tracee, ignore_gone};
use crate::{PAGE_BYTES, procfs};

/// Minimum time that gathered threads stay at home.
const STAY_MIN: Micros = 20_000;
/// Gathered threads stay at home this many times as long as it took to gather them, so that a
/// program that needs it often does not spend its time moving.
const STAY_FACTOR: Micros = 10;
/// A search for spin loops stops every thread. If a program has so many that a search takes longer
/// than [`STAY_MIN`], the next one waits this many times the excess.
const SEARCH_PAUSE_FACTOR: Micros = 20;
/// Interval between checks whether an obstacle to distribution has gone.
const OBSTACLE_PERIOD: Micros = 500_000;
/// The time at home before a program without an OpenMP team is distributed. It is about eight times
/// as long as moving a page there and back takes.
const DELAY_PER_PAGE: Micros = 250;
const DELAY_MAX: Micros = 600_000_000;
/// Threads stay at home if there are more than the first number, plus the second for each CPU. Such
/// threads mostly wait, and the cost of every event grows with their number.
const THREADS_MAX: [usize; 2] = [256, 8];
/// The usual size of a thread's stack, which is mostly unused.
const STACK_BYTES: u64 = 8 << 20;
const ACTION: &str = "move a thread";

impl Home {
    /// Returns the process to distribute: the one with the most threads, or the largest if this
    /// host is running out of memory.
    pub(super) fn candidate(&self, tree: &ProcessTree) -> Option<Pid> {
        let mut counts = BTreeMap::<_, u64>::new();
        (tree.tasks.iter()).for_each(|it| *counts.entry(it.id.pid).or_default() += 1);
        if self.is_short {
            let size = |pid| procfs::stat(pid).map_or(0, |it| it.rss * PAGE_BYTES);
            let largest = counts.into_keys().max_by_key(|it| size(*it));
            return largest.filter(|it| size(*it) > RESERVE_BYTES / 2);
        }
        let most = counts.into_iter().max_by_key(|it| (it.1, -it.0));
        most.filter(|it| it.1 > 1).map(|it| it.0)
    }

    /// Returns whether `count` threads are too many to gain from the CPUs of all nodes.
    pub(super) fn is_oversubscribed(&self, count: usize) -> bool {
        let nodes = self.peers.iter().chain(&self.joining);
        count > THREADS_MAX[0] + THREADS_MAX[1] * Cpus::total(nodes.map(|it| &it.cpus))
    }

    /// Distributes the threads that run at home, or schedules another attempt.
    pub(super) fn try_to_distribute(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<()> {
        let available = available_memory();
        let was_short = std::mem::replace(&mut self.is_short, available < 2 * RESERVE_BYTES);
        self.retry_at *= Micros::from(was_short || !self.is_short);
        self.check_at = now() + measurement_period(available);
        let Some(pid) = self.candidate(tree) else {
            return Ok(());
        };
        if now() >= self.retry_at {
            self.retry_at = now() + self.remaining_delay(tree, pid).min(REPORT_PERIOD_MAX);
        }
        if now() < self.retry_at {
            let start = now();
            self.search_spin_loops(tree, host, pid)?;
            let earliest = now() + SEARCH_PAUSE_FACTOR * (now() - start).saturating_sub(STAY_MIN);
            self.spin_search.0 = self.spin_search.0.max(earliest);
            self.check_at = self.check_at.min(self.retry_at).min(self.spin_search.0);
            return Ok(());
        }
        self.check_at = 0;
        let prepared = match self.is_oversubscribed(tree.tasks.threads(pid).len()) {
            true if !self.is_short => Err(Error::Unsupported(
                "has far more threads than its stations have cores".to_owned(),
            )),
            _ => self.prepare_nodes(tree, host, pid),
        };
        match prepared {
            Ok(true) => self.resume(tree),
            Err(Error::Unsupported(reason)) => {
                self.warn(
                    host,
                    format!("the program runs on one station while it {reason}"),
                );
                self.retry_at = now() + OBSTACLE_PERIOD;
                tree.resume()
            }
            // The process has exited while the others were being stopped.
            Err(Error::Gone) if self.phase == Phase::Local => tree.resume(),
            result => result.map(drop),
        }
    }

    /// Returns how much longer process `pid` should run at home. Few programs without an OpenMP
    /// team gain, so such a program must first run much longer than moving its data would take.
    fn remaining_delay(&mut self, tree: &ProcessTree, pid: Pid) -> Micros {
        let since = self
            .waiting
            .filter(|it| it.0 == pid)
            .map_or(now(), |it| it.1);
        self.waiting = Some((pid, since));
        let stacks = (tree.tasks.threads(pid).len() as u64 - 1) * STACK_BYTES;
        let data = procfs::status(pid).map_or(0, |it| it.vmdata.unwrap_or(0) << 10);
        let delay = data.saturating_sub(stacks) / PAGE_BYTES * DELAY_PER_PAGE;
        let is_urgent = self.options.always_distributes || self.options.is_profiling;
        match is_urgent || self.is_short || Team::is_loaded(pid) {
            true => 0,
            false => (since + delay.min(DELAY_MAX)).saturating_sub(now()),
        }
    }

    /// Pauses the job, and prepares the nodes for process `pid`. Returns `false` if none is left.
    pub(super) fn prepare_nodes(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        pid: Pid,
    ) -> Result<bool> {
        // Check before stopping the threads, which the program can notice.
        let check = |tree: &mut ProcessTree| {
            tree.check_obstacles()?;
            if crate::tracer::translation::is_active() {
                return Err(Error::Unsupported("has translated ids".to_owned()));
            }
            tree.check_running(pid)?;
            memory::check_descriptors(pid)?;
            let executable = &tree
                .processes
                .by_id
                .get(&pid)
                .ok_or(Error::Gone)?
                .executable;
            if executable.has_main_exited {
                return Err(Error::Unsupported("has no main thread".to_owned()));
            }
            Ok((
                Layout::read(pid, &executable.vdso.range)?,
                executable.vdso.clone(),
            ))
        };
        // A node that has failed while the threads were at home has lost nothing.
        self.peers.append(&mut self.joining);
        self.peers.retain_mut(|peer| {
            let mut messages = std::iter::from_fn(|| {
                let received = receive(peer.connection.as_mut()?);
                Some(received).filter(|it| it.as_ref().map_or(true, |it| !it.is_empty()))
            });
            let is_answer = |it: &&ToHome| matches!(it, ToHome::Cleared);
            let count = messages.try_fold(0, |sum, it| {
                it.map(|it| sum + it.iter().filter(is_answer).count())
            });
            count.map(|it| peer.unconfirmed_clears -= it).is_ok()
        });
        // Each node connects to those before it, and other hosts cannot reach a Unix socket.
        (self.peers).sort_by_key(|it| it.connection.as_ref().map(Connection::is_local));
        if self.peers.len() == 1 {
            return Ok(false);
        }
        check(tree)?;
        tree.pause_locally(host)?;
        let checked = check(tree).and_then(|it| Ok((it, contexts(tree, pid)?)));
        let ((layout, vdso), contexts) = checked?;
        if has_cpu_timer(tree, pid)? {
            return Err(Error::Unsupported("has a timer for CPU time".to_owned()));
        }
        if contexts.iter().any(|it| it.1.uses_tiles()) {
            return Err(Error::Unsupported("uses the AMX tile registers".to_owned()));
        }
        let mut code = vec![0; (vdso.range.end - vdso.range.start) as usize];
        (Tracee::main(pid).read_bytes(vdso.range.start, &mut code)).context(ACTION)?;
        let changes = Layout::default().changes(&layout);
        self.memory = Memory::new(pid, layout, vdso.range.clone());
        (self.phase, self.cache) = (Phase::Paused, Cache::new(MEMORY, self.options.invalidation));
        let addresses = Vec::from_iter(self.peers.iter().map(|it| it.address.clone()));
        let is_new = std::mem::replace(&mut self.addresses, addresses) != self.addresses;
        for node in 0..self.peers.len() {
            let nodes = Vec::from_iter(self.peers.iter().map(|it| &it.cpus));
            let setup = Setup {
                id: node as NodeId,
                nodes: self.peers.len() as NodeId,
                addresses: is_new.then(|| self.addresses.clone()),
                cpus: Cpus::share(&nodes, node),
                vdso: vdso.clone(),
                code: code.clone(),
            };
            self.send(setup.id, ToNode::Prepare(Box::new(setup)))?;
        }
        self.report_period = REPORT_PERIOD_MIN;
        self.broadcast(|| ToNode::ReportEvery(REPORT_PERIOD_MIN))?;
        self.map(changes).map(|()| true)
    }

    /// Starts the [paused](Phase::Paused) threads on their nodes, and resumes the other processes.
    pub(crate) fn resume(&mut self, tree: &mut ProcessTree) -> Result<()> {
        if self.phase == Phase::Paused {
            self.dispatch(tree)?;
        }
        tree.resume_except((self.phase != Phase::Local).then_some(self.memory.pid))
    }

    fn dispatch(&mut self, tree: &mut ProcessTree) -> Result<()> {
        let (pid, nodes) = (self.memory.pid, self.peers.len());
        let (contexts, mut team) = (contexts(tree, pid)?, Team::read(pid));
        self.ranks
            .retain(|tid, _| tree.tasks.by_id.contains_key(tid));
        (self.phase, self.has_new_team) = (Phase::Distributed, false);
        self.cache.thaw();
        // Neighboring threads of a team tend to share data.
        let members = team.threads();
        let node_of = |id: usize| (id * nodes.min(members.len()) / members.len()) as NodeId;
        let placement = Vec::from_iter((0..members.len()).map(node_of));
        if !team.move_primary(self.primary.node != 0) {
            self.primary.node = 0;
        }
        self.round += 1;
        let round = self.round;
        self.broadcast(|| ToNode::Round(round, team.clone(), placement.clone()))?;
        self.balance.restart(now(), self.totals());
        self.balance.is_learning = !members.is_empty();
        for (tid, mut context) in contexts {
            let registers = &mut context.registers;
            tree.tasks.get(tid).resolve_restart(registers);
            // The kernel would continue to wait on its own futex.
            if registers.needs_restart_block() && registers.syscall_number() == libc::SYS_futex {
                registers.set_result(-ERESTARTNOINTR);
                // The rest of a relative timeout is unknown, and repeating all of it could
                // prevent it forever. The caller must expect a spurious wake-up anyway.
                if registers.argument(1) as i32 & !libc::FUTEX_PRIVATE_FLAG == libc::FUTEX_WAIT {
                    registers.finish_syscall(0);
                }
            }
            let (node, id) = (self.place(tid), members.iter().position(|it| *it == tid));
            let node = match id {
                Some(0) => self.primary.node,
                id => id.map_or(node, node_of),
            };
            let thread = self.threads.entry(tid).or_insert(Thread::new(node));
            let timeout = thread.deadline.map(|it| it.saturating_sub(now()));
            thread.node = node;
            self.send(node, ToNode::Start(tid, Box::new(context), timeout))?;
            self.park(tree, tid)?;
        }
        Ok(())
    }

    /// Returns the node for a thread. Each thread has the lowest rank that was free at its start.
    pub(super) fn place(&mut self, tid: Pid) -> NodeId {
        let rank = self.ranks.get(&tid).copied().unwrap_or_else(|| {
            let mut is_used = vec![false; self.ranks.len()];
            let known = self.ranks.values().filter(|it| **it < self.ranks.len());
            known.for_each(|it| is_used[*it] = true);
            is_used.iter().take_while(|it| **it).count()
        });
        self.ranks.insert(tid, rank);
        let nodes = self.peers.len();
        let node = match self.options.team_size {
            Some(size) if size.get() > nodes => rank % size * nodes / size,
            _ => rank % nodes,
        };
        node as NodeId
    }

    /// Copies the registers of all threads to their deputies, which are stopped afterwards.
    fn stop_threads(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        (self.phase, self.unconfirmed_stops) = (Phase::Stopping, self.peers.len());
        self.broadcast(|| ToNode::Stop)?;
        self.run_until(tree, host, None, |home, _| Ok(home.unconfirmed_stops == 0))?;
        self.phase = Phase::Pausing;
        self.run_until(tree, host, None, |home, tree| {
            let mut is_done = !home.is_updating();
            for tid in Vec::from_iter(home.threads.keys().copied()) {
                is_done &= home.stop_deputy(tree, tid)?;
            }
            Ok(is_done)
        })?;
        for (waiter, outcome) in std::mem::take(&mut self.ended_waits) {
            let thread = self.threads.get_mut(&waiter.thread);
            if let Some(thread) = thread.filter(|it| it.waiter == Some(waiter)) {
                thread.result = Some(result_of(outcome));
            }
        }
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            let restart = self.cancel_call(tid)?;
            let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
            let mut context = thread.context.take().ok_or(Error::Gone)?;
            let registers = &mut context.registers;
            match thread.result.take() {
                Some(result) => registers.finish_syscall(result),
                None if thread.waiter.is_some() => registers.set_result(-ERESTARTSYS),
                None => registers.set_result(restart.unwrap_or(registers.result())),
            }
            tree.tasks.get(tid).note_interruption(*registers);
            context.write(tid)?;
        }
        self.phase = Phase::Paused;
        let copies = Vec::from_iter(self.peers.iter_mut().map(|it| std::mem::take(&mut it.team)));
        let (primary, cpus) = (self.primary.node, self.peers[0].cpus.count());
        self.primary.node = self.primary.target.take().unwrap_or(primary);
        Team::merge(&copies, primary, self.memory.pid, cpus)
    }

    /// Returns the size of the pages that the nodes have, in bytes.
    pub(super) fn resident_bytes(&self) -> u64 {
        self.peers.iter().map(|it| it.report.resident).sum()
    }

    /// Returns whether this host has room for the pages of all nodes.
    pub(super) fn fits_at_home(&self) -> bool {
        let own = &self.peers[0].report;
        let needed = self.cache.absent_bytes().saturating_sub(own.resident);
        needed < RESERVE_BYTES / 2 || needed + RESERVE_BYTES <= own.available
    }

    /// Stops the distributed threads for a checkpoint. They may have to be gathered meanwhile.
    pub(crate) fn pause(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        if self.phase == Phase::Distributed {
            self.bring_home(tree, host)?;
            if self.phase == Phase::Paused {
                self.freeze(tree, host)?;
            }
        }
        Ok(())
    }

    /// Stops the threads. If they are being gathered, also moves all pages home.
    pub(super) fn bring_home(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        let start = now();
        self.stop_threads(tree, host)?;
        if let Some(tid) = self.exiting {
            return self.exit(tree, host, tid);
        }
        let must_gather = self.must_gather();
        let is_routine = self.recall == Some(Recall::Gather(None));
        let reason = match self.recall.take_if(|_| must_gather) {
            None => return Ok(()),
            Some(Recall::Signal) if self.deliver_signals(tree, host, start)? => return Ok(()),
            Some(Recall::Signal) => None,
            Some(Recall::Gather(reason)) => reason,
        };
        if !self.fits_at_home() {
            let reason = reason.unwrap_or_else(|| "handles a signal".to_owned());
            return Err(Error::Incompatible(format!(
                "the program {reason}, which requires all of its memory on one host; resume the \
                 job on a larger host"
            )));
        }
        self.collect_profile(tree, host)?;
        self.cache.freeze();
        let pages = Vec::from_iter(self.cache.shared(0..u64::MAX));
        let pin = (self.cache).pin(pages.into_iter().map(|it| (it, Claim::Write)));
        self.run_until(tree, host, None, |home, _| Ok(home.cache.is_pinned(pin)))?;
        for (tid, thread) in std::mem::take(&mut self.threads) {
            let task = tree.tasks.get(tid);
            task.timed_wait = task.timed_wait.or(thread.timed_wait);
            let pid = self.memory.pid;
            signals::queue(tree, Tracee { tid, pid }, &thread.signals)?;
        }
        if let Some(reason) = reason {
            let text = format!("the program's threads return to one station whenever it {reason}");
            self.warn(host, text);
        }
        if !is_routine {
            Record::mark_gap()?;
        }
        self.retry_at = (self.retry_at).max(now() + STAY_MIN.max(STAY_FACTOR * (now() - start)));
        self.clear(tree)
    }

    /// Makes the nodes forget the process.
    pub(super) fn clear(&mut self, tree: &mut ProcessTree) -> Result<()> {
        if self.snapshot.is_active() {
            self.end_snapshot()?;
        }
        (self.threads, self.calls, self.ended_waits, self.cache) = Default::default();
        (self.interrupted, self.newborn, self.inbox) = Default::default();
        (self.recall, self.exiting, self.unconfirmed_maps) = Default::default();
        (self.options.modified_pages).store(0, Ordering::Relaxed);
        (self.phase, self.spin_search) = (Phase::Local, (0, 0));
        self.primary = Default::default();
        // Freeing the pages would delay the end of the job.
        if tree.has_ended() {
            return Ok(());
        }
        for peer in &mut self.peers {
            peer.unconfirmed_clears += 1;
            (peer.report.resident, peer.report.available) = (0, 0);
        }
        let round = self.round;
        self.broadcast(|| ToNode::Clear(round))?;
        for message in std::mem::take(&mut self.inbox) {
            self.with_node(|node| node.receive(&mut tree.events, message))?;
        }
        self.flush()
    }

    /// Lets thread `tid` end the process. The pages in the caches are no longer needed.
    fn exit(&mut self, tree: &mut ProcessTree, host: &mut dyn Host, tid: Pid) -> Result<()> {
        self.collect_profile(tree, host)?;
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        registers.jump_to_syscall(RESERVED.start + stub::CALL, libc::SYS_exit_group);
        ptrace::set_registers(tid, registers).context(ACTION)?;
        ptrace::set_signal_mask(tid, !0).context(ACTION)?;
        tree.tasks.resume(tid, 0)?;
        // The other deputies must not be resumed meanwhile.
        while tree.processes.by_id.contains_key(&self.memory.pid) {
            let (tid, stop) = tree.events.next(true)?.ok_or(Error::Gone)?;
            ignore_gone(tree.handle(host, tid, stop))?;
        }
        self.clear(tree)
    }
}

/// Returns whether a paused process has a timer that would stand still while its deputies sleep.
fn has_cpu_timer(tree: &mut ProcessTree, pid: Pid) -> Result<bool> {
    let mut batch = Batch::default();
    let timers = [libc::ITIMER_VIRTUAL, libc::ITIMER_PROF]
        .map(|it| batch.query::<TimerSetting>(libc::SYS_getitimer, &[it as u64], 1));
    tree.target(pid).run(&mut batch)?;
    // The ids of CPU-time clocks are negative.
    Ok(timers
        .into_iter()
        .any(|it| batch.get::<TimerSetting>(it).remaining != Time::default())
        || procfs::read_text(pid, "timers")?.contains("ClockID: -"))
}

/// Reads the registers of all threads of a paused process.
fn contexts(tree: &ProcessTree, pid: Pid) -> Result<Vec<(Pid, Context)>> {
    let read = |tid| {
        Ok((
            tid,
            Context::read(tid, ptrace::registers(tid).context(ACTION)?)?,
        ))
    };
    tree.tasks.threads(pid).into_iter().map(read).collect()
}
