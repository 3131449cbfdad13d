//! The coordinator, which runs on rank 0. It releases barriers, stores flags and counters, and
//! orders determinants.

use std::collections::BTreeMap;

use plurix_wire::message::peer::{
    Arrive, DETERMINANTS_MAX, Determinant, FromCoordinator, Notices, Release, SyncEvent,
    ToCoordinator,
};
use plurix_wire::message::team_checkpoint::{BarrierKind, CheckpointBarrier, SyncState};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Interval, Rank, SyncId};

use super::tree;
use crate::team::pages::combine_arrivals;
use crate::team::{Error, ensure};

/// The team-wide state of barriers, flags, counters and determinants.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct Coordinator {
    interval: Interval,
    arrived: Vec<Option<Arrive>>,
    /// Whether the reports of the whole [tree] have arrived.
    pub(super) is_tree_complete: bool,
    /// Whether this interval has had a request other than an arrival.
    has_requests: bool,
    flags: BTreeMap<SyncId, Flag>,
    counters: BTreeMap<SyncId, u64>,
    /// The determinants of this interval, in their global order.
    determinants: Vec<Determinant>,
    /// Number of determinants sent to each rank.
    determinants_sent: Vec<usize>,
    /// Ranks that are waiting for `determinants` to reach the given length.
    determinant_waiters: Vec<(Rank, u32)>,
    /// Number of checkpoint barriers so far.
    checkpoints: u32,
    /// The flags and counters as of the last checkpoint barrier.
    checkpoint_state: SyncState,
    replies: Vec<(Rank, FromCoordinator)>,
}

/// The value of a flag, and the stations waiting for a higher one.
#[derive(Debug, Clone, Default)]
struct Flag {
    value: u64,
    waiting: Vec<(Rank, u64)>,
}

impl Coordinator {
    pub(super) fn new(size: u16) -> Self {
        Self {
            arrived: vec![None; usize::from(size)],
            determinants_sent: vec![0; usize::from(size)],
            ..Self::default()
        }
    }

    /// Restores the flags and counters from a checkpoint.
    pub(in crate::team) fn restore(&mut self, state: SyncState) {
        self.flags.clear();
        for (id, value) in state.flags {
            self.flags.entry(id).or_default().value = value;
        }
        self.counters = state.counters;
    }

    /// Takes the flags and counters saved at the last checkpoint barrier.
    pub(in crate::team) fn take_checkpoint_state(&mut self) -> SyncState {
        std::mem::take(&mut self.checkpoint_state)
    }

    /// Handles a message from a station, and returns the replies with their destinations.
    pub(in crate::team) fn handle(
        &mut self,
        from: Rank,
        message: ToCoordinator,
    ) -> Result<Vec<(Rank, FromCoordinator)>, Error> {
        self.has_requests |= !message.is_arrival();
        match message {
            ToCoordinator::Arrive(arrive) => self.on_arrivals(from, vec![(from, arrive)])?,
            ToCoordinator::Arrivals(arrivals) => self.on_arrivals(from, arrivals)?,
            ToCoordinator::SetFlag { flag, value, .. } => {
                let state = self.flags.entry(flag).or_default();
                state.value = state.value.max(value);
                self.notify_flag_waiters(flag);
            }
            ToCoordinator::WaitFlag { flag, min_value } => {
                let state = self.flags.entry(flag).or_default();
                state.waiting.push((from, min_value));
                self.notify_flag_waiters(flag);
            }
            ToCoordinator::FetchAdd {
                counter,
                value,
                worker,
            } => {
                let total = self.counters.entry(counter).or_default();
                let previous = std::mem::replace(total, total.wrapping_add(value));
                let event = SyncEvent::Counter(counter, previous);
                self.record_determinants(worker.map(|worker| Determinant { worker, event }));
                self.send_with_determinants(from, FromCoordinator::FetchAddResult(previous));
            }
            ToCoordinator::LogDeterminants(determinants) => self.record_determinants(determinants),
            ToCoordinator::AwaitDeterminants(count) => {
                self.determinant_waiters.push((from, count));
                self.notify_determinant_waiters();
            }
        }
        Ok(std::mem::take(&mut self.replies))
    }

    /// Records barrier arrivals, and releases the barrier after the last one.
    fn on_arrivals(&mut self, from: Rank, arrivals: Vec<(Rank, Arrive)>) -> Result<(), Error> {
        for (rank, arrival) in arrivals {
            let slot = &mut self.arrived[usize::from(rank.0)];
            let is_expected = arrival.interval == self.interval && slot.is_none();
            ensure(is_expected, from, "unexpected barrier arrival")?;
            *slot = Some(arrival);
        }
        let is_complete = self.is_tree_complete && self.arrived.iter().all(Option::is_some);
        if is_complete || mutant::triggers(Mutant::ReleaseEarly) {
            self.release();
        }
        Ok(())
    }

    fn release(&mut self) {
        let take = |arrive: &mut Option<Arrive>| arrive.take().unwrap_or_default();
        let mut arrived: Vec<Arrive> = self.arrived.iter_mut().map(take).collect();
        let checkpoint = self.begin_checkpoint(&arrived);
        let mut contributions = Vec::new();
        if arrived.iter().any(|it| it.contribution.is_some()) {
            contributions.extend(arrived.iter_mut().map(|it| it.contribution.take()));
        }
        let release = Release {
            interval: self.interval,
            checkpoint,
            contributions,
            is_relayed: !std::mem::take(&mut self.has_requests),
            weak: combine_arrivals(arrived.iter().map(|arrive| &arrive.weak)),
        };
        // The coordinator's own station starts the relay.
        let receivers = if release.is_relayed { 1 } else { arrived.len() };
        for rank in (0..).map(Rank).take(receivers) {
            self.send_with_determinants(rank, tree::release_for(rank, &release));
        }
        self.is_tree_complete = false;
        self.determinants.clear();
        self.determinants_sent.fill(0);
        self.determinant_waiters.clear();
        self.interval = self.interval.next();
    }

    /// Starts a checkpoint if the completed barrier is a checkpoint barrier. Flags and counters are
    /// saved now, because a station that is released early may change them before the coordinator's
    /// own station is released.
    fn begin_checkpoint(&mut self, arrived: &[Arrive]) -> Option<CheckpointBarrier> {
        let BarrierKind::Checkpoint(base) = arrived.first()?.kind else {
            return None;
        };
        if arrived.iter().any(|it| it.kind == BarrierKind::WithinPhase) {
            return None;
        }
        self.checkpoints += 1;
        let flags = self.flags.iter().map(|(id, flag)| (*id, flag.value));
        self.checkpoint_state = SyncState {
            flags: flags.collect(),
            counters: self.counters.clone(),
        };
        let ordinal = self.checkpoints;
        Some(CheckpointBarrier { ordinal, base })
    }

    /// Returns the message with the determinants that `to` has not received yet, if there are any.
    pub(super) fn take_determinants(&mut self, to: Rank) -> Option<FromCoordinator> {
        let sent = &mut self.determinants_sent[usize::from(to.0)];
        let unsent = self.determinants[*sent..].to_vec();
        *sent = self.determinants.len();
        (!unsent.is_empty()).then_some(FromCoordinator::Determinants(unsent))
    }

    fn record_determinants(&mut self, determinants: impl IntoIterator<Item = Determinant>) {
        self.determinants.extend(determinants);
        self.determinants.truncate(DETERMINANTS_MAX + 1);
        self.notify_determinant_waiters();
    }

    /// Sends the determinants to each waiting station whose count has been reached.
    fn notify_determinant_waiters(&mut self) {
        let count = self.determinants.len() as u32;
        let reached = self.determinant_waiters.extract_if(.., |it| it.1 <= count);
        for (rank, _) in reached.collect::<Vec<_>>() {
            self.send_determinants(rank);
        }
    }

    fn send_determinants(&mut self, to: Rank) {
        let unsent = self.take_determinants(to);
        self.replies.extend(unsent.map(|it| (to, it)));
    }

    /// Sends a message that unblocks workers, preceded by all determinants so far. The workers'
    /// next actions may depend on those determinants, so they must survive a failure of the
    /// coordinator.
    fn send_with_determinants(&mut self, to: Rank, message: FromCoordinator) {
        self.send_determinants(to);
        self.replies.push((to, message));
    }

    /// Replies to the stations whose awaited value the flag has reached. The station adds its
    /// write notices.
    fn notify_flag_waiters(&mut self, id: SyncId) {
        let flag = self.flags.entry(id).or_default();
        let value = flag.value;
        let reached = flag.waiting.extract_if(.., |waiting| waiting.1 <= value);
        for (rank, _) in reached.collect::<Vec<_>>() {
            let reply = FromCoordinator::FlagSet {
                flag: id,
                value,
                notices: Notices::default(),
            };
            self.send_with_determinants(rank, reply);
        }
    }
}
