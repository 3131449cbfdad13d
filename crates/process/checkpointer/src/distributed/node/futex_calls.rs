//! Executes `futex(2)` calls with the wait queues of the nodes.
//!
//! The kernel's queues do not span hosts, so the nodes emulate them. The *preloaded library*
//! (`preload/`) replaces the program's barriers, and uses special futex calls to talk to its node.
//! The *shadow process* is the local process in which a node runs the program's threads. The
//! `cache` decides which of its pages are present. Each futex has a *manager*, the node that queues
//! its waiters from all nodes. The *team* is the set of the program's OpenMP threads.

use libc::*;
use plurix_coherence::{Access, Cache, Claim, Fault, Futex, Futexes, Micros, Outcome, Pages};
use rustix::time::{ClockId, clock_gettime};

use super::shadow::Shadow;
use super::thread::Thread;
use crate::distributed::{now, openmp};
use crate::error::Result;
use crate::sys::Pid;

const SECOND: i128 = 1_000_000_000;
/// The operation of `preload/` that waits at a barrier. The kernel rejects it.
const FUTEX_BARRIER: i32 = 64;

/// What a system call does on the node.
pub(super) enum Step {
    /// The call ends immediately with this result.
    Return(i64),
    /// The call ends when the wait queues resume the thread.
    Wait,
    /// The thread's deputy executes the call.
    Delegate,
    /// The call must be evaluated again once this page is cached.
    Fetch(Fault),
    /// The call has succeeded, but the thread continues only in the next round.
    ChangeTeam,
    /// Only the kernel can execute the call.
    Unsupported,
}

impl Step {
    fn fail(error: i32) -> Self {
        Self::Return(-i64::from(error))
    }
}

/// Removes the flags from the `operation` argument of a futex call.
pub(super) fn command_of(operation: u64) -> i32 {
    operation as i32 & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME)
}

/// Describes a futex `operation` that the nodes cannot emulate, for a message to the user. The text
/// is phrased to follow "the program".
pub(super) fn describe(operation: u64) -> String {
    match command_of(operation) {
        // All priority-inheritance operations have numbers in these two ranges.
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
        Outcome::Passed { is_serial } => is_serial.into(),
        Outcome::Refused => -i64::from(EAGAIN),
    }
}

/// Returns what a futex call on the team's word with this `index` does.
fn step_for_team_word(index: usize) -> Step {
    match index {
        // A call on the team's size requests that the threads be placed on the nodes again.
        openmp::SIZE => Step::ChangeTeam,
        // A barrier wait that has begun before the thread moved here. After this spurious wake-up,
        // the library waits again, and `try_to_wait_at_barrier` handles that.
        _ => Step::Return(0),
    }
}

/// Returns whether other processes may use the futex of `operation`, so that only the home's kernel
/// can queue its waiters. `protection` is that of its page on this node. A shared mapping is either
/// absent there, or read-only.
fn may_be_shared_with_processes(protection: Option<i32>, operation: u64) -> bool {
    let is_private = operation as i32 & FUTEX_PRIVATE_FLAG != 0;
    protection.is_none() || (protection == Some(PROT_READ) && !is_private)
}

/// Converts the two fields of a `timespec` to nanoseconds. Returns `None` if they are invalid.
fn to_nanoseconds(fields: [i64; 2]) -> Option<i128> {
    let [seconds, nanoseconds] = fields.map(i128::from);
    let is_valid = seconds >= 0 && (0..SECOND).contains(&nanoseconds);
    is_valid.then_some(seconds * SECOND + nanoseconds)
}

/// Returns `None` if this node can read `address`, an argument of a futex call of thread `tid`.
/// Otherwise, returns what that call does instead: it fails with `EFAULT` if the program may
/// not read the address, and else first fetches the page. Only the home can read an address that
/// the nodes do not mirror.
fn fail_or_fetch_unless_readable(
    tid: Pid,
    address: u64,
    shadow: &Shadow,
    cache: &Cache,
) -> Option<Step> {
    match shadow.layout.protection(address) {
        None => return Some(Step::Unsupported),
        Some(PROT_NONE) => return Some(Step::fail(EFAULT)),
        Some(_) => {}
    }
    let fault = Fault {
        thread: tid,
        address,
        access: Access::Read,
    };
    (!cache.is_mapped(address, Access::Read)).then_some(Step::Fetch(fault))
}

/// Emulates the futex calls of one node's threads.
#[derive(Debug)]
pub(super) struct FutexEmulator {
    /// This node's part of the wait queues. They start afresh in each round.
    pub(super) queues: Futexes,
    /// By how many nanoseconds the program's monotonic clock is ahead of the companion's.
    clock_shift: i64,
}

impl FutexEmulator {
    pub(super) fn new(clock_shift: i64) -> Self {
        Self {
            queues: Futexes::default(),
            clock_shift,
        }
    }

    /// Emulates the `futex(2)` call in the registers of the stopped `thread`, using wait queues
    /// that span all nodes, and returns how the call proceeds. `tid` is the local thread that
    /// executes `thread`.
    ///
    /// Besides waits and wake-ups, this handles the preloaded library's special calls: the
    /// operation `FUTEX_BARRIER`, and calls on the words through which the team synchronizes.
    pub(super) fn emulate(
        &mut self,
        tid: Pid,
        thread: &mut Thread,
        shadow: &Shadow,
        cache: &mut Cache,
    ) -> Result<Step> {
        let [address, operation, value, _, _, bitset_argument] = thread.registers.arguments();
        let command = command_of(operation);

        // This is no Linux operation. The preloaded library uses it to wait at a barrier.
        if command == FUTEX_BARRIER {
            let thread_count = value as u32 as usize;
            self.queues.arrive(thread.id, address, thread_count, now());
            return Ok(Step::Wait);
        }

        // An operation without a bitset matches all waiters.
        let bitset = match command {
            FUTEX_WAIT | FUTEX_WAKE => u32::MAX,
            FUTEX_WAIT_BITSET | FUTEX_WAKE_BITSET => bitset_argument as u32,
            _ => return Ok(Step::Unsupported),
        };

        if let Some(word) = openmp::index_of(address) {
            return Ok(step_for_team_word(word));
        }

        if may_be_shared_with_processes(shadow.layout.protection(address), operation) {
            return Ok(Step::Delegate);
        }

        // This is an ordinary futex, so make the kernel's checks.
        if bitset == 0 || !address.is_multiple_of(size_of::<u32>() as u64) {
            return Ok(Step::fail(EINVAL));
        }
        if matches!(command, FUTEX_WAIT | FUTEX_WAIT_BITSET) {
            return self.wait(tid, thread, bitset, shadow, cache);
        }
        let futex = Futex { address, bitset };
        self.wake(thread.id, futex, value as i32, shadow, cache)
    }

    /// Emulates a `FUTEX_WAKE` of the program's thread `id`, for up to `count` waiters on any node.
    fn wake(
        &mut self,
        id: Pid,
        futex: Futex,
        count: i32,
        shadow: &Shadow,
        cache: &mut Cache,
    ) -> Result<Step> {
        // As in Linux, a wake-up with a count below one still wakes one waiter.
        let count = count.max(1) as usize;

        // A thread that wakes several others has probably completed a barrier. The cache's
        // heuristics, and any recording of page accesses, start a new interval there.
        if count > 1 {
            cache.on_barrier();
            shadow.record_barrier()?;
        }

        // The waking thread waits too, until the number of woken threads is known.
        self.queues.wake(id, futex, count);
        Ok(Step::Wait)
    }

    /// Emulates `FUTEX_WAIT` and `FUTEX_WAIT_BITSET`, with the kernel's checks: queues the caller
    /// if the futex word has the expected value. `tid` is the local thread that executes the
    /// calling `thread`.
    ///
    /// If a page of the arguments is not cached, returns `Step::Fetch`, and the call is evaluated
    /// again once that page has arrived.
    fn wait(
        &mut self,
        tid: Pid,
        thread: &mut Thread,
        bitset: u32,
        shadow: &Shadow,
        cache: &mut Cache,
    ) -> Result<Step> {
        let [address, operation, expected, timeout_address, ..] = thread.registers.arguments();
        let has_timeout = timeout_address != 0;

        // The `timespec` may span two pages, so check both of its ends.
        let timeout_last_byte = timeout_address.wrapping_add(size_of::<timespec>() as u64 - 1);
        let must_be_readable: &[u64] = if has_timeout {
            &[timeout_address, timeout_last_byte, address]
        } else {
            &[address]
        };
        for &byte_address in must_be_readable {
            if let Some(step) = fail_or_fetch_unless_readable(tid, byte_address, shadow, cache) {
                return Ok(step);
            }
        }

        // Validate the timeout, and then compare the futex word, in the kernel's order.
        let mut timeout_nanoseconds = None;
        if has_timeout {
            let Some(nanoseconds) = to_nanoseconds(shadow.peek(timeout_address)?) else {
                return Ok(Step::fail(EINVAL));
            };
            timeout_nanoseconds = Some(nanoseconds);
        }
        if shadow.peek::<u32>(address)? != expected as u32 {
            return Ok(Step::fail(EAGAIN));
        }
        let remaining =
            timeout_nanoseconds.map(|it| remaining_time(it, operation as i32, self.clock_shift));
        let deadline = thread.begin_or_continue_wait(remaining);

        // Pin the word's page on this node, so that no other node can change the word and miss this
        // waiter with its wake-up. `run_futex_commands` unpins it once the waiter is queued.
        let pin = cache.pin([(Pages::at(address), Claim::Read)]);
        self.queues
            .wait(thread.id, Futex { address, bitset }, deadline, pin);
        Ok(Step::Wait)
    }
}

/// Converts the `timeout` of a futex wait with this `operation`, which is in nanoseconds and
/// may be absolute, to the remaining microseconds, rounded up.
fn remaining_time(timeout: i128, operation: i32, clock_shift: i64) -> Micros {
    let nanoseconds = timeout - timeout_origin(operation, clock_shift);
    u64::try_from((nanoseconds.max(0) + 999) / 1000).unwrap_or(u64::MAX)
}

/// Returns what to subtract from the timeout of a futex wait with this `operation` to get the
/// remaining time, in nanoseconds. For an absolute timeout, that is the present time on its
/// clock, as the program sees it.
fn timeout_origin(operation: i32, clock_shift: i64) -> i128 {
    let (clock, shift) = match operation & !FUTEX_PRIVATE_FLAG {
        // The program's monotonic clock is ahead of this host's by `clock_shift`.
        FUTEX_WAIT_BITSET => (ClockId::Monotonic, clock_shift),
        flagged if flagged == FUTEX_WAIT_BITSET | FUTEX_CLOCK_REALTIME => (ClockId::Realtime, 0),
        // The timeout of `FUTEX_WAIT` is relative.
        _ => return 0,
    };
    let time = clock_gettime(clock);
    i128::from(time.tv_sec) * SECOND + i128::from(time.tv_nsec + shift)
}
