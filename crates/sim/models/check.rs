//! Runs the checker over any model and says how large it was; a broken rule is shown with the
//! shortest way to it.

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

/// What has happened on any path that a model must reach to be worth anything. No part of a state: it
/// would tell apart what behaves alike.
#[derive(Debug, Default)]
pub(crate) struct Coverage(Mutex<BTreeSet<Scenario>>);

impl Coverage {
    pub(crate) fn add(&self, scenario: Scenario) {
        self.0.lock().expect("nobody panics").insert(scenario);
    }

    pub(crate) fn record_batch(&self, record_batch: &Batch, newest: CommitNumber) {
        if !record_batch.last {
            self.add(Scenario::MultiBatchGroup);
        }
        if record_batch
            .items
            .iter()
            .any(|it| matches!(it, StreamItem::CacheLines(_)))
        {
            self.add(Scenario::CacheLineRefresh);
            if record_batch.last && record_batch.through < newest {
                self.add(Scenario::RefreshAtOldCommit);
            }
        }
    }
}

/// What a model is there to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scenario {
    /// A commit is refused.
    CommitRejected,
    /// An outcome stays unknown.
    OutcomeUnknown,
    /// A snapshot is too old for the history.
    SnapshotTooOld,
    /// Lines are refreshed, after a backlog collapsed or a session was resumed.
    CacheLineRefresh,
    /// A group takes several batches.
    MultiBatchGroup,
    /// A group of lines ends at a commit that is not the newest any more.
    RefreshAtOldCommit,
}

/// Visits every state; fails if one breaks a rule, or if something expected is never reached.
pub(crate) fn check<P: Program>(name: &str, setup: Setup<P>, expected: &[Scenario]) {
    verify(name, &setup);
    let reached = setup.coverage.0.lock().expect("nobody panics");
    for scenario in expected {
        assert!(
            reached.contains(scenario),
            "{name}: never reached: {scenario:?}"
        );
    }
}

/// Visits every state; fails if one breaks a rule.
pub(crate) fn verify(name: &str, model: &impl Checkable) {
    if let Some((invariant, trace)) = explore(name, model) {
        panic!("{name}: broken: {invariant}\n{trace}");
    }
}

/// Visits states until a rule is found broken, which must be this one.
pub(crate) fn expect_violation(name: &str, model: &impl Checkable, invariant: &'static str) {
    let found = explore(name, model);
    let (violated, trace) = found.unwrap_or_else(|| panic!("{name}: no state breaks: {invariant}"));
    assert_eq!(violated, invariant, "{name}\n{trace}");
    println!("{name}: broken as it must be: {invariant}\n{trace}");
}

/// What can be visited.
pub(crate) trait Checkable:
    Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Debug + Clone + PartialEq>
    + Clone
    + Send
    + Sync
    + 'static
{
    /// The rule that the step to this state has broken.
    fn violation(state: &Self::State) -> Option<&'static str>;
}

/// Holds in every state that no step has broken a rule to reach.
pub(crate) fn properties<M: Checkable>() -> Vec<Property<M>> {
    vec![Property::always("every rule holds", |_, state| {
        M::violation(state).is_none()
    })]
}

/// Visits states until a rule is broken or all were visited; returns the broken rule and a way to
/// where it is.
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

pub(crate) const NO_PANIC: &str = "nothing panics";

/// Takes a step in a copy of the state; `on_panic` says what state a panic leads to.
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

/// The hash of a state: two that have the same are taken for one.
pub(crate) fn hash_of(state: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

/// Prints the size of the model when it has been visited.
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
