//! Executes `futex(2)` calls with the wait queues of the node and of the home.

use libc::*;
use plurix_coherence::{Access, Claim, Fault, Pages};
use rustix::time::{ClockId, clock_gettime};

use super::Node;
use crate::distributed::message::ToHome;
use crate::distributed::team;
use crate::error::Result;
use crate::sys::Pid;

const SECOND: i128 = 1_000_000_000;

/// What a futex call does on the node.
pub(super) enum Step {
    Return(i64),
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

impl Node {
    /// Evaluates a futex call of the program's `thread`, which runs as `tid`.
    pub(super) fn futex(&mut self, tid: Pid, thread: Pid, arguments: [u64; 6]) -> Result<Step> {
        let [address, operation, value, timeout, _, bitset] = arguments;
        let command = operation as i32 & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME);
        let bitset = match command {
            FUTEX_WAIT | FUTEX_WAKE => u32::MAX,
            FUTEX_WAIT_BITSET | FUTEX_WAKE_BITSET => bitset as u32,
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
            return self.wake(thread, address, bitset, (value as i32).max(1) as usize);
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
        let is_repeated = self.threads[&tid].is_in_first_call;
        let pin = self.cache.pin([(Pages::at(address), Claim::Read)]);
        self.unconfirmed_waits.push_back(pin);
        Ok(Step::Send(ToHome::Wait {
            waiter: self.futexes.wait(thread, address, bitset),
            timeout,
            is_repeated,
        }))
    }

    fn wake(&mut self, thread: Pid, address: u64, bitset: u32, count: usize) -> Result<Step> {
        let wake = self.futexes.wake(address, bitset, count);
        (wake.woken.iter()).try_for_each(|it| self.finish_by_id(it.thread, 0))?;
        if wake.remaining > 0 {
            return Ok(Step::Send(ToHome::Wake(thread, wake)));
        }
        self.send(Some(ToHome::Wake(thread, wake)));
        Ok(Step::Return(count as i64))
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
