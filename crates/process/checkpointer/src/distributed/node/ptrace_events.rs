//! Starts a node's threads, and handles their `ptrace` stops and system calls.

use plurix_coherence::Micros;

use super::futex::{self, Step};
use super::thread::{State, Thread};
use super::{ACTION, Node};
use crate::arch::{Context, Registers, thread_abi};
use crate::distributed::message::{Call, ToHome};
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, ERESTARTNOINTR, Stop};
use crate::sys::{self, Pid};
use crate::tracer::Events;

fn killed() -> Error {
    Error::NodeLost("its threads were killed".to_owned())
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
    /// Starts the program's thread `id`. It may first repeat a system call, of which `timeout` is
    /// left.
    pub(super) fn start(
        &mut self,
        events: &mut Events,
        id: Pid,
        mut context: Context,
        timeout: Option<Micros>,
    ) -> Result<()> {
        let tid = match self.spare.pop_first() {
            Some(tid) => tid,
            None => self.shadow.create_thread(events)?,
        };
        let is_calling = context.registers.is_restarting();
        let mut thread = Thread::new(id, tid, context.registers, self.accounted_at);
        if is_calling {
            thread.deadline = timeout.map(|it| now().saturating_add(it));
        }
        self.threads.insert(tid, thread);

        // This host's kernel must not restart the call itself.
        context.registers.cancel_syscall();
        context.write(tid)?;
        if is_calling {
            self.on_call(tid)
        } else {
            ptrace::resume_emulating(tid).context(ACTION)
        }
    }

    /// Handles an event of a thread of the shadow process.
    pub(in crate::distributed) fn on_event(
        &mut self,
        events: &Events,
        tid: Pid,
        mut stop: Stop,
    ) -> Result<()> {
        self.account();
        let mut is_64_bit = true;
        if stop == Stop::Syscall {
            let call = ptrace::syscall(tid).map_err(|_| killed())?;
            if self.try_to_synchronize(tid, &call) {
                return Ok(());
            }
            is_64_bit = call.is_64_bit();
            stop = events.leave_handler(tid, stop);
        }
        // The program receives its signals at home, so one that a process sends here is dropped.
        if let Some(info) = sent_signal(tid, stop) {
            sys::stop_signals::intercept(&info);
            stop = Stop::Interrupted;
        }

        self.record_stop(tid, stop)?;
        match stop {
            Stop::Syscall => {
                // The call is repeated if the thread moves before it has a result.
                self.threads.get(tid)?.registers.set_result(-ERESTARTNOINTR);
                if is_64_bit {
                    return self.on_call(tid);
                }
                self.send(ToHome::Gather("runs 32-bit code".to_owned()));
                Ok(())
            }
            Stop::Signal(signal) => self.on_trap(tid, signal),
            Stop::Interrupted => self.on_interrupted(tid),
            _ => Err(killed()),
        }
    }

    /// Marks a thread as stopped, and stores its registers. An interruption is also a sample.
    fn record_stop(&mut self, tid: Pid, stop: Stop) -> Result<()> {
        let registers = ptrace::registers(tid).map_err(|_| killed())?;
        let is_interrupted = stop == Stop::Interrupted;
        let is_spinning = is_interrupted && self.is_spin_loop(tid, registers);
        let spins_at = is_spinning.then_some(registers.instruction_pointer());
        let is_for_usage = is_interrupted && self.count_sample(tid, spins_at);

        let thread = self.threads.by_tid.get_mut(&tid).ok_or_else(killed)?;
        thread.state = State::Stopped;
        thread.registers = registers;
        thread.stopped_at = self.accounted_at;
        if !is_for_usage {
            thread.is_spinning = is_spinning;
        }
        Ok(())
    }

    /// Reports a signal that an instruction has raised. The thread may repeat the instruction at
    /// home, where its signal handlers are.
    fn on_trap(&mut self, tid: Pid, signal: i32) -> Result<()> {
        let thread = self.threads.get(tid)?;
        if signal == libc::SIGTRAP {
            thread_abi::repeat_breakpoint(&mut thread.registers);
        }
        let fault = ToHome::Fault(thread.id, ptrace::signal_info(tid).context(ACTION)?);
        self.send(fault);
        Ok(())
    }

    /// Resumes an interrupted thread, unless the node is stopping and the thread can leave it.
    fn on_interrupted(&mut self, tid: Pid) -> Result<()> {
        let thread = self.threads.get(tid)?;
        if self.is_stopping {
            if !self.shadow.is_vdso(thread.registers.instruction_pointer()) {
                return Ok(());
            }
            let backoff = thread.vdso_backoff.next(thread.registers);
            thread.runs_until = now() + backoff.as_micros() as Micros;
        }
        thread.state = State::Running;
        ptrace::resume_emulating(tid).context(ACTION)
    }

    /// Starts the system call that the registers of a stopped thread describe.
    pub(super) fn on_call(&mut self, tid: Pid) -> Result<()> {
        let Thread { id, registers, .. } = self.threads.by_tid[&tid];
        let step = match registers.syscall_number() {
            libc::SYS_futex => self.futex(tid, id, registers.arguments())?,
            libc::SYS_sched_yield => Step::Return(0),
            _ => Step::Delegate(self.describe_call(tid, registers)?),
        };
        let (state, message) = match step {
            Step::Return(result) => return self.finish_call(tid, result),
            Step::Wait => (State::Calling, None),
            Step::Delegate(call) => (State::Calling, Some(ToHome::Call(id, call))),
            Step::Fetch(fault) => {
                self.cache.on_fault(&mut self.shadow, fault, now())?;
                if !self.cache.is_waiting(tid) {
                    return self.on_call(tid);
                }
                (State::Fetching, None)
            }
            Step::ChangeTeam => {
                self.threads.get(tid)?.registers.finish_syscall(0);
                (State::Stopped, Some(ToHome::TeamChanged))
            }
            Step::Unsupported => {
                let reason = futex::describe(registers.argument(1));
                (State::Stopped, Some(ToHome::Gather(reason)))
            }
        };

        self.threads.get(tid)?.state = state;
        self.send_cache_messages();
        self.messages.extend(message);
        self.run_futex_commands()
    }

    /// Returns what the deputy of thread `tid` needs to execute the call in `registers`.
    fn describe_call(&mut self, tid: Pid, registers: Registers) -> Result<Box<Call>> {
        let number = registers.syscall_number();
        // The home answers these calls with the CPU times that the nodes have reported.
        if matches!(
            number,
            libc::SYS_clock_gettime | libc::SYS_getrusage | libc::SYS_times
        ) {
            self.report();
        }
        self.charge_call();

        let inherited = match number {
            libc::SYS_clone | libc::SYS_clone3 => Some(Context::read(tid, registers)?),
            _ => None,
        };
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
}
