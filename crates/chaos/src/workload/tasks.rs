//! Activities that spawn activities. Each counts its own runs in the heap, which must come to one,
//! and leaves a line in the history once it is done, which must be there once at most.
//!
//! A root with number n may spawn those with the numbers up to n + 7, so that nobody has to agree
//! on numbers:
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

/// The numbers that a root and its descendants take.
const TREE_SIZE: u64 = 8;
/// The generations after the root.
const CHILDREN: u64 = 3;

thread_local! {
    /// Where the activities that this thread's station runs write down what they do: the library
    /// calls them with their argument alone.
    static TASK_STATE: RefCell<Option<(HistoryWriter, Tables)>> = const { RefCell::new(None) };
}

/// The activity.
pub(crate) struct ChaosTask;

impl ChaosTask {
    /// Enables `station`, which this thread uses, to run the activity.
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
            .expect("registered together with its place");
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

/// What activity `number` returns.
pub(crate) fn expected_result(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1
}

fn spawn(tx: &mut Recorder<'_, '_>, tables: Tables, number: u64) -> Result<()> {
    let result = tx.tx.spawn::<ChaosTask>(number)?;
    tx.set_plain(element(tables.results, number as usize), result)
}

/// Runs one activity, if there is any, and writes down how that ended; returns whether there was.
pub(crate) fn run_one(history: &HistoryWriter, station: &mut Station) -> Result<bool> {
    let before = history.last_attempt();
    let ran = station.run_next_task()?;
    let attempt = history.last_attempt();
    // Else it belonged to somebody else by then, or nobody knows what became of it.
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
    /// Spawns a root, while there are numbers.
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

    /// Runs activities until none is left, anywhere.
    pub(crate) fn drain(&mut self, station: &mut Station) -> Result<()> {
        while run_one(&self.history, station)? {}
        station.wait_all()
    }
}
