//! Activities: tasks in the heap, run exactly once whatever dies.
//!
//! ```text
//!   spawn            claim (short)          run              complete (one transaction)
//!  ---------> pending ---------> claimed ---------> ... ---------> results there, claim gone
//!                ^                  |
//!                +------------------+   the claimer's incarnation is dead
//! ```
//!
//! The claim records the incarnation that took it. The final transaction puts the results into the
//! heap and removes the claim together, so the effects are there once or not yet. If the station
//! dies in between, whoever finds a claim of a dead incarnation makes it pending again.
//!
//! The queue is striped: activities are spread over the stripes, and each station looks for work
//! from a place of its own on, so that claims seldom conflict.
//!
//! ```
//! use plurix::task::{Task, Done, Work};
//! use plurix::{Cluster, Result};
//!
//! struct Square;
//!
//! impl Task for Square {
//!     const NAME: &'static str = "square";
//!     type Argument = u64;
//!     type Output = u64;
//!
//!     fn run(work: Work<'_, Self>, number: u64) -> Result<Done<Self>> {
//!         work.complete(|_| Ok(number * number))
//!     }
//! }
//!
//! let mut cluster = Cluster::local(1)?;
//! let station = &mut cluster.stations()[0];
//! station.register::<Square>();
//! let squares = station.transaction(|tx| [1, 2, 3].map(|n| tx.spawn::<Square>(n)).into_iter().collect::<Result<Vec<_>>>())?;
//! station.wait_all()?;
//! let sum = station.transaction(|tx| squares.iter().map(|square| Ok(tx.result(*square)?.unwrap_or(0))).sum::<Result<u64>>())?;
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

/// The longest name of an activity, in bytes.
pub const NAME_BYTES_MAX: usize = 40;

/// A function that stations run for each other.
pub trait Task: Sized + 'static {
    /// Names the function in the heap; 1 to [`NAME_BYTES_MAX`] bytes.
    const NAME: &'static str;
    /// What it is told.
    type Argument: Plain;
    /// What it returns.
    type Output: Plain;
    /// So many stations may die one after the other while they run it; then it is given up, for it kills
    /// them. Say more for what takes hours, or where machines are often taken away; 0 for never.
    const STATION_FAILURES_MAX: u16 = 8;

    /// Does the work and ends with [`TaskContext::complete`]. If the station dies, another one runs it
    /// again: what it does before `complete` must bear repetition.
    ///
    /// # Errors
    /// If this is an error, the activity has failed and is not run again.
    fn run(context: TaskContext<'_, Self>, argument: Self::Argument) -> Result<Done<Self>>;
}

/// What a running activity can do.
#[derive(Debug)]
pub struct TaskContext<'s, A> {
    station: &'s mut Station,
    claim: Claim,
    task: PhantomData<fn() -> A>,
}

/// Proves that an activity was completed.
#[derive(Debug)]
pub struct Done<A>(PhantomData<fn() -> A>);

/// How many activities there are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct TaskCounts {
    /// They wait to be claimed.
    pub pending: u64,
    /// Somebody runs them.
    pub claimed: u64,
    /// They are done.
    pub completed: u64,
    /// They ended with an error.
    pub failed: u64,
}

impl TaskCounts {
    /// Those that are not finished.
    #[must_use]
    pub fn outstanding(&self) -> u64 {
        self.pending + self.claimed
    }
}

/// Tells this activity, with its argument and output, from others.
fn fingerprint<A: Task>() -> u64 {
    Layout::of_primitive("activity", 0)
        .field(A::NAME, 0, <A::Argument as Plain>::LAYOUT)
        .field("output", 0, <A::Output as Plain>::LAYOUT)
        .0
}
