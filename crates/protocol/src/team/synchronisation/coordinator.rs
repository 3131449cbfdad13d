//! The first station's part for all: when barriers open, who has which lock, how high flags are, counters, and the order of
//! receipts.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{
    Arrive, FromCoordinator, RECEIPTS_MAX, Receipt, Received, Release, ToCoordinator,
};
use plurix_wire::message::recovery_line::{Boundary, Cut, Marks};
use plurix_wire::{Interval, Rank, SyncId};
use rustc_hash::FxHashMap;

use crate::team::Error;
use crate::team::pages::Notices;

/// See the module's text.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct Coordinator {
    interval: Interval,
    arrived: Vec<Option<Arrive>>,
    locks: FxHashMap<SyncId, Lock>,
    flags: BTreeMap<SyncId, Flag>,
    counters: BTreeMap<SyncId, u64>,
    /// What was noted in this interval,
    receipts: Vec<Receipt>,
    /// how much of it each rank was told,
    told: Vec<usize>,
    /// and who waits until that is so much.
    awaiting: Vec<(Rank, u32)>,
    notices: Notices,
    /// Cuts so far.
    cuts: u32,
    /// What was known at the last one.
    marks: Marks,
    /// What is to be said.
    out: Vec<(Rank, FromCoordinator)>,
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
            told: vec![0; usize::from(size)],
            notices: Notices::new(size),
            ..Self::default()
        }
    }

    /// Flags and counters are as they were at a cut of an earlier team.
    pub(in crate::team) fn restore(&mut self, marks: Marks) {
        let flag = |value| Flag {
            value,
            waiting: Vec::new(),
        };
        let flags = marks.flags.into_iter();
        self.flags = flags.map(|(id, value)| (id, flag(value))).collect();
        self.counters = marks.counters;
    }

    /// What was known at the last cut.
    pub(in crate::team) fn take_marks(&mut self) -> Marks {
        std::mem::take(&mut self.marks)
    }

    /// Takes what a station says; returns what is to be said to whom.
    pub(in crate::team) fn take(
        &mut self,
        from: Rank,
        message: ToCoordinator,
    ) -> Result<Vec<(Rank, FromCoordinator)>, Error> {
        match message {
            ToCoordinator::Arrive(arrive) => self.arrive(from, arrive)?,
            ToCoordinator::Acquire(id) => self.acquire(from, id),
            ToCoordinator::HandBack { locks, written } => self.hand_back(from, &locks, &written)?,
            ToCoordinator::Raise {
                flag: id,
                value,
                written,
            } => {
                self.note(from, &written);
                let flag = self.flags.entry(id).or_default();
                flag.value = flag.value.max(value);
                self.tell_raised(id);
            }
            ToCoordinator::Await { flag: id, least } => {
                let flag = self.flags.entry(id).or_default();
                flag.waiting.push((from, least));
                self.tell_raised(id);
            }
            ToCoordinator::Add {
                counter,
                value,
                worker,
            } => {
                let total = self.counters.entry(counter).or_default();
                let before = std::mem::replace(total, total.wrapping_add(value));
                let received = Received::Count(counter, before);
                self.note_receipts(worker.map(|worker| Receipt { worker, received }));
                self.let_go_on(from, FromCoordinator::Added(before));
            }
            ToCoordinator::Note(receipts) => self.note_receipts(receipts),
            ToCoordinator::AwaitNoted(count) => {
                self.awaiting.push((from, count));
                self.tell_awaiting();
            }
        }
        Ok(std::mem::take(&mut self.out))
    }

    /// A station has come to the barrier.
    fn arrive(&mut self, from: Rank, arrive: Arrive) -> Result<(), Error> {
        let place = &mut self.arrived[usize::from(from.0)];
        if arrive.interval != self.interval || place.is_some() {
            return Err(Error::Violation(from, "an arrival out of order"));
        }
        *place = Some(arrive);
        if self.arrived.iter().all(Option::is_some) || canary::strikes(Canary::ReleaseEarly) {
            self.release();
        }
        Ok(())
    }

    fn release(&mut self) {
        let arrived = self.arrived.iter_mut();
        let mut arrived: Vec<Arrive> = arrived
            .map(|arrive| arrive.take().unwrap_or_default())
            .collect();
        let cut = self.cut(&arrived);
        let brought = match arrived.iter().any(|arrive| arrive.brings.is_some()) {
            true => arrived.iter_mut().map(|it| it.brings.take()).collect(),
            false => Vec::new(),
        };
        let weak = arrived.iter().map(|arrive| &arrive.weak);
        let weak: Vec<_> = self.notices.release(weak).collect();
        for (rank, weak) in (0..).map(Rank).zip(weak) {
            let release = Release {
                interval: self.interval,
                cut,
                brought: brought.clone(),
                weak,
            };
            self.let_go_on(rank, FromCoordinator::Release(release));
        }
        self.receipts.clear();
        self.told.fill(0);
        self.awaiting.clear();
        self.interval = self.interval.next();
    }

    /// Whether the barrier that all have come to is a cut. Whoever is released first may raise flags
    /// before this station has been released itself, so what is known is put aside now.
    fn cut(&mut self, arrived: &[Arrive]) -> Option<Cut> {
        let Boundary::Cut(basis) = arrived.first()?.boundary else {
            return None;
        };
        if arrived.iter().any(|it| it.boundary == Boundary::Within) {
            return None;
        }
        self.cuts += 1;
        let flags = self.flags.iter().map(|(id, flag)| (*id, flag.value));
        self.marks = Marks {
            flags: flags.collect(),
            counters: self.counters.clone(),
        };
        let ordinal = self.cuts;
        Some(Cut { ordinal, basis })
    }

    /// A station wants a lock.
    fn acquire(&mut self, from: Rank, id: SyncId) {
        let lock = self.locks.entry(id).or_default();
        if lock.holder == Some(from) {
            // It is on its way there with another one.
            return;
        }
        lock.queue.push_back(from);
        match lock.holder.filter(|_| !canary::strikes(Canary::GrantTwice)) {
            Some(holder) if lock.queue.len() == 1 => {
                self.out.push((holder, FromCoordinator::Revoke(id)));
            }
            Some(_) => {}
            None => self.grant(from, vec![id]),
        }
    }

    /// Locks come back. Those that nobody wants go to the one who gets the first of them.
    fn hand_back(&mut self, from: Rank, ids: &[SyncId], written: &[PageRun]) -> Result<(), Error> {
        for id in ids {
            let lock = self.locks.entry(*id).or_default();
            if lock.holder.take_if(|holder| *holder == from).is_none() {
                return Err(Error::Violation(from, "a lock that it does not have"));
            }
        }
        self.note(from, written);
        let first = ids.first().and_then(|id| self.locks[id].queue.front());
        let Some(first) = first.copied() else {
            return Ok(());
        };
        let heir = |id: &SyncId| self.locks[id].queue.front().copied().unwrap_or(first);
        let mut heirs: BTreeMap<Rank, Vec<SyncId>> = BTreeMap::new();
        for id in ids {
            heirs.entry(heir(id)).or_default().push(*id);
        }
        for (heir, ids) in heirs {
            self.grant(heir, ids);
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
        let written = self.notices.news(to);
        let grant = FromCoordinator::Grant {
            locks: ids,
            written,
        };
        match canary::strikes(Canary::GrantUntold) {
            true => self.out.push((to, grant)),
            false => self.let_go_on(to, grant),
        }
        self.out.extend(revoked);
    }

    /// Notes what a station has written, and others see where it is kept.
    fn note(&mut self, from: Rank, written: &[PageRun]) {
        // What it told when it came to the barrier is there as well by now, and was not before: whoever
        // had dropped a copy then could have fetched the old bytes again.
        if let Some(arrive) = &mut self.arrived[usize::from(from.0)] {
            let earlier = std::mem::take(&mut arrive.weak.written);
            self.notices.note(from, &earlier);
        }
        self.notices.note(from, written);
    }

    fn note_receipts(&mut self, receipts: impl IntoIterator<Item = Receipt>) {
        self.receipts.extend(receipts);
        self.receipts.truncate(RECEIPTS_MAX + 1);
        self.tell_awaiting();
    }

    /// Tells those who wait for receipts, if there are as many as they want.
    fn tell_awaiting(&mut self) {
        let count = self.receipts.len() as u32;
        let reached = self.awaiting.extract_if(.., |awaiting| awaiting.1 <= count);
        for (rank, _) in reached.collect::<Vec<_>>() {
            self.tell_receipts(rank);
        }
    }

    /// Tells a station the receipts that it does not know.
    fn tell_receipts(&mut self, to: Rank) {
        let told = std::mem::replace(&mut self.told[usize::from(to.0)], self.receipts.len());
        if let news @ [_, ..] = &self.receipts[told..] {
            self.out.push((to, FromCoordinator::Noted(news.to_vec())));
        }
    }

    /// Says something by which workers of a station go on. What they do then may rest on all receipts so far, so their station
    /// hears these first: they must not be lost with this one.
    fn let_go_on(&mut self, to: Rank, message: FromCoordinator) {
        self.tell_receipts(to);
        self.out.push((to, message));
    }

    /// Tells those who wait for a flag, if it is as high as they want.
    fn tell_raised(&mut self, id: SyncId) {
        let flag = self.flags.entry(id).or_default();
        let value = flag.value;
        let reached = flag.waiting.extract_if(.., |waiting| waiting.1 <= value);
        for (rank, _) in reached.collect::<Vec<_>>() {
            let written = self.notices.news(rank);
            let raised = FromCoordinator::Raised {
                flag: id,
                value,
                written,
            };
            self.let_go_on(rank, raised);
        }
    }
}
