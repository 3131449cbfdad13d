//! Starts a node's threads, and handles their `ptrace` stops and system calls.
//!
//! The *home* is the host of the original process. The *shadow process* is the local process in
//! which a node runs the program's threads. A thread has an `id`, which the program knows, and a
//! `tid` in that process. It runs under `PTRACE_SYSEMU`, so it stops at each system call without
//! executing it. The node emulates the call, or *delegates* it to the home.
//!
//! The node *samples* a thread by interrupting it, to see whether it is in a spin loop. Some
//! samples are periodic, for the statistics. The others are for the `cache`, which keeps the node's
//! pages coherent, and gives them up sooner if the threads only spin.

use plurix_coherence::{FutexCommand, Micros, Outcome};

use super::futex_calls::{self, Step, result_of};
use super::openmp_barrier::try_to_wait_at_barrier;
use super::serial_cost::Transfer;
use super::spin_detection::{SamplePurpose, detect_spin_loop};
use super::thread::{State, Thread};
use super::{ACTION, Node};
use crate::arch::{Context, Registers, thread_abi};
use crate::distributed::message::{Body, Call, ToHome};
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, ERESTARTNOINTR, Stop};
use crate::sys::{self, Pid};
use crate::tracer::Events;

fn killed() -> Error {
    Error::NodeLost("its threads were killed".to_owned())
}

/// Returns the stop that the node must handle for the `reported` one of thread `tid`, after
/// removing the effects of the tracer's fast path and of signals from other processes.
fn normalize_stop(events: &Events, tid: Pid, reported: Stop) -> Stop {
    let stop = match reported {
        // The tracer may have patched the call site to jump to an injected handler. If so, move the
        // thread back to that site.
        Stop::Syscall => events.leave_handler(tid, reported),
        _ => reported,
    };
    forward_or_drop_sent_signal(tid, stop)
}

/// Returns `Stop::Interrupted` if thread `tid` has stopped for a signal that another process has
/// sent, and otherwise `stop`. That drops the signal, because the program receives signals at home.
fn forward_or_drop_sent_signal(tid: Pid, stop: Stop) -> Stop {
    let Some(info) = sent_signal(tid, stop) else {
        return stop;
    };
    // A SIGHUP, SIGINT or SIGTERM from outside the job is forwarded to this process's parent.
    if sys::termination_signals::is_external(tid, &info) {
        sys::termination_signals::send_to_parent(info.signal);
    }
    Stop::Interrupted
}

/// Returns the signal for which thread `tid` has stopped, if a process has sent it.
fn sent_signal(tid: Pid, stop: Stop) -> Option<SignalInfo> {
    let Stop::Signal(_) = stop else {
        return None;
    };
    // The kernel's own signals have positive codes.
    ptrace::signal_info(tid).ok().filter(|info| info.code <= 0)
}

impl Node {
    /// Starts the program's thread `id` on this node, by loading its registers (`context`) into a
    /// spare or new thread of the local *shadow process*.
    ///
    /// If the thread was interrupted in a system call, it begins by repeating that call. `timeout`
    /// is the remaining time if that is a timed futex wait.
    pub(super) fn start(
        &mut self,
        events: &mut Events,
        id: Pid,
        mut context: Context,
        timeout: Option<Micros>,
    ) -> Result<()> {
        let tid = match self.threads.spare.pop_first() {
            Some(tid) => tid,
            None => self.shadow.create_thread(events)?,
        };

        // An interrupted call has a restart code, such as `-ERESTARTSYS`, as its result.
        let was_in_system_call = context.registers.is_restarting();
        let mut thread = Thread::new(id, tid, context.registers, self.statistics.current_time());
        if was_in_system_call {
            thread.deadline = timeout.map(|it| now().saturating_add(it));
        }
        self.threads.insert(tid, thread);

        // This host's kernel must not restart the call, because `on_call` repeats it, from the
        // unchanged registers that `Thread::new` has copied above.
        context.registers.cancel_syscall();
        context.write(tid)?;
        if was_in_system_call {
            self.on_call(tid)
        } else {
            ptrace::resume_emulating(tid).context(ACTION)
        }
    }

    /// Handles a `ptrace` stop of thread `tid`, which runs the program's code on this node. Stores
    /// its registers, and then emulates or delegates a system call, reports a signal that an
    /// instruction has raised to the home, or handles an interrupt.
    pub(in crate::distributed) fn on_event(
        &mut self,
        events: &Events,
        tid: Pid,
        reported: Stop,
    ) -> Result<()> {
        let now = self.statistics.update(&mut self.threads, &self.cache);
        let mut is_32_bit_call = false;
        if reported == Stop::Syscall {
            let call = ptrace::syscall(tid).map_err(|_| killed())?;

            // A wait at an OpenMP barrier is frequent, and needs none of the steps below.
            if try_to_wait_at_barrier(&mut self.threads, tid, &call, now) {
                return Ok(());
            }
            is_32_bit_call = !call.is_64_bit();
        }

        let stop = normalize_stop(events, tid, reported);
        self.record_stop(tid, stop)?;
        match stop {
            Stop::Syscall => self.on_syscall_stop(tid, is_32_bit_call),
            Stop::Signal(signal) => self.report_fault_signal(tid, signal),
            Stop::Interrupted => self.on_interrupted(tid),
            // These threads never exit or spawn on their own, so any other event means that their
            // process was killed.
            _ => Err(killed()),
        }
    }

    /// Marks thread `tid` as stopped, and stores its registers. A stop due to an interrupt also
    /// serves as a sample of whether the thread is in a spin loop.
    fn record_stop(&mut self, tid: Pid, stop: Stop) -> Result<()> {
        let registers = ptrace::registers(tid).map_err(|_| killed())?;
        let is_sample = stop == Stop::Interrupted;
        if is_sample {
            // This compares with the previous registers, so it must precede storing the new ones.
            self.on_sample(tid, registers);
        }

        let thread = self.threads.by_tid.get_mut(&tid).ok_or_else(killed)?;
        thread.state = State::Stopped;
        thread.registers = registers;
        thread.stopped_at = self.statistics.current_time();
        if !is_sample {
            thread.end_spin_loop();
        }
        Ok(())
    }

    /// Determines from a sample of its `registers` whether thread `tid` is in a spin loop, and
    /// records that either in the statistics or in the thread.
    fn on_sample(&mut self, tid: Pid, registers: Registers) {
        let is_spinning = detect_spin_loop(&mut self.threads, &self.shadow, tid, registers);
        match self.sampler.take_purpose(tid) {
            // Setting `thread.is_spinning` here would make the cache give up pages sooner.
            SamplePurpose::Statistics => {
                let spins_at = is_spinning.then_some(registers.instruction_pointer());
                self.sampler.count_periodic_sample(
                    &mut self.statistics.usage,
                    &self.shadow,
                    spins_at,
                );
            }
            SamplePurpose::Search => {
                if let Some(thread) = self.threads.by_tid.get_mut(&tid) {
                    thread.is_spinning = is_spinning;
                }
            }
        }
    }

    /// Handles thread `tid`, which has stopped at the start of a system call.
    fn on_syscall_stop(&mut self, tid: Pid, is_32_bit_call: bool) -> Result<()> {
        // Mark the call for a restart, so that it is repeated if the thread leaves this node before
        // it has a result.
        self.threads.get(tid)?.registers.set_result(-ERESTARTNOINTR);
        if is_32_bit_call {
            // The call cannot be delegated, so ask the home to take all threads back.
            self.send(ToHome::Gather("runs 32-bit code".to_owned()));
            return Ok(());
        }
        self.on_call(tid)
    }

    /// Reports a signal that an instruction of thread `tid` has raised to the home, which delivers
    /// all signals. The thread stays stopped, and may repeat the instruction there.
    fn report_fault_signal(&mut self, tid: Pid, signal: i32) -> Result<()> {
        let thread = self.threads.get(tid)?;
        if signal == libc::SIGTRAP {
            thread_abi::repeat_breakpoint(&mut thread.registers);
        }
        let fault = ToHome::Fault(thread.id, ptrace::signal_info(tid).context(ACTION)?);
        self.send(fault);
        Ok(())
    }

    /// Handles thread `tid` after a `ptrace` interrupt. If the node is stopping its threads, the
    /// thread stays stopped, unless it must first leave the vDSO. Otherwise, it was only sampled,
    /// and is resumed.
    fn on_interrupted(&mut self, tid: Pid) -> Result<()> {
        let thread = self.threads.get(tid)?;
        if self.is_stopping {
            if !self.shadow.is_vdso(thread.registers.instruction_pointer()) {
                return Ok(());
            }

            // A thread cannot leave the node from within the vDSO, whose code differs between
            // hosts. Let it run, and do not try to stop it again before `runs_until`. The time
            // grows while the registers show no progress.
            let run_time = thread.vdso_backoff.next(thread.registers);
            thread.runs_until = now() + run_time.as_micros() as Micros;
        }
        thread.state = State::Running;
        ptrace::resume_emulating(tid).context(ACTION)
    }

    /// Handles the system call that the registers of the stopped thread `tid` describe. `futex` and
    /// `sched_yield` are emulated on this node. All other calls are delegated to the *home*, the
    /// original process, while the thread waits.
    pub(super) fn on_call(&mut self, tid: Pid) -> Result<()> {
        let Thread { id, registers, .. } = self.threads.by_tid[&tid];
        let step = match registers.syscall_number() {
            libc::SYS_futex => {
                let thread = self.threads.get(tid)?;
                self.futexes
                    .emulate(tid, thread, &self.shadow, &mut self.cache)?
            }
            libc::SYS_sched_yield => Step::Return(0),
            _ => Step::Delegate,
        };

        match step {
            Step::Return(result) => self.finish_call(tid, result),
            Step::Wait => self.suspend_thread(tid, State::Calling, None),
            Step::Delegate => {
                let call = self.prepare_delegation(tid, registers)?;
                self.suspend_thread(tid, State::Calling, Some(ToHome::Call(id, call)))
            }
            Step::Fetch(fault) => {
                // The call needs a page. It is evaluated again as soon as that page is here: now,
                // or else when it arrives from another node.
                self.cache.on_fault(&mut self.shadow, fault, now())?;
                if self.cache.is_waiting(tid) {
                    self.suspend_thread(tid, State::Fetching, None)
                } else {
                    self.on_call(tid)
                }
            }
            Step::ChangeTeam => {
                // The set of OpenMP threads has changed. The call succeeds, but the thread waits
                // until the home has assigned the threads to the nodes again.
                self.threads.get(tid)?.registers.finish_syscall(0);
                self.suspend_thread(tid, State::Stopped, Some(ToHome::TeamChanged))
            }
            Step::Unsupported => {
                // Only the kernel can execute this futex call, so all threads must move home.
                let reason = futex_calls::describe(registers.argument(1));
                self.suspend_thread(tid, State::Stopped, Some(ToHome::Gather(reason)))
            }
        }
    }

    /// Leaves thread `tid` stopped in its system call, in `state`, and queues the `request`, if
    /// any, that the home must handle before the thread can continue.
    fn suspend_thread(&mut self, tid: Pid, state: State, request: Option<ToHome>) -> Result<()> {
        self.threads.get(tid)?.state = state;

        // The request must not overtake the page messages that were queued before it.
        self.send_cache_messages();
        self.messages.extend(request);

        // A futex call may have produced messages for other nodes, or have woken threads.
        self.run_futex_commands()
    }

    /// Returns the request with which the original process executes the system call in `registers`
    /// for this node's thread `tid`. First queues the reports that must precede that request.
    fn prepare_delegation(&mut self, tid: Pid, registers: Registers) -> Result<Box<Call>> {
        let number = registers.syscall_number();

        // These calls can return CPU times, which the original process knows only from the nodes'
        // reports, so send a current report first.
        if matches!(
            number,
            libc::SYS_clock_gettime | libc::SYS_getrusage | libc::SYS_times
        ) {
            self.report();
        }

        // If OpenMP's primary thread makes many calls in serial code, it is faster on the original
        // process's host. Count this call towards moving it there.
        self.count_serial_transfer(Transfer::SYSTEM_CALL);

        // A new thread inherits all registers, including those for floating point.
        let inherited = match number {
            libc::SYS_clone | libc::SYS_clone3 => Some(Context::read(tid, registers)?),
            _ => None,
        };

        // A thread cannot leave its node from the vDSO, so the home must complete such a call even
        // while it is stopping the threads.
        let is_from_vdso = self.shadow.is_vdso(registers.instruction_pointer());
        Ok(Box::new(Call {
            registers,
            inherited,
            is_from_vdso,
        }))
    }

    /// Lets a thread continue after its system call.
    pub(super) fn finish_call(&mut self, tid: Pid, result: i64) -> Result<()> {
        self.update_recorded_phase()?;
        let thread = self.threads.get(tid)?;
        thread.registers.finish_syscall(result);
        thread.state = State::Running;
        thread.deadline = None;
        ptrace::set_registers(tid, thread.registers).context(ACTION)?;
        ptrace::resume_emulating(tid).context(ACTION)
    }

    /// Performs the actions that the emulated futex queues have requested: sends their messages,
    /// unpins the pages that were pinned for new waiters, and resumes the threads whose calls
    /// have ended.
    pub(super) fn run_futex_commands(&mut self) -> Result<()> {
        while let Some(command) = self.futexes.queues.poll() {
            match command {
                FutexCommand::Send(node, message) => {
                    // A futex message must not overtake the page messages that were queued before
                    // it.
                    self.send_cache_messages();
                    self.send_to_peer(node, Body::Futex(message));
                }
                FutexCommand::Unpin(pin) => self.cache.unpin(pin),
                FutexCommand::Resume(id, outcome) => self.end_futex_call(id, outcome)?,
            }
        }
        Ok(())
    }

    /// Ends the emulated futex call of the program's thread `id` with `outcome`, and resumes the
    /// thread unless it has a signal to handle. Also adds the wait to the node's statistics.
    fn end_futex_call(&mut self, id: Pid, outcome: Outcome) -> Result<()> {
        let tid = self.threads.find(id).ok_or(Error::Gone)?;
        let stopped_at = self.threads.get(tid)?.stopped_at;
        self.statistics.count_futex_wait(outcome, stopped_at);
        if let Outcome::Passed { is_serial } = outcome {
            // The cache's heuristics, and any recording of page accesses, start a new interval at a
            // barrier.
            self.cache.on_barrier();

            // Like `PTHREAD_BARRIER_SERIAL_THREAD`, `is_serial` is set for exactly one thread of
            // all nodes, so the barrier is recorded once.
            if is_serial {
                self.shadow.record_barrier()?;
            }
        }

        let thread = self.threads.get(tid)?;
        if !thread.has_signal {
            return self.finish_call(tid, result_of(outcome));
        }

        // The thread must enter its signal handler before it continues. It stays stopped, with the
        // result in its registers, until it is moved to the original process for the delivery.
        thread.registers.finish_syscall(result_of(outcome));
        thread.state = State::Stopped;
        thread.deadline = None;
        Ok(())
    }
}
