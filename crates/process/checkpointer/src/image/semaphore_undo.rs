//! The adjustments that `SEM_UNDO` applies to System V semaphores when a process exits.
//!
//! The kernel does not show them, and tracing `semop(2)` would slow the program down. However, the
//! call fails with `ERANGE` if an adjustment would leave the range of an `i16`, and a failed call
//! has no effect. That permits a binary search.

use libc::{ERANGE, IPC_NOWAIT, SYS_semop};
use serde::{Deserialize, Serialize};

use super::{Resource, system_v};
use crate::error::Result;
use crate::sys::ipc::Class;
use crate::tracer::{Batch, Target};

const SEM_UNDO: i16 = 0x1000;
const NOWAIT: i16 = IPC_NOWAIT as i16;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SemaphoreUndo(Vec<(Semaphore, i32)>);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Semaphore {
    set: i32,
    index: i16,
    value: i16,
}

impl Semaphore {
    /// Returns the arguments of a `semop` that adds `change` to the adjustment and sets `value`.
    fn adjust(self, batch: &mut Batch, change: i32, value: i16) -> [u64; 3] {
        let mut operations = vec![[self.index, -self.value, NOWAIT]];
        let [up, down] = match change {
            ..0 => [SEM_UNDO, 0],
            0.. => [0, SEM_UNDO],
        };
        // Each third fits in an `i16`.
        for part in (0..3).map(|it| ((change.abs() + it) / 3) as i16) {
            operations.extend([[self.index, part, up], [self.index, -part, down]]);
        }
        operations.push([self.index, value, NOWAIT]);
        let address = batch.put(&operations[..]);
        [self.set as u64, address, operations.len() as u64]
    }

    /// Adds a call that always fails. Its error shows whether the adjustment is below `bound`.
    fn is_below(self, batch: &mut Batch, bound: i32) -> impl Fn(&Batch) -> bool + use<> {
        let arguments = self.adjust(batch, i32::from(i16::MIN) - bound, -1);
        let call = batch.try_call(SYS_semop, &arguments);
        move |batch| matches!(batch.result(call), Err(it) if it.raw_os_error() == Some(ERANGE))
    }
}

impl Resource for SemaphoreUndo {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        // Each semaphore has the range that contains its adjustment.
        let mut all = Vec::new();
        for object in system_v::list(Class::Semaphores)? {
            let set = object.id;
            for (index, value) in (0..).zip(object.values().unwrap_or_default()) {
                all.push((Semaphore { set, index, value }, -1 << 15..1 << 15));
            }
        }
        while all.iter().any(|it| it.1.len() > 1) {
            let (mut batch, mut probes) = (Batch::default(), Vec::new());
            for (semaphore, range) in all.iter_mut().filter(|it| it.1.len() > 1) {
                // Nearly all adjustments are zero.
                let bound = match range.start {
                    0 => 1,
                    start => i32::midpoint(start, range.end),
                };
                probes.push((semaphore.is_below(&mut batch, bound), bound, range));
            }
            process.run(&mut batch)?;
            for (is_below, bound, range) in probes {
                match is_below(&batch) {
                    true => range.end = bound,
                    false => range.start = bound,
                }
            }
        }
        let all = all.into_iter().map(|(it, range)| (it, range.start));
        Ok(Self(all.filter(|it| it.1 != 0).collect()))
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        let mut batch = Batch::default();
        for (semaphore, adjustment) in &self.0 {
            let arguments = semaphore.adjust(&mut batch, *adjustment, semaphore.value);
            batch.call("restore the effect of SEM_UNDO", SYS_semop, &arguments);
        }
        process.run(&mut batch)
    }
}
