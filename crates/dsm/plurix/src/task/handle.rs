//! Task handles and result storage.

use std::fmt;
use std::marker::PhantomData;

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::error::{ErrorKind, OrCorrupt as _, Result, corrupt};
use crate::plain::{Layout, Plain};
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Name of this structure in corruption errors.
const LABEL: &str = "task result";
/// Size of the state word at the start of a result cell, padded to align the value after it.
const STATE_BYTES: u64 = 16;
const PENDING: u64 = 0;
const COMPLETED: u64 = 1;
const FAILED: u64 = 2;

/// A handle to the result of a spawned task. It is plain data and can be stored in the heap.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub struct TaskHandle<O: Plain>(u64, PhantomData<fn() -> O>);

impl<O: Plain> TaskHandle<O> {
    /// Returns the heap offset of the task's result cell.
    pub(super) fn offset(self) -> u64 {
        self.0
    }
}

/// Size of a result cell, in words.
fn cell_words<O>() -> usize {
    (STATE_BYTES as usize + size_of::<O>()).div_ceil(size_of::<u64>())
}

/// Allocates the cell that will hold a task's state and result.
pub(super) fn alloc_result_cell<O: Plain>(tx: &mut Transaction<'_>) -> Result<TaskHandle<O>> {
    let cell = tx.alloc_slice::<u64>(cell_words::<O>())?;
    Ok(TaskHandle(cell.offset(), PhantomData))
}

/// Stores a task's result and marks its cell as completed.
pub(super) fn complete<O: Plain>(tx: &mut Transaction<'_>, cell: u64, value: O) -> Result<()> {
    tx.set(Ptr::at(cell), COMPLETED)?;
    tx.set(Ptr::at(cell + STATE_BYTES), value)
}

pub(super) fn fail(tx: &mut Transaction<'_>, cell: u64) -> Result<()> {
    tx.set(Ptr::at(cell), FAILED)
}

impl Transaction<'_> {
    /// Returns the result of a task, or `None` if it has not finished.
    ///
    /// # Errors
    /// [`ErrorKind::TaskFailed`] if the task has failed, and the errors of [`get`](Self::get).
    pub fn result<O: Plain>(&self, spawned: TaskHandle<O>) -> Result<Option<O>> {
        match *self.get(Ptr::<u64>::at(spawned.0))? {
            PENDING => Ok(None),
            COMPLETED => {
                // Read the result as bytes so that zero-sized types work too.
                let bytes = Ptr::<[u8]>::slice_at(spawned.0 + STATE_BYTES, size_of::<O>() as u64);
                let value = O::read_from_bytes(self.get(bytes)?).ok();
                value.or_corrupt(LABEL).map(Some)
            }
            FAILED => {
                let name = String::new();
                let reason = "see wait_all for the reason".to_owned();
                Err(ErrorKind::TaskFailed { name, reason }.into())
            }
            _ => Err(corrupt(LABEL)),
        }
    }

    /// Returns the result of a finished task and frees its storage. Returns `None` if the task has
    /// not finished.
    pub fn take_result<O: Plain>(&mut self, spawned: TaskHandle<O>) -> Result<Option<O>> {
        let result = self.result(spawned)?;
        if result.is_some() {
            self.free(Ptr::<[u64]>::slice_at(spawned.0, cell_words::<O>() as u64))?;
        }
        Ok(result)
    }
}

impl<O: Plain> fmt::Debug for TaskHandle<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TaskHandle({:#x})", self.0)
    }
}

impl<O: Plain> Plain for TaskHandle<O> {
    const LAYOUT: Layout = Layout::of_primitive("TaskHandle", 8);
}
