//! What is kept, phase by phase, and how much room that takes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_wire::message::peer::{
    DETERMINANTS_MAX, Determinant, DeterminantLog, PhaseDeterminants, SyncEvent,
};

use super::Event;

const DETERMINANT_BYTES: u64 = size_of::<Determinant>() as u64;
const LIST_BYTES: u64 = size_of::<Vec<Determinant>>() as u64;

/// What the workers of a station have done, for as long as it takes part.
#[derive(Debug, Clone)]
pub struct MessageLog {
    /// So many bytes at most, beside orders that others have brought.
    max_bytes: u64,
    bytes: u64,
    /// The phase behind the newest line.
    checkpoint_phase: u64,
    /// The last one has not ended. One that was spoilt is missing once it has.
    phases: BTreeMap<u64, PhaseLog>,
    /// Locks that workers here have taken, and of which the coordinator has not told yet.
    unconfirmed: VecDeque<Determinant>,
    /// A worker did not do again what it had done: the next team is to follow no order.
    has_diverged: bool,
    phases_preserved: u64,
}

/// Between two barriers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogPosition {
    pub(super) phase: u64,
    /// So many of them were passed in the phase.
    pub(super) barriers: usize,
}

impl LogPosition {
    pub(super) fn start_of(phase: u64) -> Self {
        Self { phase, barriers: 0 }
    }
}

#[derive(Debug, Clone)]
struct PhaseLog {
    determinants: PhaseDeterminants,
    /// By worker.
    events: BTreeMap<usize, Vec<Event>>,
    /// Something is missing, so nothing more is added.
    is_non_replayable: bool,
}

impl Default for PhaseLog {
    fn default() -> Self {
        Self {
            determinants: vec![Vec::new()],
            events: BTreeMap::new(),
            is_non_replayable: false,
        }
    }
}

impl PhaseLog {
    fn determinant_bytes(&self) -> u64 {
        let lists = self.determinants.iter();
        let lists = lists.map(|list| LIST_BYTES + list.len() as u64 * DETERMINANT_BYTES);
        size_of::<Self>() as u64 + lists.sum::<u64>()
    }

    fn bytes(&self) -> u64 {
        self.determinant_bytes()
            + self
                .events
                .values()
                .flatten()
                .map(Event::size_in_bytes)
                .sum::<u64>()
    }
}

/// Whether a worker has come to the end of a phase by these.
fn has_ended(events: &[Event]) -> bool {
    events.last().is_some_and(Event::ends_phase)
}

/// What a driver asks.
impl MessageLog {
    /// An empty one that may have so many bytes.
    #[must_use]
    pub fn new(max_bytes: u64) -> Self {
        Self {
            max_bytes,
            bytes: 0,
            checkpoint_phase: 0,
            phases: BTreeMap::new(),
            unconfirmed: VecDeque::new(),
            has_diverged: false,
            phases_preserved: 0,
        }
    }

    /// How many phases its workers had ended when a team began anew, and did not compute again.
    #[must_use]
    pub fn phases_preserved(&self) -> u64 {
        self.phases_preserved
    }

    /// Whether there should be a recovery line, behind which it is empty.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.bytes > self.max_bytes / 2
    }
}

/// While a team works.
impl MessageLog {
    /// What a worker has done in a phase, as far as that is known.
    pub(super) fn events(&self, phase: u64, worker: usize) -> &[Event] {
        let events = self
            .phases
            .get(&phase)
            .and_then(|it| it.events.get(&worker));
        events.map_or(&[], Vec::as_slice)
    }

    /// What all workers have received at a place, as far as that is known.
    pub(super) fn determinants(&self, position: LogPosition) -> &[Determinant] {
        let phase = self.phases.get(&position.phase);
        let list = phase.and_then(|it| it.determinants.get(position.barriers));
        list.map_or(&[], Vec::as_slice)
    }

    /// Whether a known barrier is the last one of its phase.
    pub(super) fn ends_phase(&self, position: LogPosition) -> bool {
        let phase = self.phases.get(&position.phase);
        phase.is_some_and(|it| it.determinants.len() == position.barriers + 1)
    }

    /// Keeps the event of so many bytes that `make` returns; returns whether there was room.
    pub(super) fn append(
        &mut self,
        (phase, worker): (u64, usize),
        bytes: u64,
        make: impl FnOnce() -> Event,
    ) -> bool {
        let entry = self.reserve(phase, bytes).map(|it| it.events.entry(worker));
        entry.map(|it| it.or_default().push(make())).is_some()
    }

    /// A worker here has taken a lock, where no order is followed.
    pub(super) fn append_unconfirmed(&mut self, phase: u64, determinant: Determinant) {
        match self.unconfirmed.len() {
            ..DETERMINANTS_MAX => self.unconfirmed.push_back(determinant),
            _ => self.mark_non_replayable(phase),
        }
    }

    /// The coordinator tells the next receipt that is not known.
    pub(super) fn append_confirmed(&mut self, position: LogPosition, determinant: Determinant) {
        if self.unconfirmed.front() == Some(&determinant) {
            self.unconfirmed.pop_front();
        }
        if determinant.event == SyncEvent::Race
            || self.determinants(position).len() == DETERMINANTS_MAX
        {
            self.mark_non_replayable(position.phase);
        }
        if let Some(phase) = self.reserve(position.phase, DETERMINANT_BYTES) {
            phase.determinants[position.barriers].push(determinant);
        }
    }

    /// A barrier has opened, which leads from one place to the next.
    pub(super) fn on_barrier(&mut self, from: LogPosition, to: LogPosition) {
        self.unconfirmed.clear();
        if to.phase == from.phase {
            let is_new = self.ends_phase(from);
            if is_new && let Some(phase) = self.reserve(to.phase, LIST_BYTES) {
                phase.determinants.push(Vec::new());
            }
            return;
        }
        let discarded = self
            .phases
            .extract_if(from.phase..to.phase, |_, it| it.is_non_replayable);
        self.bytes -= discarded.map(|(_, phase)| phase.bytes()).sum::<u64>();
        if !self.phases.contains_key(&to.phase) {
            let new = self.phases.entry(to.phase).or_default();
            self.bytes += new.bytes();
        }
    }

    /// Something of this phase is not known.
    pub(super) fn mark_non_replayable(&mut self, phase: u64) {
        self.phases
            .entry(phase)
            .and_modify(|it| it.is_non_replayable = true);
    }

    /// What is known does not fit what a worker does.
    pub(super) fn mark_diverged(&mut self) {
        self.has_diverged = true;
    }

    pub(super) fn truncate(&mut self, checkpoint_phase: u64) {
        self.checkpoint_phase = self.checkpoint_phase.max(checkpoint_phase);
        let old = self.phases.extract_if(..checkpoint_phase, |_, _| true);
        self.bytes -= old.map(|(_, phase)| phase.bytes()).sum::<u64>();
    }

    /// A phase to which so many bytes may be added. One that finds no room is spoilt.
    fn reserve(&mut self, phase: u64, bytes: u64) -> Option<&mut PhaseLog> {
        let phase = self.phases.get_mut(&phase)?;
        phase.is_non_replayable |= self.bytes + bytes > self.max_bytes;
        if phase.is_non_replayable {
            return None;
        }
        self.bytes += bytes;
        Some(phase)
    }
}

/// Between two teams.
impl MessageLog {
    /// The phases from the line on, as long as none is spoilt.
    fn replayable_phases(&self) -> impl Iterator<Item = &PhaseLog> {
        let phases = (self.checkpoint_phase..).map_while(|number| self.phases.get(&number));
        phases.take_while(|phase| !phase.is_non_replayable)
    }

    /// Whether it has all since the line.
    pub(super) fn is_complete(&self) -> bool {
        !self.has_diverged && self.replayable_phases().count() == self.phases.len()
    }

    /// Keeps the whole phases from `checkpoint_phase` on, as far as their orders take `max_bytes` bytes; returns whether these are all.
    pub(super) fn trim(&mut self, checkpoint_phase: u64, max_bytes: u64) -> bool {
        self.truncate(checkpoint_phase);
        self.checkpoint_phase = checkpoint_phase;
        let mut bytes = self.unconfirmed.len() as u64 * DETERMINANT_BYTES;
        let fitting = self.replayable_phases().take_while(|phase| {
            bytes += phase.determinant_bytes();
            bytes <= max_bytes
        });
        let count = fitting.count();
        let is_all = count > 0 && count == self.phases.len();
        if !is_all {
            let open = checkpoint_phase + count as u64;
            self.phases.split_off(&open);
            self.phases.insert(open, PhaseLog::default());
            self.unconfirmed.clear();
            self.recompute_size();
        }
        is_all
    }

    /// What it knows of orders, once it is [trimmed](Self::trim).
    pub(super) fn determinant_log(&self) -> Option<DeterminantLog> {
        (!self.has_diverged).then(|| DeterminantLog {
            phases: self
                .replayable_phases()
                .map(|phase| phase.determinants.clone())
                .collect(),
            unconfirmed: self.unconfirmed.iter().copied().collect(),
        })
    }

    /// These workers begin anew, each with the first phase that it has not ended here.
    pub(super) fn retain_completed_phases(&mut self, local_workers: &Range<usize>) {
        for phase in self.phases.values_mut() {
            phase
                .events
                .retain(|worker, events| local_workers.contains(worker) && has_ended(events));
        }
    }

    /// A team goes on with phase `checkpoint_phase`, and follows these orders, which begin with those that are known here. Without any, all is
    /// forgotten. Returns where they end, and with how many receipts.
    pub(super) fn resume(
        &mut self,
        checkpoint_phase: u64,
        merged: Option<Vec<PhaseDeterminants>>,
    ) -> (LogPosition, usize) {
        if merged.is_none() {
            self.phases = BTreeMap::from([(checkpoint_phase, PhaseLog::default())]);
        }
        for (number, determinants) in (checkpoint_phase..).zip(merged.into_iter().flatten()) {
            self.phases.entry(number).or_default().determinants = determinants;
        }
        (self.checkpoint_phase, self.has_diverged) = (checkpoint_phase, false);
        self.unconfirmed.clear();
        self.recompute_size();
        let logs = self.phases.values().flat_map(|phase| phase.events.values());
        self.phases_preserved += logs.filter(|events| has_ended(events)).count() as u64;
        let (phase, last) = self.phases.last_key_value().expect("one is open");
        let end = LogPosition {
            phase: *phase,
            barriers: last.determinants.len() - 1,
        };
        (end, self.determinants(end).len())
    }

    fn recompute_size(&mut self) {
        self.bytes = self.phases.values().map(PhaseLog::bytes).sum();
    }
}
