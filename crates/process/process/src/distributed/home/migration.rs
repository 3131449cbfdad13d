//! Moves the threads between the home and the nodes.
//!
//! ```text
//!   Local ──► Distributed ──► Stopping ──► Pausing ──► Paused ──► Local (gathered)
//!                  ▲                                      │
//!                  └──────────── checkpoint ──────────────┘
//! ```

use std::collections::BTreeSet;

use plurix_coherence::{Claim, Micros, NodeId};

use super::{Home, Phase, Thread, memory};
use crate::distributed::affinity::Cpus;
use crate::distributed::layout::Layout;
use crate::distributed::message::ToNode;
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::image::Context;
use crate::procfs;
use crate::sys::abi::{Time, TimerSetting};
use crate::sys::ptrace::{self, ERESTARTNOINTR, ERESTARTSYS};
use crate::sys::{Pid, stub};
use crate::tracer::{Batch, Host, Process, RESERVED, Tracee};

/// Minimum time that gathered threads stay at home.
const STAY_MIN: Micros = 20_000;
/// Gathered threads stay at home this many times as long as it took to gather them, so that a
/// program that needs it often does not spend its time moving.
const STAY_FACTOR: Micros = 10;
/// Interval between checks whether an obstacle to distribution has gone.
const OBSTACLE_PERIOD: Micros = 500_000;
const ACTION: &str = "move a thread";

impl Home {
    /// Distributes the threads that run at home, or schedules another attempt.
    pub(super) fn try_to_distribute(
        &mut self,
        process: &mut Process,
        host: &mut dyn Host,
    ) -> Result<()> {
        match self.distribute(process, host) {
            Err(Error::Unsupported(reason)) => {
                self.warn(
                    host,
                    format!("the program runs on one station while it {reason}"),
                );
                self.retry_at = now() + OBSTACLE_PERIOD;
                process.resume()
            }
            result => result,
        }
    }

    fn distribute(&mut self, process: &mut Process, host: &mut dyn Host) -> Result<()> {
        // Check before stopping the threads, which the program can notice.
        let check = |process: &mut Process| {
            process.check_obstacles()?;
            process.check_alone()?;
            memory::check_descriptors(process)?;
            if process.executable()?.has_main_exited {
                return Err(Error::Unsupported("has no main thread".to_owned()));
            }
            Layout::read(process.id(), &process.executable()?.vdso.range)
        };
        // A node that has failed while the threads were at home has lost nothing.
        self.peers.append(&mut self.joining);
        (self.peers).retain_mut(|it| it.connection.as_mut().is_none_or(|it| it.receive().is_ok()));
        if self.peers.len() == 1 {
            return Ok(());
        }
        check(process)?;
        process.pause_locally(host)?;
        let layout = check(process)?;
        if has_cpu_timer(process)? {
            return Err(Error::Unsupported("has a timer for CPU time".to_owned()));
        }
        let contexts = contexts(process)?;
        if contexts.iter().any(|it| it.1.uses_tiles()) {
            return Err(Error::Unsupported("uses the AMX tile registers".to_owned()));
        }
        self.phase = Phase::Paused;
        let vdso = &process.executable()?.vdso;
        let mut code = vec![0; (vdso.range.end - vdso.range.start) as usize];
        (Tracee::main(process.id()).read_bytes(vdso.range.start, &mut code)).context(ACTION)?;
        self.broadcast(|| ToNode::Reset(vdso.clone(), code.clone()))?;
        for node in 0..self.peers.len() {
            let nodes = Vec::from_iter(self.peers.iter().map(|it| &it.cpus));
            self.send(node, ToNode::Bind(Cpus::share(&nodes, node)))?;
        }
        self.map(Layout::default().changes(&layout))?;
        self.layout = layout;
        self.resume(process)
    }

    /// Starts the [paused](Phase::Paused) threads on their nodes. The deputies remain stopped.
    pub(super) fn dispatch(&mut self, process: &mut Process) -> Result<()> {
        let contexts = contexts(process)?;
        self.ranks
            .retain(|tid, _| process.tasks.by_id.contains_key(tid));
        (self.phase, self.is_frozen) = (Phase::Distributed, true);
        self.balance.restart(now(), self.totals());
        for (tid, mut context) in contexts {
            let registers = &mut context.registers;
            process.tasks.get(tid).resolve_restart(registers);
            // The kernel would continue to wait on its own futex.
            if registers.needs_restart_block() && registers.orig_rax == libc::SYS_futex {
                registers.rax = -ERESTARTNOINTR;
                // The rest of a relative timeout is unknown, and repeating all of it could
                // prevent it forever. The caller must expect a spurious wake-up anyway.
                if registers.rsi as i32 & !libc::FUTEX_PRIVATE_FLAG == libc::FUTEX_WAIT {
                    (registers.rax, registers.orig_rax) = (0, -1);
                }
            }
            let node = self.place(tid);
            self.threads.entry(tid).or_insert(Thread::new(node));
            self.send(node, ToNode::Start(tid, Box::new(context)))?;
        }
        Ok(())
    }

    /// Returns the node for a thread. Each thread has the lowest rank that was free at its start.
    pub(super) fn place(&mut self, tid: Pid) -> NodeId {
        let used = BTreeSet::from_iter(self.ranks.values().copied());
        let free = (0..).find(|it| !used.contains(it)).unwrap_or(0);
        let (rank, nodes) = (*self.ranks.entry(tid).or_insert(free), self.peers.len());
        match self.options.team_size {
            // Neighboring threads of a team tend to share data.
            Some(size) if size.get() > nodes => rank % size * nodes / size,
            _ => rank % nodes,
        }
    }

    /// Copies the registers of all threads to their deputies, which are stopped afterwards.
    fn recall(&mut self, process: &mut Process, host: &mut dyn Host) -> Result<()> {
        (self.phase, self.unconfirmed_stops) = (Phase::Stopping, self.peers.len());
        self.broadcast(|| ToNode::Stop)?;
        self.run_until(process, host, None, |home, _| {
            Ok(home.unconfirmed_stops == 0)
        })?;
        self.phase = Phase::Pausing;
        self.run_until(process, host, None, |home, process| {
            let mut is_done = !home.is_updating();
            for tid in Vec::from_iter(home.threads.keys().copied()) {
                is_done &= home.stop_deputy(process, tid)?;
            }
            Ok(is_done)
        })?;
        self.futexes = Default::default();
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            let restart = self.cancel_call(tid)?;
            let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
            let mut context = thread.context.take().ok_or(Error::Gone)?;
            let registers = &mut context.registers;
            match thread.result.take() {
                Some(result) => (registers.rax, registers.orig_rax) = (result, -1),
                None if thread.wait.is_some() && registers.is_restarting() => {
                    registers.rax = -ERESTARTSYS
                }
                None => registers.rax = restart.unwrap_or(registers.rax),
            }
            process.tasks.get(tid).note_interruption(*registers);
            context.write(tid)?;
        }
        self.phase = Phase::Paused;
        self.run_until(process, host, None, |home, _| Ok(home.directory.is_idle()))
    }

    /// Copies the modified pages to main memory. [`Claim::Write`] also empties the caches.
    fn write_back(
        &mut self,
        process: &mut Process,
        host: &mut dyn Host,
        claim: Claim,
    ) -> Result<()> {
        let pages = Vec::from_iter(self.directory.cached(0..u64::MAX, claim));
        let pin = self.directory.pin(pages);
        self.run_until(process, host, None, |home, _| Ok(home.pinned.remove(&pin)))?;
        self.directory.unpin(pin);
        Ok(())
    }

    /// Stops the distributed threads for a checkpoint. Returns `false` if they run at home,
    /// possibly because they had to be gathered meanwhile.
    pub(crate) fn pause(&mut self, process: &mut Process, host: &mut dyn Host) -> Result<bool> {
        if self.phase == Phase::Distributed {
            self.bring_home(process, host)?;
        }
        Ok(self.phase == Phase::Paused)
    }

    /// Makes the process complete again. It continues at home if it is being gathered, and
    /// otherwise stays paused.
    pub(super) fn bring_home(&mut self, process: &mut Process, host: &mut dyn Host) -> Result<()> {
        let start = now();
        self.recall(process, host)?;
        if let Some(tid) = self.exiting {
            return self.exit(process, host, tid);
        }
        let Some(reason) = self.gathering.take() else {
            return self.write_back(process, host, Claim::Read);
        };
        self.collect_profile(process, host)?;
        self.write_back(process, host, Claim::Write)?;
        for (tid, thread) in std::mem::take(&mut self.threads) {
            let task = process.tasks.get(tid);
            task.timed_wait = task.timed_wait.or(thread.timed_wait);
            let (pid, mut batch) = (process.id(), Batch::default());
            for info in &thread.signals {
                let arguments = [pid as u64, tid as u64, info.signal as u64, batch.put(info)];
                batch.call(ACTION, libc::SYS_rt_tgsigqueueinfo, &arguments);
            }
            if !thread.signals.is_empty() {
                process.events.run(Tracee { tid, pid }, &mut batch)?;
            }
        }
        if let Some(reason) = reason {
            let text = format!("the program's threads return to one station whenever it {reason}");
            self.warn(host, text);
        }
        (self.phase, self.directory) = (Phase::Local, Default::default());
        self.retry_at = (self.retry_at).max(now() + STAY_MIN.max(STAY_FACTOR * (now() - start)));
        process.resume()
    }

    /// Lets thread `tid` end the process. The pages in the caches are no longer needed.
    fn exit(&mut self, process: &mut Process, host: &mut dyn Host, tid: Pid) -> Result<()> {
        self.collect_profile(process, host)?;
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        (registers.rax, registers.orig_rax) = (libc::SYS_exit_group, -1);
        registers.rip = RESERVED.start + stub::CALL;
        ptrace::set_registers(tid, registers).context(ACTION)?;
        ptrace::set_signal_mask(tid, !0).context(ACTION)?;
        process.tasks.resume(tid, 0)?;
        Err(Error::Gone)
    }

    /// Resumes the threads and their deputies after [`pause`](Self::pause).
    pub(crate) fn resume(&mut self, process: &mut Process) -> Result<()> {
        if self.phase == Phase::Paused {
            self.dispatch(process)?;
        }
        if std::mem::take(&mut self.is_frozen) {
            let idle = self
                .threads
                .keys()
                .filter(|it| !self.calls.contains_key(it));
            for tid in Vec::from_iter(idle.copied()) {
                self.park(process, tid)?;
            }
        }
        Ok(())
    }
}

/// Returns whether a paused process has a timer that would stand still while its deputies sleep.
fn has_cpu_timer(process: &mut Process) -> Result<bool> {
    let mut batch = Batch::default();
    let timers = [libc::ITIMER_VIRTUAL, libc::ITIMER_PROF]
        .map(|it| batch.query::<TimerSetting>(libc::SYS_getitimer, &[it as u64], 1));
    process.target(process.id()).run(&mut batch)?;
    // The ids of CPU-time clocks are negative.
    Ok(timers
        .into_iter()
        .any(|it| batch.get::<TimerSetting>(it).remaining != Time::default())
        || procfs::read_text(process.id(), "timers")?.contains("ClockID: -"))
}

/// Reads the registers of all threads of a paused process.
fn contexts(process: &Process) -> Result<Vec<(Pid, Context)>> {
    let read = |tid| {
        Ok((
            tid,
            Context::read(tid, ptrace::registers(tid).context(ACTION)?)?,
        ))
    };
    process.threads().into_iter().map(read).collect()
}
