//! A distributed task queue in the heap. Each task completes exactly once, even if stations fail.
//!
//! ```text
//!   spawn            claim (short)          run              complete (one transaction)
//!  ---------> pending ---------> claimed ---------> ... ---------> results stored, claim removed
//!                ^                  |
//!                +------------------+   the claiming incarnation has failed
//! ```
//!
//! A claim records the incarnation that is running the task. The final transaction stores the
//! results and removes the claim atomically, so the task's effects are never applied twice. If the
//! station fails before that, any station that finds the orphaned claim makes the task pending
//! again.
//!
//! The queue is striped. Tasks are spread over the stripes, and each station starts its search at a
//! different stripe, so claims rarely conflict.
//!
//! ```
//! use plurix::task::{Done, Task, TaskContext};
//! use plurix::{Cluster, Result};
//!
//! struct Square;
//!
//! impl Task for Square {
//!     const NAME: &'static str = "square";
//!     type Argument = u64;
//!     type Output = u64;
//!
//!     fn run(context: TaskContext<'_, Self>, number: u64) -> Result<Done<Self>> {
//!         context.complete(|_| Ok(number * number))
//!     }
//! }
//!
//! let mut cluster = Cluster::local(1)?;
//! let station = &mut cluster.stations()[0];
//! station.register::<Square>();
//! let squares = station.transaction(|tx| {
//!     (1..=3).map(|n| tx.spawn::<Square>(n)).collect::<Result<Vec<_>>>()
//! })?;
//! station.wait_all()?;
//! let sum = station.transaction(|tx| {
//!     squares.iter().map(|square| Ok(tx.result(*square)?.unwrap_or(0))).sum::<Result<u64>>()
//! })?;
//! assert_eq!(sum, 14);
//! # Ok::<_, plurix::Error>(())
//! ```

mod handle;
mod list;
mod queue;
mod run;

use std::marker::PhantomData;

use crate::error::Result;
use crate::plain::{Layout, Plain};
use crate::station::{Claim, Station};
pub use handle::TaskHandle;
pub use list::{TaskInfo, TaskState};

/// Maximum length of a task name, in bytes.
pub const NAME_BYTES_MAX: usize = 40;

/// A function that any station can run after another station has spawned it.
pub trait Task: Sized + 'static {
    /// The name that identifies this task type in the heap: 1 to [`NAME_BYTES_MAX`] bytes.
    const NAME: &'static str;
    /// The task's input.
    type Argument: Plain;
    /// The task's result.
    type Output: Plain;
    /// Number of consecutive stations that may fail while running this task before the task is
    /// assumed to be the cause and is marked as failed. Raise it for tasks that take hours or run
    /// on preemptible machines. Zero means no limit.
    const STATION_FAILURES_MAX: u16 = 8;

    /// Runs the task, finishing with [`TaskContext::complete`]. If the station fails, another
    /// station runs the task again, so everything before `complete` must be idempotent.
    ///
    /// # Errors
    /// An error marks the task as permanently failed, unless the station or its host caused it.
    fn run(context: TaskContext<'_, Self>, argument: Self::Argument) -> Result<Done<Self>>;
}

/// The operations available to a running task.
#[derive(Debug)]
pub struct TaskContext<'s, A> {
    station: &'s mut Station,
    claim: Claim,
    task: PhantomData<fn() -> A>,
}

/// Proof that a task has called [`TaskContext::complete`].
#[derive(Debug)]
pub struct Done<A>(PhantomData<fn() -> A>);

/// Number of tasks in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
#[non_exhaustive]
pub struct TaskCounts {
    /// Tasks waiting to be claimed.
    pub pending: u64,
    /// Tasks claimed by a station.
    pub claimed: u64,
    /// Tasks that completed successfully.
    pub completed: u64,
    /// Tasks that ended with an error.
    pub failed: u64,
}

impl TaskCounts {
    /// Number of pending and claimed tasks.
    #[must_use]
    pub fn outstanding(&self) -> u64 {
        self.pending + self.claimed
    }
}

/// Identifies a task type by its name and the layouts of its argument and output. The value is
/// stored in the heap, so the strings hashed here must not change.
fn fingerprint<A: Task>() -> u64 {
    const SEED: Layout = Layout::of_primitive("task", 0);
    let name = const { SEED.hash_str(A::NAME) };
    name.hash_u64(0)
        .hash_u64(<A::Argument as Plain>::LAYOUT.0)
        .field("output", 0, <A::Output as Plain>::LAYOUT)
        .0
}
