//! In-memory storage of the message log, by phase, with size accounting.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_wire::message::peer::{
    DETERMINANTS_MAX, Determinant, DeterminantLog, PhaseDeterminants, SyncEvent,
};

use super::Event;
use super::deferred::{CopiedStore, LogSlot};

const DETERMINANT_BYTES: u64 = size_of::<Determinant>() as u64;
const LIST_BYTES: u64 = size_of::<Vec<Determinant>>() as u64;

/// The events of a station's workers and the team's determinants since the last checkpoint. The log
/// outlives membership epochs.
#[derive(Debug, Clone, Default)]
pub struct MessageLog {
    /// Size limit in bytes. Determinants merged from other stations may exceed it.
    max_bytes: u64,
    bytes: u64,
    /// The first phase after the latest checkpoint.
    checkpoint_phase: u64,
    /// The last entry is the phase in progress. A non-replayable phase is removed when it ends.
    phases: BTreeMap<u64, PhaseLog>,
    /// Local lock acquisitions that the coordinator has not yet confirmed.
    unconfirmed: VecDeque<Determinant>,
    /// Set when a re-execution diverged from the log. The next membership epoch then replays
    /// nothing.
    has_diverged: bool,
    phases_preserved: u64,
}

/// Identifies an interval between two barriers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogPosition {
    pub(super) phase: u64,
    /// Number of barriers passed within the phase.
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
    /// The events of each local worker.
    events: BTreeMap<usize, Vec<Event>>,
    /// Deferred stores that have been copied. They are inserted into `events` only for a replay,
    /// because an insertion would move the slots of other deferred stores.
    copied: Vec<(LogSlot, Event)>,
    /// Set if a store was deferred, so that a replay may not reproduce the memory after the phase.
    has_deferred_stores: bool,
    /// Set when an event is missing. Nothing more is appended to the phase.
    is_non_replayable: bool,
}

impl Default for PhaseLog {
    fn default() -> Self {
        Self {
            determinants: vec![Vec::new()],
            events: BTreeMap::new(),
            copied: Vec::new(),
            has_deferred_stores: false,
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
        let events = self.events.values().flatten();
        let events = events.chain(self.copied.iter().map(|(_, store)| store));
        self.determinant_bytes() + events.map(Event::size_in_bytes).sum::<u64>()
    }
}

/// Returns whether `events` reach the end of a phase.
fn has_ended(events: &[Event]) -> bool {
    events.last().is_some_and(Event::ends_phase)
}

/// The interface for the driver.
impl MessageLog {
    /// Creates an empty log limited to `max_bytes`.
    #[must_use]
    pub fn new(max_bytes: u64) -> Self {
        Self {
            max_bytes,
            ..Self::default()
        }
    }

    /// Returns the number of completed phases, summed over workers and recoveries, that did not
    /// have to be recomputed.
    #[must_use]
    pub fn phases_preserved(&self) -> u64 {
        self.phases_preserved
    }

    /// Returns whether the log is more than half full, so that a checkpoint should be taken to
    /// truncate it.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.bytes > self.max_bytes / 2
    }
}

/// Operations during a membership epoch.
impl MessageLog {
    /// Returns the logged events of `worker` in `phase`.
    pub(super) fn events(&self, phase: u64, worker: usize) -> &[Event] {
        let phase = self.phases.get(&phase);
        let events = phase.and_then(|it| it.events.get(&worker));
        events.map_or(&[], Vec::as_slice)
    }

    /// Returns the logged determinants of all workers at `position`.
    pub(super) fn determinants(&self, position: LogPosition) -> &[Determinant] {
        let phase = self.phases.get(&position.phase);
        let list = phase.and_then(|it| it.determinants.get(position.barriers));
        list.map_or(&[], Vec::as_slice)
    }

    /// Returns whether the barrier after `position` is the last logged one of its phase.
    pub(super) fn ends_phase(&self, position: LogPosition) -> bool {
        let phase = self.phases.get(&position.phase);
        phase.is_some_and(|it| it.determinants.len() == position.barriers + 1)
    }

    /// Appends the event that `make` returns, which occupies `bytes`. Returns `false` if the log is
    /// full or the phase is non-replayable.
    pub(super) fn append(
        &mut self,
        (phase, worker): (u64, usize),
        bytes: u64,
        make: impl FnOnce() -> Event,
    ) -> bool {
        let entry = self.reserve(phase, bytes).map(|it| it.events.entry(worker));
        entry.map(|it| it.or_default().push(make())).is_some()
    }

    /// Records that a store of `phase` has been deferred.
    pub(super) fn on_store_deferred(&mut self, phase: u64) {
        if let Some(phase) = self.phases.get_mut(&phase) {
            phase.has_deferred_stores = true;
        }
    }

    /// Adds a deferred store, unless a checkpoint covers its phase.
    pub(super) fn add_copied_store(&mut self, store: CopiedStore) {
        let event = Event::Store(store.offset, store.bytes);
        if let Some(phase) = self.reserve(store.slot.phase, event.size_in_bytes()) {
            phase.copied.push((store.slot, event));
        }
    }

    /// Inserts the deferred stores among the workers' events. No store may still be deferred.
    pub(super) fn insert_copied_stores(&mut self) {
        for PhaseLog { events, copied, .. } in self.phases.values_mut() {
            // Insert from the end, so that the remaining indices stay valid.
            copied.sort_by_key(|(slot, _)| *slot);
            while let Some(&(slot, _)) = copied.last() {
                let first = copied.partition_point(|(other, _)| *other < slot);
                let stores = copied.drain(first..).map(|(_, store)| store);
                let events = events.entry(slot.worker).or_default();
                events.splice(slot.index..slot.index, stores);
            }
        }
    }

    /// Records a local lock acquisition that is not part of a replay.
    pub(super) fn append_unconfirmed(&mut self, phase: u64, determinant: Determinant) {
        match self.unconfirmed.len() {
            ..DETERMINANTS_MAX => self.unconfirmed.push_back(determinant),
            _ => self.mark_non_replayable(phase),
        }
    }

    /// Appends the next new determinant received from the coordinator.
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

    /// Advances the log across a barrier, from position `from` to position `to`.
    pub(super) fn on_barrier(&mut self, from: LogPosition, to: LogPosition) {
        self.unconfirmed.clear();
        if to.phase == from.phase {
            let is_new = self.ends_phase(from);
            if is_new && let Some(phase) = self.reserve(to.phase, LIST_BYTES) {
                phase.determinants.push(Vec::new());
            }
            return;
        }
        let passed = from.phase..to.phase;
        let discarded = self.phases.extract_if(passed, |_, it| it.is_non_replayable);
        self.bytes -= discarded.map(|(_, phase)| phase.bytes()).sum::<u64>();
        if !self.phases.contains_key(&to.phase) {
            let new = self.phases.entry(to.phase).or_default();
            self.bytes += new.bytes();
        }
    }

    /// Records that the log of `phase` is incomplete.
    pub(super) fn mark_non_replayable(&mut self, phase: u64) {
        self.phases
            .entry(phase)
            .and_modify(|it| it.is_non_replayable = true);
    }

    /// Records that a worker's behavior did not match the log.
    pub(super) fn mark_diverged(&mut self) {
        self.has_diverged = true;
    }

    pub(super) fn truncate(&mut self, checkpoint_phase: u64) {
        self.checkpoint_phase = self.checkpoint_phase.max(checkpoint_phase);
        let old = self.phases.extract_if(..checkpoint_phase, |_, _| true);
        self.bytes -= old.map(|(_, phase)| phase.bytes()).sum::<u64>();
    }

    /// Reserves `bytes` in a phase and returns it. If the log is full, the phase becomes
    /// non-replayable.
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

/// Operations between membership epochs.
impl MessageLog {
    /// Returns the phases from the checkpoint up to the first one that is missing or
    /// non-replayable.
    fn replayable_phases(&self) -> impl Iterator<Item = &PhaseLog> {
        let phases = (self.checkpoint_phase..).map_while(|number| self.phases.get(&number));
        phases.take_while(|phase| !phase.is_non_replayable)
    }

    /// Returns whether everything since the checkpoint can be replayed.
    pub(super) fn is_complete(&self) -> bool {
        !self.has_diverged && self.replayable_phases().count() == self.phases.len()
    }

    /// Retains the replayable phases from `checkpoint_phase` on, as far as their determinants fit
    /// in `max_bytes`. Returns whether all phases were retained.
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

    /// Returns the determinants to send to the other stations. Call [`trim`](Self::trim) first.
    pub(super) fn determinant_log(&self) -> Option<DeterminantLog> {
        let phases = self.replayable_phases();
        (!self.has_diverged).then(|| DeterminantLog {
            phases: phases.map(|phase| phase.determinants.clone()).collect(),
            unconfirmed: self.unconfirmed.iter().copied().collect(),
        })
    }

    /// Discards the events of incomplete phases, of other stations' workers, and from the first
    /// phase with deferred stores on. Each of `local_workers` restarts at its first phase without
    /// events.
    pub(super) fn retain_completed_phases(&mut self, local_workers: &Range<usize>) {
        let mut is_exact = true;
        for phase in self.phases.values_mut() {
            is_exact &= !std::mem::take(&mut phase.has_deferred_stores);
            phase.copied.clear();
            phase.events.retain(|worker, events| {
                is_exact && local_workers.contains(worker) && has_ended(events)
            });
        }
    }

    /// Prepares a replay from `checkpoint_phase`. The local determinants must be a prefix of
    /// `merged`. If `merged` is `None`, the log is cleared.
    ///
    /// Returns the last interval that has a determinant list, and the length of that list.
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
        let (&phase, last) = self.phases.last_key_value().expect("a phase is open");
        let barriers = last.determinants.len() - 1;
        let end = LogPosition { phase, barriers };
        (end, self.determinants(end).len())
    }

    fn recompute_size(&mut self) {
        self.bytes = self.phases.values().map(PhaseLog::bytes).sum();
    }
}
