//! Executes `futex(2)` calls with the wait queues of the nodes.

use libc::*;
use plurix_coherence::{Access, Claim, Fault, FutexCommand, Micros, Outcome, Pages};
use rustix::time::{ClockId, clock_gettime};

use super::{Node, State};
use crate::distributed::message::{Body, ToHome};
use crate::distributed::{now, team};
use crate::error::{Error, Result};
use crate::sys::Pid;

const SECOND: i128 = 1_000_000_000;
/// The operation of `preload.c` that waits at a barrier. The kernel rejects it.
const FUTEX_BARRIER: i32 = 64;
/// This much of a futex wait counts as communication. A thread that waits longer is idle.
const LATENCY_MAX: Micros = 1000;

/// What a futex call does on the node.
pub(super) enum Step {
    Return(i64),
    /// The call ends when the wait queues resume the thread.
    Wait,
    Send(ToHome),
    /// The call must be evaluated again once this page is cached.
    Fetch(Fault),
    /// The call has succeeded, but the thread continues only in the next round.
    ChangeTeam,
    /// Only the kernel can execute the call.
    Unsupported,
}

/// Explains an [unsupported](Step::Unsupported) `operation`, phrased to follow "the program".
pub(super) fn describe(operation: u64) -> String {
    match operation as i32 & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME) {
        FUTEX_LOCK_PI..=FUTEX_TRYLOCK_PI | FUTEX_WAIT_REQUEUE_PI.. => {
            "waits for a priority-inheritance mutex".to_owned()
        }
        FUTEX_REQUEUE | FUTEX_CMP_REQUEUE => "requeues futex waiters".to_owned(),
        FUTEX_WAKE_OP => "uses FUTEX_WAKE_OP".to_owned(),
        command => format!("uses futex operation {command}"),
    }
}

/// Returns the result of a futex call.
pub(in crate::distributed) fn result_of(outcome: Outcome) -> i64 {
    match outcome {
        Outcome::Woken { .. } => 0,
        Outcome::TimedOut => -i64::from(ETIMEDOUT),
        Outcome::Woke(count) => count as i64,
        Outcome::Passed(is_serial) => is_serial.into(),
        Outcome::Refused => -i64::from(EAGAIN),
    }
}

impl Node {
    /// Evaluates a futex call of the program's `thread`, which runs as `tid`.
    pub(super) fn futex(&mut self, tid: Pid, thread: Pid, arguments: [u64; 6]) -> Result<Step> {
        let [address, operation, value, timeout, _, bitset] = arguments;
        let command = operation as i32 & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME);
        let bitset = match command {
            FUTEX_WAIT | FUTEX_WAKE => u32::MAX,
            FUTEX_WAIT_BITSET | FUTEX_WAKE_BITSET => bitset as u32,
            FUTEX_BARRIER => {
                (self.futexes).arrive(thread, address, value as u32 as usize, now());
                return Ok(Step::Wait);
            }
            _ => return Ok(Step::Unsupported),
        };
        if team::RANGE.contains(&address) {
            return Ok(match (address - team::RANGE.start) as usize / 8 {
                team::SIZE => Step::ChangeTeam,
                // A wait that has begun at home is repeated.
                _ => Step::Return(0),
            });
        }
        if bitset == 0 || !address.is_multiple_of(4) {
            return Ok(Step::Return(-i64::from(EINVAL)));
        }
        if matches!(command, FUTEX_WAKE | FUTEX_WAKE_BITSET) {
            if value as i32 > 1 {
                self.cache.on_barrier();
                (self.shadow.recorder.iter()).try_for_each(|it| it.on_barrier())?;
            }
            (self.futexes).wake(thread, (address, bitset), (value as i32).max(1) as usize);
            return Ok(Step::Wait);
        }
        let timespec = [timeout, timeout.wrapping_add(15)]
            .into_iter()
            .filter(|_| timeout != 0);
        for address in timespec.chain([address]) {
            let protection = self
                .shadow
                .layout
                .find(address)
                .and_then(|it| it.protection);
            if protection.unwrap_or(0) == PROT_NONE {
                return Ok(Step::Return(-i64::from(EFAULT)));
            }
            if !self.cache.permits(address, Access::Read) {
                let (thread, access) = (tid, Access::Read);
                return Ok(Step::Fetch(Fault {
                    thread,
                    address,
                    access,
                }));
            }
        }
        let timespec = (timeout != 0).then(|| self.shadow.peek::<[i64; 2]>(timeout));
        let timespec = timespec.transpose()?.map(|it| it.map(i128::from));
        if timespec.is_some_and(|[seconds, rest]| seconds < 0 || !(0..SECOND).contains(&rest)) {
            return Ok(Step::Return(-i64::from(EINVAL)));
        }
        if self.shadow.peek::<u32>(address)? != value as u32 {
            return Ok(Step::Return(-i64::from(EAGAIN)));
        }
        let timeout = timespec.map(|[seconds, rest]| {
            let remaining = seconds * SECOND + rest - self.timeout_origin(operation as i32);
            u64::try_from((remaining.max(0) + 999) / 1000).unwrap_or(u64::MAX)
        });
        // A relative timeout must not start again after every checkpoint.
        let deadline = &mut self.threads.get_mut(&tid).ok_or(Error::Gone)?.deadline;
        *deadline = timeout.map(|it| deadline.unwrap_or(now().saturating_add(it)));
        let pin = self.cache.pin([(Pages::at(address), Claim::Read)]);
        (self.futexes).wait(thread, (address, bitset), *deadline, pin);
        Ok(Step::Wait)
    }

    /// Sends the messages of the wait queues, and resumes the threads whose calls have ended.
    pub(super) fn run_futex_commands(&mut self) -> Result<()> {
        while let Some(command) = self.futexes.poll() {
            match command {
                FutexCommand::Send(node, message) => {
                    self.send(None);
                    self.send_to_peer(node, Body::Futex(message));
                }
                FutexCommand::Unpin(pin) => self.cache.unpin(pin),
                FutexCommand::Resume(thread, outcome) => self.end_futex_call(thread, outcome)?,
            }
        }
        Ok(())
    }

    fn end_futex_call(&mut self, thread: Pid, outcome: Outcome) -> Result<()> {
        let tid = self.find(thread).ok_or(Error::Gone)?;
        let waited = (self.accounted_at).saturating_sub(self.threads[&tid].stopped_at);
        match outcome {
            Outcome::Woken {
                is_lock,
                is_managed,
            } => {
                self.usage.lock_waits += waited * Micros::from(is_lock);
                self.usage.wake_latency += waited.min(LATENCY_MAX) * Micros::from(is_managed);
            }
            Outcome::Passed(is_serial) => {
                self.usage.wake_latency += waited.min(LATENCY_MAX);
                self.cache.on_barrier();
                let mut recorder = self.shadow.recorder.iter().filter(|_| is_serial);
                recorder.try_for_each(|it| it.on_barrier())?;
            }
            _ => {}
        }
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        if thread.has_signal {
            thread.registers.finish_syscall(result_of(outcome));
            (thread.state, thread.deadline) = (State::Stopped, None);
            return Ok(());
        }
        self.finish(tid, result_of(outcome))
    }

    /// Returns the present time on the scale of a wait's timeout, in nanoseconds.
    fn timeout_origin(&self, operation: i32) -> i128 {
        let (clock, shift) = match operation & !FUTEX_PRIVATE_FLAG {
            FUTEX_WAIT_BITSET => (ClockId::Monotonic, self.clock_shift),
            it if it == FUTEX_WAIT_BITSET | FUTEX_CLOCK_REALTIME => (ClockId::Realtime, 0),
            _ => return 0,
        };
        let time = clock_gettime(clock);
        i128::from(time.tv_sec) * SECOND + i128::from(time.tv_nsec + shift)
    }
}
