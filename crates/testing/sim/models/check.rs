//! Runs the model checker on a model and prints the size of the state space. An invariant violation
//! is reported with a trace that leads to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::time::Duration;

use plurix_wire::CommitNumber;
use plurix_wire::message::{Batch, StreamItem};
use stateright::report::{ReportData, ReportDiscovery, Reporter};
use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::cluster::Setup;
use crate::station_process::Program;

/// The scenarios that occurred on any explored path, used to detect vacuous models.
///
/// Coverage is not part of the state, because it would distinguish equivalent states.
#[derive(Debug, Default)]
pub(crate) struct Coverage(Mutex<BTreeSet<Scenario>>);

impl Coverage {
    pub(crate) fn add(&self, scenario: Scenario) {
        self.0.lock().expect("lock poisoned").insert(scenario);
    }

    pub(crate) fn record_batch(&self, batch: &Batch, newest: CommitNumber) {
        if !batch.last {
            self.add(Scenario::MultiBatchGroup);
        }
        if batch
            .items
            .iter()
            .any(|it| matches!(it, StreamItem::CacheLines(_)))
        {
            self.add(Scenario::CacheLineRefresh);
            if batch.last && batch.through < newest {
                self.add(Scenario::RefreshAtOldCommit);
            }
        }
    }
}

/// A scenario that a model can be required to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scenario {
    /// The leader rejects a commit.
    CommitRejected,
    /// The outcome of a commit remains unknown to its station.
    OutcomeUnknown,
    /// A snapshot is no longer available in the version store.
    SnapshotTooOld,
    /// Cache lines are refreshed after a backlog collapsed or a session was resumed.
    CacheLineRefresh,
    /// A group of updates spans several batches.
    MultiBatchGroup,
    /// A group of cache line refreshes ends at a commit that is no longer the latest.
    RefreshAtOldCommit,
}

/// Explores all states, and panics if an invariant is violated or an `expected` scenario is never
/// reached.
pub(crate) fn check<P: Program>(name: &str, setup: Setup<P>, expected: &[Scenario]) {
    verify(name, &setup);
    let reached = setup.coverage.0.lock().expect("lock poisoned");
    for scenario in expected {
        assert!(
            reached.contains(scenario),
            "{name}: scenario {scenario:?} was never reached"
        );
    }
}

/// Explores all states, and panics if an invariant is violated.
pub(crate) fn verify(name: &str, model: &impl Checkable) {
    if let Some((invariant, trace)) = explore(name, model) {
        panic!("{name}: invariant violated: {invariant}\n{trace}");
    }
}

/// Explores states up to the first violation, and panics unless it is a violation of `invariant`.
pub(crate) fn expect_violation(name: &str, model: &impl Checkable, invariant: &'static str) {
    let found = explore(name, model);
    let (violated, trace) =
        found.unwrap_or_else(|| panic!("{name}: no state violates: {invariant}"));
    assert_eq!(violated, invariant, "{name}\n{trace}");
    println!("{name}: found the expected violation: {invariant}\n{trace}");
}

/// A model whose states record invariant violations.
pub(crate) trait Checkable:
    Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Debug + Clone + PartialEq>
    + Clone
    + Send
    + Sync
    + 'static
{
    /// Returns the invariant that the transition into `state` violated, if any.
    fn violation(state: &Self::State) -> Option<&'static str>;
}

/// Returns the single property of every model: no transition violates an invariant.
pub(crate) fn properties<M: Checkable>() -> Vec<Property<M>> {
    vec![Property::always("all invariants hold", |_, state| {
        M::violation(state).is_none()
    })]
}

/// Explores the state space depth-first. Returns the first violated invariant and the trace that
/// leads to it, or `None` if there is no violation.
fn explore<M: Checkable>(name: &str, model: &M) -> Option<(&'static str, String)> {
    let checker = model
        .clone()
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_dfs()
        .join_and_report(&mut Summary(name));
    let (_, path) = checker.discoveries().into_iter().next()?;
    let invariant = M::violation(path.last_state())?;
    Some((invariant, format_trace(&path.into_actions())))
}

fn format_trace(steps: &[impl Debug]) -> String {
    let lines = steps.iter().enumerate();
    lines
        .map(|(at, step)| format!("  {at:2} {step:?}\n"))
        .collect()
}

pub(crate) const NO_PANIC: &str = "no step panics";

/// Applies a step to a copy of `state`. If the step panics, applies `on_panic` to a fresh copy
/// instead.
pub(crate) fn next_state<S: Clone>(
    state: &S,
    apply: impl FnOnce(&mut S),
    on_panic: impl FnOnce(&mut S),
) -> S {
    let mut next = state.clone();
    if catch_unwind(AssertUnwindSafe(|| apply(&mut next))).is_err() {
        next = state.clone();
        on_panic(&mut next);
    }
    next
}

/// Hashes a state. States with the same hash are treated as equal.
pub(crate) fn hash_of(state: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

/// Prints the size of the state space when exploration finishes.
struct Summary<'a>(&'a str);

impl<M: Model> Reporter<M> for Summary<'_> {
    fn report_checking(&mut self, data: ReportData) {
        if data.done {
            println!(
                "{}: {} states, {} steps, depth {}, {:.1} s",
                self.0,
                data.unique_states,
                data.total_states,
                data.max_depth,
                data.duration.as_secs_f64()
            );
        }
    }

    fn report_discoveries(&mut self, _: &M, _: BTreeMap<&'static str, ReportDiscovery<M>>) {}

    fn delay(&self) -> Duration {
        Duration::from_millis(50)
    }
}
