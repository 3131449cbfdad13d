//! The first station's part for all: when barriers open, who has which lock, how high flags are, counters, and the order of
//! receipts.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{
    Arrive, DETERMINANTS_MAX, Determinant, FromCoordinator, Release, SyncEvent, ToCoordinator,
};
use plurix_wire::message::team_checkpoint::{BarrierKind, CheckpointBarrier, SyncState};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Interval, Rank, SyncId};
use rustc_hash::FxHashMap;

use crate::team::Error;
use crate::team::pages::WriteNotices;

/// See the module's text.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct Coordinator {
    interval: Interval,
    arrived: Vec<Option<Arrive>>,
    locks: FxHashMap<SyncId, Lock>,
    flags: BTreeMap<SyncId, Flag>,
    counters: BTreeMap<SyncId, u64>,
    /// What was noted in this interval,
    determinants: Vec<Determinant>,
    /// how much of it each rank was told,
    determinants_sent: Vec<usize>,
    /// and who waits until that is so much.
    determinant_waiters: Vec<(Rank, u32)>,
    write_notices: WriteNotices,
    /// Cuts so far.
    checkpoints: u32,
    /// What was known at the last one.
    checkpoint_state: SyncState,
    /// What is to be said.
    replies: Vec<(Rank, FromCoordinator)>,
}

/// Who has a lock and who wants it.
#[derive(Debug, Clone, Default)]
struct Lock {
    holder: Option<Rank>,
    queue: VecDeque<Rank>,
}

/// How high a flag is, and who waits for more.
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
            write_notices: WriteNotices::new(size),
            ..Self::default()
        }
    }

    /// Flags and counters are as they were at a cut of an earlier team.
    pub(in crate::team) fn restore(&mut self, state: SyncState) {
        let flag = |value| Flag {
            value,
            waiting: Vec::new(),
        };
        let flags = state.flags.into_iter();
        self.flags = flags.map(|(id, value)| (id, flag(value))).collect();
        self.counters = state.counters;
    }

    /// What was known at the last cut.
    pub(in crate::team) fn take_checkpoint_state(&mut self) -> SyncState {
        std::mem::take(&mut self.checkpoint_state)
    }

    /// Takes what a station says; returns what is to be said to whom.
    pub(in crate::team) fn handle(
        &mut self,
        from: Rank,
        message: ToCoordinator,
    ) -> Result<Vec<(Rank, FromCoordinator)>, Error> {
        match message {
            ToCoordinator::Arrive(arrive) => self.on_arrive(from, arrive)?,
            ToCoordinator::Acquire(id) => self.acquire(from, id),
            ToCoordinator::ReturnLocks {
                locks,
                write_notices: written,
            } => self.on_locks_returned(from, &locks, &written)?,
            ToCoordinator::SetFlag {
                flag: id,
                value,
                write_notices: written,
            } => {
                self.record_write_notices(from, &written);
                let flag = self.flags.entry(id).or_default();
                flag.value = flag.value.max(value);
                self.notify_flag_waiters(id);
            }
            ToCoordinator::WaitFlag {
                flag: id,
                min_value,
            } => {
                let flag = self.flags.entry(id).or_default();
                flag.waiting.push((from, min_value));
                self.notify_flag_waiters(id);
            }
            ToCoordinator::FetchAdd {
                counter,
                value,
                worker,
            } => {
                let total = self.counters.entry(counter).or_default();
                let previous = std::mem::replace(total, total.wrapping_add(value));
                let received = SyncEvent::Counter(counter, previous);
                self.record_determinants(worker.map(|worker| Determinant {
                    worker,
                    event: received,
                }));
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

    /// A station has come to the barrier.
    fn on_arrive(&mut self, from: Rank, on_arrive: Arrive) -> Result<(), Error> {
        let slot = &mut self.arrived[usize::from(from.0)];
        if on_arrive.interval != self.interval || slot.is_some() {
            return Err(Error::Violation(from, "an arrival out of order"));
        }
        *slot = Some(on_arrive);
        if self.arrived.iter().all(Option::is_some) || mutant::triggers(Mutant::ReleaseEarly) {
            self.release();
        }
        Ok(())
    }

    fn release(&mut self) {
        let arrived = self.arrived.iter_mut();
        let mut arrived: Vec<Arrive> = arrived
            .map(|arrive| arrive.take().unwrap_or_default())
            .collect();
        let checkpoint = self.begin_checkpoint(&arrived);
        let contributions = match arrived.iter().any(|arrive| arrive.contribution.is_some()) {
            true => arrived
                .iter_mut()
                .map(|it| it.contribution.take())
                .collect(),
            false => Vec::new(),
        };
        let weak = arrived.iter().map(|arrive| &arrive.weak);
        let weak: Vec<_> = self.write_notices.release(weak).collect();
        for (rank, weak) in (0..).map(Rank).zip(weak) {
            let release = Release {
                interval: self.interval,
                checkpoint,
                contributions: contributions.clone(),
                weak,
            };
            self.send_with_determinants(rank, FromCoordinator::Release(release));
        }
        self.determinants.clear();
        self.determinants_sent.fill(0);
        self.determinant_waiters.clear();
        self.interval = self.interval.next();
    }

    /// Whether the barrier that all have come to is a cut. Whoever is released first may raise flags
    /// before this station has been released itself, so what is known is put aside now.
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

    /// A station wants a lock.
    fn acquire(&mut self, from: Rank, id: SyncId) {
        let lock = self.locks.entry(id).or_default();
        if lock.holder == Some(from) {
            // It is on its way there with another one.
            return;
        }
        lock.queue.push_back(from);
        match lock
            .holder
            .filter(|_| !mutant::triggers(Mutant::GrantTwice))
        {
            Some(holder) if lock.queue.len() == 1 => {
                self.replies.push((holder, FromCoordinator::Revoke(id)));
            }
            Some(_) => {}
            None => self.grant(from, vec![id]),
        }
    }

    /// Locks come back. Those that nobody wants go to the one who gets the first of them.
    fn on_locks_returned(
        &mut self,
        from: Rank,
        ids: &[SyncId],
        written: &[PageRange],
    ) -> Result<(), Error> {
        for id in ids {
            let lock = self.locks.entry(*id).or_default();
            if lock.holder.take_if(|holder| *holder == from).is_none() {
                return Err(Error::Violation(from, "a lock that it does not have"));
            }
        }
        self.record_write_notices(from, written);
        let first = ids.first().and_then(|id| self.locks[id].queue.front());
        let Some(first) = first.copied() else {
            return Ok(());
        };
        let next_holder = |id: &SyncId| self.locks[id].queue.front().copied().unwrap_or(first);
        let mut grants: BTreeMap<Rank, Vec<SyncId>> = BTreeMap::new();
        for id in ids {
            grants.entry(next_holder(id)).or_default().push(*id);
        }
        for (next_holder, ids) in grants {
            self.grant(next_holder, ids);
        }
        Ok(())
    }

    /// Grants locks to whoever has waited longest for them, or for another one.
    fn grant(&mut self, to: Rank, ids: Vec<SyncId>) {
        let mut revoked = Vec::new();
        for id in &ids {
            let lock = self.locks.entry(*id).or_default();
            lock.queue.pop_front();
            lock.holder = Some(to);
            if !lock.queue.is_empty() {
                revoked.push((to, FromCoordinator::Revoke(*id)));
            }
        }
        let written = self.write_notices.take_new(to);
        let grant = FromCoordinator::Grant {
            locks: ids,
            write_notices: written,
        };
        match mutant::triggers(Mutant::GrantWithoutDeterminants) {
            true => self.replies.push((to, grant)),
            false => self.send_with_determinants(to, grant),
        }
        self.replies.extend(revoked);
    }

    /// Notes what a station has written, and others see where it is kept.
    fn record_write_notices(&mut self, from: Rank, written: &[PageRange]) {
        // What it told when it came to the barrier is there as well by now, and was not before: whoever
        // had dropped a copy then could have fetched the old bytes again.
        if let Some(arrive) = &mut self.arrived[usize::from(from.0)] {
            let earlier = std::mem::take(&mut arrive.weak.write_notices);
            self.write_notices.record(from, &earlier);
        }
        self.write_notices.record(from, written);
    }

    fn record_determinants(&mut self, determinants: impl IntoIterator<Item = Determinant>) {
        self.determinants.extend(determinants);
        self.determinants.truncate(DETERMINANTS_MAX + 1);
        self.notify_determinant_waiters();
    }

    /// Tells those who wait for receipts, if there are as many as they want.
    fn notify_determinant_waiters(&mut self) {
        let count = self.determinants.len() as u32;
        let reached = self
            .determinant_waiters
            .extract_if(.., |waiter| waiter.1 <= count);
        for (rank, _) in reached.collect::<Vec<_>>() {
            self.send_determinants(rank);
        }
    }

    /// Tells a station the receipts that it does not know.
    fn send_determinants(&mut self, to: Rank) {
        let sent = std::mem::replace(
            &mut self.determinants_sent[usize::from(to.0)],
            self.determinants.len(),
        );
        if let unsent @ [_, ..] = &self.determinants[sent..] {
            self.replies
                .push((to, FromCoordinator::Determinants(unsent.to_vec())));
        }
    }

    /// Says something by which workers of a station go on. What they do then may rest on all receipts so far, so their station
    /// hears these first: they must not be lost with this one.
    fn send_with_determinants(&mut self, to: Rank, message: FromCoordinator) {
        self.send_determinants(to);
        self.replies.push((to, message));
    }

    /// Tells those who wait for a flag, if it is as high as they want.
    fn notify_flag_waiters(&mut self, id: SyncId) {
        let flag = self.flags.entry(id).or_default();
        let value = flag.value;
        let reached = flag.waiting.extract_if(.., |waiting| waiting.1 <= value);
        for (rank, _) in reached.collect::<Vec<_>>() {
            let written = self.write_notices.take_new(rank);
            let reply = FromCoordinator::FlagSet {
                flag: id,
                value,
                write_notices: written,
            };
            self.send_with_determinants(rank, reply);
        }
    }
}
