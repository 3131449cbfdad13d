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

use plurix::task::{Done, Task, TaskContext};
use plurix::{Result, Station};

use super::Workload;
use super::registers::element;
use crate::history::{Entry, HistoryWriter, TransactionKind, now_ns};
use crate::recorder::{Recorder, run_attempt, run_transaction};
use crate::tables::{MAX_TASKS, Tables};

/// Number of task numbers reserved for a root task and its descendants.
const TREE_SIZE: u64 = 8;
/// Number of children of a root task.
const CHILDREN: u64 = 3;

thread_local! {
    /// The history and tables for tasks that run on this thread. The library passes a task only its
    /// argument.
    static TASK_STATE: RefCell<Option<(HistoryWriter, Tables)>> = const { RefCell::new(None) };
}

/// The task that the workload spawns.
pub(crate) struct ChaosTask;

impl ChaosTask {
    /// Registers the task with `station`, which must be used on the calling thread.
    pub(crate) fn register(station: &mut Station, history: &HistoryWriter, tables: Tables) {
        TASK_STATE.set(Some((history.clone(), tables)));
        station.register::<Self>();
    }
}

impl Task for ChaosTask {
    const NAME: &'static str = "chaos task";
    type Argument = u64;
    type Output = u64;
    const STATION_FAILURES_MAX: u16 = 64;

    fn run(context: TaskContext<'_, Self>, number: u64) -> Result<Done<Self>> {
        let (history, tables) = TASK_STATE
            .with_borrow(Clone::clone)
            .expect("set when the task is registered");
        let transaction = history.begin_transaction();
        let label = (TransactionKind::Task(number), transaction, None);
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

/// Runs one pending task and records its outcome. Returns `false` if no task was pending.
pub(crate) fn run_one(history: &HistoryWriter, station: &mut Station) -> Result<bool> {
    let before = history.last_attempt();
    let ran = station.run_next_task()?;
    let attempt = history.last_attempt();
    // Otherwise another station has claimed the task, or the outcome is unknown.
    if attempt > before && history.last_effect() == attempt {
        let number = Some(station.statistics().last_commit.0);
        let at = now_ns();
        history.write(&Entry::Done {
            attempt,
            at,
            number,
        });
    }
    Ok(ran)
}

impl Workload {
    /// Spawns a root task, unless the task numbers are exhausted.
    pub(super) fn spawn(&mut self, station: &mut Station) -> Result<()> {
        let tables = self.tables;
        run_transaction(&self.history, station, TransactionKind::Spawn, None, |tx| {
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
        while run_one(&self.history, station)? {}
        station.wait_all()
    }
}
