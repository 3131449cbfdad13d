//! Workload of tasks that spawn tasks. Some compute for a long time, and some run extra
//! transactions before they complete. Each task must take effect exactly once.

use plurix::task::{Done, Task, TaskContext};
use plurix::{ErrorKind, Ptr, Result, Station};
use plurix_protocol::Span;

use super::machine::{Pause, yield_to_simulator};
use super::program::Program;
use super::report::{Env, Report};
use crate::random::Random;

const ORACLE: &str = "tasks";
const ROOT: &str = "tasks";
/// Number of task ids. Each id has two counters: times spawned and times completed.
const IDS: u64 = 1024;
/// Depth of a task tree.
const DEPTH: u64 = 3;
/// Number of tasks in a tree.
const TREE: u64 = (1 << (DEPTH + 1)) - 1;

/// A task that counts its own completion and, unless it is a leaf, spawns two children.
struct Node;

/// The argument of a [`Node`]: the offset of the counter table, the first id of its tree, its
/// position in the tree, and the exclusive upper bound of its compute time in milliseconds.
type Argument = [u64; 4];

fn spawned(table: u64, id: u64) -> Ptr<u64> {
    Ptr::at(table + 16 * id)
}

fn completed(table: u64, id: u64) -> Ptr<u64> {
    Ptr::at(table + 16 * id + 8)
}

impl Task for Node {
    const NAME: &'static str = "node";
    type Argument = Argument;
    type Output = u64;
    const STATION_FAILURES_MAX: u16 = 64;

    fn run(
        mut context: TaskContext<'_, Self>,
        [table, tree, position, ms_max]: Argument,
    ) -> Result<Done<Self>> {
        let id = tree + position;
        if id.is_multiple_of(3) {
            // The station may crash or be falsely suspected during this computation.
            yield_to_simulator(Pause::Sleep(Span::from_millis(id * 7 % ms_max)));
        }
        if id.is_multiple_of(5) {
            context.transaction(|tx| tx.get(completed(table, id)).copied())?;
        }
        context.complete(|tx| {
            *tx.get_mut(completed(table, id))? += 1;
            for child in [2 * position + 1, 2 * position + 2] {
                if child < TREE {
                    *tx.get_mut(spawned(table, tree + child))? += 1;
                    tx.spawn::<Self>([table, tree, child, ms_max])?;
                }
            }
            Ok(id)
        })
    }
}

/// A program that spawns and runs task trees.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    /// Number of trees that this process has tried to spawn.
    trees: u64,
}

impl Tasks {
    /// Returns the offset of the counter table, creating the table on first use.
    fn table(station: &mut Station, env: &Env) -> Result<u64> {
        env.transaction(station, |recorded| {
            Ok(recorded.root(ROOT, &[0; 2 * IDS as usize])?.offset())
        })
    }

    /// Spawns the root of a tree, unless the ids of that tree are already in use.
    fn spawn_tree(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let table = Self::table(station, env)?;
        let (slots, config) = (IDS / TREE, &env.config);
        self.trees += 1;
        let tree = (config.index as u64 * 11 + config.incarnation * 7 + self.trees) % slots * TREE;
        env.transaction(station, |recorded| {
            if *recorded.tx.get(spawned(table, tree))? > 0 {
                return Ok(());
            }
            *recorded.tx.get_mut(spawned(table, tree))? += 1;
            recorded
                .tx
                .spawn::<Node>([table, tree, 0, config.task_ms_max])?;
            Ok(())
        })
    }
}

/// Checks that no task completed more often than it was spawned. With `at_end`, also checks
/// that every task has either completed or failed permanently.
fn check(station: &mut Station, env: &Env, at_end: bool) -> Result<()> {
    let table = Tasks::table(station, env)?;
    let counts = env.transaction(station, |recorded| {
        recorded.slice(Ptr::slice_at(table, 2 * IDS))
    })?;
    let mut missing = 0;
    for (id, pair) in counts.chunks(2).enumerate() {
        let [spawned, completed] = [pair[0], pair[1]];
        let message = format_args!("task {id} was spawned {spawned}, completed {completed} times");
        env.require(spawned <= 1 && completed <= spawned, ORACLE, message);
        missing += spawned.saturating_sub(completed);
    }
    let progress = station.task_counts()?;
    let is_complete = missing == progress.failed && progress.outstanding() == 0;
    let message = format_args!("{missing} tasks did not complete; task counts: {progress:?}");
    env.require(is_complete || !at_end, ORACLE, message);
    Ok(())
}

impl Program for Tasks {
    fn open(&mut self, station: &mut Station) {
        station.register::<Node>();
    }

    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        match random.below(40) {
            0 => self.spawn_tree(station, env),
            1 => check(station, env, false),
            _ => station.run_next_task().map(drop),
        }
    }

    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        match station.wait_all() {
            // The task was abandoned because too many stations failed while running it.
            Err(error) if matches!(error.kind(), ErrorKind::TaskFailed { .. }) => {
                env.report(Report::Note(error.to_string()));
                Ok(())
            }
            other => other,
        }
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        check(station, env, true)
    }
}
