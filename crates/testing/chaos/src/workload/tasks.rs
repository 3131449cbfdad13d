//! Task workload: tasks that spawn further tasks. Each task increments its run counter in the heap,
//! which must end at 1, and records its completion in the history at most once.
//!
//! Root task n reserves the numbers up to n + 7 for its descendants, so numbering needs no
//! coordination:
//!
//! ```text
//!   n ──► n+1 ──► n+4
//!     ──► n+2 ──► n+5
//!     ──► n+3 ──► n+6
//! ```

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use plurix::task::{Done, Task, TaskContext};
use plurix::{Result, Station};

use super::Workload;
use super::registers::element;
use crate::history::{HistoryWriter, TransactionKind};
use crate::recorder::{Recorder, run_attempt};
use crate::tables::{MAX_TASKS, Tables};

/// Number of task numbers reserved for a root task and its descendants.
const TREE_SIZE: u64 = 8;
/// Number of children of a root task.
const CHILDREN: u64 = 3;

thread_local! {
    /// The history and tables for tasks that run on this thread. The library passes a task only its
    /// argument.
    static TASK_STATE: RefCell<Option<(Arc<HistoryWriter>, Tables)>> = const { RefCell::new(None) };
}

/// The task that the workload spawns.
struct ChaosTask;

/// Registers the task with `station`, which must be used on the calling thread.
pub(super) fn register(station: &mut Station, history: Arc<HistoryWriter>, tables: Tables) {
    TASK_STATE.set(Some((history, tables)));
    station.register::<ChaosTask>();
}

impl Task for ChaosTask {
    const NAME: &'static str = "chaos task";
    type Argument = u64;
    type Output = u64;
    const STATION_FAILURES_MAX: u16 = 64;

    fn run(context: TaskContext<'_, Self>, number: u64) -> Result<Done<Self>> {
        let state = TASK_STATE.with_borrow(Clone::clone);
        let (history, tables) = state.expect("set when the task is registered");
        history.transactions.fetch_add(1, Relaxed);
        let label = (TransactionKind::Task(number), None);
        context.complete(|tx| {
            run_attempt(&history, tx, label, &mut |tx| {
                tx.add(element(tables.runs, number as usize), 1)?;
                match number % TREE_SIZE {
                    0 => (1..=CHILDREN).try_for_each(|child| spawn(tx, tables, number + child))?,
                    child if child <= CHILDREN => spawn(tx, tables, number + CHILDREN)?,
                    _ => {}
                }
                tx.record_on_commit();
                Ok(expected_result(number))
            })
        })
    }
}

/// Returns the result that task `number` must produce.
pub(crate) fn expected_result(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1
}

fn spawn(tx: &mut Recorder<'_, '_>, tables: Tables, number: u64) -> Result<()> {
    let result = tx.tx.spawn::<ChaosTask>(number)?;
    tx.set_plain(element(tables.results, number as usize), result)
}

impl Workload {
    /// Runs one pending task and records its outcome. Returns `false` if no task was pending.
    pub(super) fn run_task(&self, station: &mut Station) -> Result<bool> {
        let before = self.history.attempts.load(Relaxed);
        let ran = station.run_next_task()?;
        let attempt = self.history.attempts.load(Relaxed);
        // The task is known to have committed only if its `on_commit` callback ran. If not, another
        // station has claimed the task, or the outcome is unknown.
        if attempt > before && self.history.last_effect.load(Relaxed) == attempt {
            let number = station.statistics().last_commit.0;
            self.history.write_done(attempt, Some(number));
        }
        Ok(ran)
    }

    /// Spawns a root task, unless the task numbers are exhausted.
    pub(super) fn spawn(&mut self, station: &mut Station) -> Result<()> {
        let tables = self.tables;
        self.run(station, TransactionKind::Spawn, |tx| {
            let number = tx.get(tables.next_task)?;
            if number + TREE_SIZE > MAX_TASKS as u64 {
                return Ok(());
            }
            tx.add(tables.next_task, TREE_SIZE)?;
            spawn(tx, tables, number)
        })
    }

    /// Runs tasks until none is pending on any station.
    pub(crate) fn drain(&mut self, station: &mut Station) -> Result<()> {
        while self.run_task(station)? {}
        station.wait_all()
    }
}
