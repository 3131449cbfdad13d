//! Activities that spawn activities, some of them long, some of them with transactions of their own
//! before the last one: each one's effects must be in the heap exactly once.

use plurix::task::{Done, Task, TaskContext};
use plurix::{ErrorKind, Ptr, Result, Station};
use plurix_protocol::Span;

use super::machine;
use super::program::{Program, ProgramConfig, ProgramRandom};
use super::report::{Env, Report};

const ORACLE: &str = "activities";
const ROOT: &str = "activities";
/// Counters of activities: each spawned one has two words of its own.
const IDS: u64 = 1024;
/// How deep a tree of activities is.
const DEPTH: u64 = 3;
/// Activities of one tree.
const TREE: u64 = (1 << (DEPTH + 1)) - 1;

/// One activity: counts itself, and spawns two more above the leaves of its tree.
struct Node;

/// What a node is told: where the counters are, the first id of its tree, its place in the tree, and
/// for less than how many milliseconds it computes, if it does.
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
            // The station may die meanwhile, or be taken for dead.
            machine::compute(Span::from_millis(id * 7 % ms_max));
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

/// The program of one station.
#[derive(Debug)]
pub(super) struct Tasks {
    index: u64,
    /// Trees that were to be planted by this process.
    trees: u64,
    incarnation: u64,
    ms_max: u64,
}

impl Tasks {
    pub(super) fn new(start: &ProgramConfig) -> Self {
        Self {
            index: start.index as u64,
            trees: 0,
            incarnation: start.incarnation,
            ms_max: start.task_ms_max,
        }
    }

    /// The counters; made by whoever comes first.
    fn table(station: &mut Station, env: &Env) -> Result<u64> {
        env.transaction(station, |recorded| {
            Ok(recorded.root(ROOT, &[0; 2 * IDS as usize])?.offset())
        })
    }

    /// Plants a tree where there is room for one.
    fn spawn_tree(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let table = Self::table(station, env)?;
        let slots = IDS / TREE;
        self.trees += 1;
        let tree = (self.index * 11 + self.incarnation * 7 + self.trees) % slots * TREE;
        env.transaction(station, |recorded| {
            if *recorded.tx.get(spawned(table, tree))? > 0 {
                return Ok(());
            }
            *recorded.tx.get_mut(spawned(table, tree))? += 1;
            recorded.tx.spawn::<Node>([table, tree, 0, self.ms_max])?;
            Ok(())
        })
    }
}

/// No activity is completed before it was spawned, nor more often; at the end all are completed but
/// those that were given up.
fn check(station: &mut Station, env: &Env, at_end: bool) -> Result<()> {
    let table = Tasks::table(station, env)?;
    let counts = env.transaction(station, |recorded| {
        recorded.slice(Ptr::slice_at(table, 2 * IDS))
    })?;
    let mut missing = 0;
    for (id, pair) in counts.chunks(2).enumerate() {
        let [spawned, completed] = [pair[0], pair[1]];
        if spawned > 1 || completed > spawned {
            let message = format!("activity {id}: {spawned} times spawned, {completed} completed");
            env.report_violation(ORACLE, message);
        }
        missing += spawned.saturating_sub(completed);
    }
    let progress = station.task_counts()?;
    if at_end && (missing != progress.failed || progress.outstanding() > 0) {
        let message = format!("{missing} activities have not been completed, of {progress:?}");
        env.report_violation(ORACLE, message);
    }
    Ok(())
}

impl Program for Tasks {
    fn open(&mut self, station: &mut Station) {
        station.register::<Node>();
    }

    fn step(&mut self, station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()> {
        match random.below(40) {
            0 => self.spawn_tree(station, env),
            1 => check(station, env, false),
            _ => station.run_next_task().map(drop),
        }
    }

    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        match station.wait_all() {
            // So many of its claimers have died that it was given up.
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
