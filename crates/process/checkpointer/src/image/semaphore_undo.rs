//! The adjustments that `SEM_UNDO` applies to System V semaphores when a process exits.
//!
//! The kernel does not show them, and tracing `semop(2)` would slow the program down. However, the
//! call fails with `ERANGE` if an adjustment would leave the range of an `i16`, and a failed call
//! has no effect. That permits a binary search.
//!
//! Adjustments belong to a process, so the stopped process itself makes the calls, from a `Batch`.

use std::ops::Range;

use libc::{ERANGE, IPC_NOWAIT, SYS_semop};
use serde::{Deserialize, Serialize};

use super::{Resource, system_v};
use crate::container::Namespace;
use crate::error::Result;
use crate::sys::ipc::Class;
use crate::tracer::{Batch, Target};

const SEM_UNDO: i16 = 0x1000;
const NOWAIT: i16 = IPC_NOWAIT as i16;
/// A value that no semaphore can have. A `semop` that would set it fails, and has no effect.
const IMPOSSIBLE_VALUE: i16 = -1;

/// The semaphores for which a process has an adjustment other than zero, each with that adjustment.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SemaphoreUndo(Vec<(Semaphore, i32)>);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Semaphore {
    set: i32,
    index: i16,
    /// The value at the checkpoint.
    value: i16,
}

impl Semaphore {
    /// Returns the arguments of one atomic `semop` that adds `change` to this semaphore's
    /// `SEM_UNDO` adjustment (what the kernel adds to it when the process exits), and leaves the
    /// semaphore at `final_value`. The operations are stored in `batch`, which copies them into the
    /// process.
    fn semop_arguments(self, batch: &mut Batch, change: i32, final_value: i16) -> [u64; 3] {
        // Each operation is a `struct sembuf`: the semaphore, an amount to add, and flags. First
        // lower the value to zero, so that raising it cannot overflow.
        let mut operations = vec![[self.index, -self.value, NOWAIT]];

        // Raise and lower the value by the same amount. Only one of the two has `SEM_UNDO`, for
        // which the kernel adds the opposite amount to the adjustment.
        let (raise_flags, lower_flags) = if change < 0 {
            (SEM_UNDO, 0)
        } else {
            (0, SEM_UNDO)
        };
        // An amount is an `i16`, so split `change` into three parts that add up to it exactly.
        for part in 0..3 {
            let amount = ((change.abs() + part) / 3) as i16;
            operations.push([self.index, amount, raise_flags]);
            operations.push([self.index, -amount, lower_flags]);
        }

        // The semaphore is at zero again, so adding `final_value` sets it.
        operations.push([self.index, final_value, NOWAIT]);
        let address = batch.put(&operations[..]);
        [self.set as u64, address, operations.len() as u64]
    }

    /// Adds a call to `batch` that always fails. Once the batch has run, the returned closure
    /// derives from the error whether the adjustment is below `bound`.
    fn probe_is_below(self, batch: &mut Batch, bound: i32) -> impl Fn(&Batch) -> bool + use<> {
        // `adjustment + change` underflows, with `ERANGE`, if `adjustment < bound`.
        let change = i32::from(i16::MIN) - bound;
        let arguments = self.semop_arguments(batch, change, IMPOSSIBLE_VALUE);
        let call = batch.try_call(SYS_semop, &arguments);
        move |batch| matches!(batch.result(call), Err(it) if it.raw_os_error() == Some(ERANGE))
    }
}

/// The binary search for the adjustment of one semaphore.
struct Search {
    semaphore: Semaphore,
    /// The values that the adjustment can still have.
    candidates: Range<i32>,
}

impl Search {
    fn is_unfinished(&self) -> bool {
        self.candidates.len() > 1
    }

    /// Returns the value at which the next probe splits the candidates.
    fn next_bound(&self) -> i32 {
        match self.candidates.start {
            // The first probe, at the midpoint 0, has excluded negative values. Nearly all
            // adjustments are zero, and the bound 1 confirms that with one more probe.
            0 => 1,
            start => i32::midpoint(start, self.candidates.end),
        }
    }
}

/// Performs one step of each unfinished binary search in `searches`, each of which looks for the
/// `SEM_UNDO` adjustment of one semaphore. `process` makes one probing `semop` per search, which
/// has no effect, but reveals whether the adjustment is below a bound.
fn bisect(process: &mut Target<'_>, searches: &mut [Search]) -> Result<()> {
    let mut batch = Batch::default();
    let mut probes = Vec::new();
    for search in searches.iter_mut().filter(|it| it.is_unfinished()) {
        let bound = search.next_bound();
        let is_below = search.semaphore.probe_is_below(&mut batch, bound);
        probes.push((search, bound, is_below));
    }
    process.run(&mut batch)?;
    for (search, bound, is_below) in probes {
        if is_below(&batch) {
            search.candidates.end = bound;
        } else {
            search.candidates.start = bound;
        }
    }
    Ok(())
}

impl Resource for SemaphoreUndo {
    /// Finds the adjustments that `SEM_UNDO` will apply to the job's System V semaphores when
    /// `process` exits. The kernel does not show them, so a binary search over the range of an
    /// `i16` finds each one, with `semop` calls that have no effect.
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let mut searches = Vec::new();
        let mut sets = system_v::ownership::list(Class::Semaphores)?;
        // A container with its own IPC namespace cannot use the job's sets.
        sets.retain(|_| !Namespace::Ipc.is_private(process.pid));
        for object in sets {
            let set = object.id;
            for (index, value) in (0..).zip(object.values().unwrap_or_default()) {
                searches.push(Search {
                    semaphore: Semaphore { set, index, value },
                    candidates: i32::from(i16::MIN)..i32::from(i16::MAX) + 1,
                });
            }
        }

        while searches.iter().any(Search::is_unfinished) {
            bisect(process, &mut searches)?;
        }

        // Each range now has one value left. Only adjustments other than zero need to be saved.
        searches.retain(|search| search.candidates.start != 0);
        let adjustments = searches
            .iter()
            .map(|search| (search.semaphore, search.candidates.start));
        Ok(Self(adjustments.collect()))
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        let mut batch = Batch::default();
        for (semaphore, adjustment) in &self.0 {
            let arguments = semaphore.semop_arguments(&mut batch, *adjustment, semaphore.value);
            batch.call("restore the effect of SEM_UNDO", SYS_semop, &arguments);
        }
        process.run(&mut batch)
    }
}
