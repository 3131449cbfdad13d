//! Runs the model checker on a model and prints the size of the state space. An invariant violation
//! is reported with a trace that leads to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::time::Duration;

use plurix_wire::CommitNumber;
use plurix_wire::message::peer::{FromCoordinator, ToPeer, WeakMessage};
use plurix_wire::message::{Batch, StreamItem};
use stateright::report::{ReportData, ReportDiscovery, Reporter};
use stateright::{Checker, HasDiscoveries, Model, Property};

/// The scenarios that occurred on any explored path, used to detect vacuous models.
///
/// Coverage is not part of the state, because it would distinguish equivalent states.
#[derive(Debug, Default)]
pub(crate) struct Coverage(Mutex<BTreeSet<Scenario>>);

impl Coverage {
    pub(crate) fn add(&self, scenario: Scenario) {
        self.0.lock().expect("lock poisoned").insert(scenario);
    }

    pub(crate) fn record_batch(&self, batch: &Batch, latest: CommitNumber) {
        if !batch.last {
            self.add(Scenario::MultiBatchGroup);
        }
        let is_refresh = |item: &StreamItem| matches!(item, StreamItem::CacheLines(_));
        if batch.items.iter().any(is_refresh) {
            self.add(Scenario::CacheLineRefresh);
            if batch.last && batch.through < latest {
                self.add(Scenario::RefreshAtOldCommit);
            }
        }
    }

    pub(crate) fn record_peer_message(&self, message: &ToPeer) {
        match message {
            ToPeer::FromCoordinator(FromCoordinator::Release(release))
                if !release.weak.migrations.is_empty() =>
            {
                self.add(Scenario::HomeMigration)
            }
            ToPeer::Weak(WeakMessage::Fetch { subscription, .. }) if subscription.pushes > 0 => {
                self.add(Scenario::Subscription);
            }
            _ => {}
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
    /// The leader sends whole cache lines instead of deltas, because a station's backlog of deltas
    /// grew too long or its session was resumed.
    CacheLineRefresh,
    /// A group of updates spans several batches.
    MultiBatchGroup,
    /// A group of cache line refreshes ends at a commit that is no longer the latest.
    RefreshAtOldCommit,
    /// The home of a weakly consistent page migrates.
    HomeMigration,
    /// A station subscribes to update pushes.
    Subscription,
}

/// Ends the current step with a violation of `invariant`, unless it `holds`. The resulting state
/// has no successors, so the checker's trace ends at the violating step.
pub(crate) fn require(holds: bool, invariant: &'static str) {
    if !holds {
        resume_unwind(Box::new(invariant));
    }
}

/// Explores all states, and panics if an invariant is violated or an `expected` scenario is never
/// reached.
pub(crate) fn check(name: &str, model: impl Checkable, expected: &[Scenario]) {
    if let Some((invariant, trace)) = explore(name, &model) {
        panic!("{name}: invariant violated: {invariant}\n{trace}");
    }
    let reached = model.coverage().0.lock().expect("lock poisoned");
    for scenario in expected {
        let is_reached = reached.contains(scenario);
        assert!(is_reached, "{name}: {scenario:?} was never reached");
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

/// A transition system whose steps check invariants with [`require`].
pub(crate) trait Checkable: Clone + Send + Sync + 'static {
    /// A global state. States with the same hash are treated as equal.
    type State: Clone + Debug + Hash + Send + Sync;
    type Step: Clone + Debug + PartialEq;

    fn initial_state(&self) -> Self::State;

    fn enabled_steps(&self, state: &Self::State) -> Vec<Self::Step>;

    fn apply(&self, state: &mut Self::State, step: Self::Step);

    fn coverage(&self) -> &Coverage;

    /// Returns whether `state` is within the bounds that keep the state space finite.
    fn is_within_bounds(&self, _state: &Self::State) -> bool {
        true
    }
}

/// Adapts a [`Checkable`] model to the model checker.
struct Checked<M>(M);

/// A state of a [`Checked`] model.
#[derive(Debug, Clone, Hash)]
struct Node<S> {
    state: S,
    /// The invariant that the last step violated. A step that panics also counts as a violation.
    violation: Option<&'static str>,
}

impl<S: Hash> PartialEq for Node<S> {
    fn eq(&self, other: &Self) -> bool {
        hash_of(self) == hash_of(other)
    }
}

impl<M: Checkable> Model for Checked<M> {
    type State = Node<M::State>;
    type Action = M::Step;

    fn init_states(&self) -> Vec<Self::State> {
        let (state, violation) = (self.0.initial_state(), None);
        vec![Node { state, violation }]
    }

    fn actions(&self, node: &Self::State, steps: &mut Vec<M::Step>) {
        if node.violation.is_none() {
            steps.extend(self.0.enabled_steps(&node.state));
        }
    }

    fn next_state(&self, node: &Self::State, step: M::Step) -> Option<Self::State> {
        let mut state = node.state.clone();
        let result = catch_unwind(AssertUnwindSafe(|| self.0.apply(&mut state, step)));
        let (violation, state) = match result {
            Ok(()) => (None, state),
            Err(payload) => {
                let invariant = payload.downcast_ref().copied().unwrap_or("no step panics");
                (Some(invariant), node.state.clone())
            }
        };
        Some(Node { state, violation })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let holds = |_: &Self, node: &Self::State| node.violation.is_none();
        vec![Property::always("all invariants hold", holds)]
    }

    fn within_boundary(&self, node: &Self::State) -> bool {
        self.0.is_within_bounds(&node.state)
    }
}

/// Explores the state space depth-first. Returns the first violated invariant and the trace that
/// leads to it, or `None` if there is no violation.
fn explore<M: Checkable>(name: &str, model: &M) -> Option<(&'static str, String)> {
    let checker = Checked(model.clone())
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_dfs()
        .join_and_report(&mut Summary(name));
    let (_, path) = checker.discoveries().into_iter().next()?;
    let invariant = path.last_state().violation?;
    let steps = path.into_actions().into_iter().enumerate();
    let trace = steps.map(|(at, step)| format!("  {at:2} {step:?}\n"));
    Some((invariant, trace.collect()))
}

pub(crate) fn hash_of(state: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(state)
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
