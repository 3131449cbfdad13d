//! A team with one worker per station, whose messages are queued until the test delivers them. The
//! harness also tracks the expected memory contents and the team's checkpoints.

use std::collections::{BTreeMap, VecDeque};

use plurix_protocol::Time;
use plurix_protocol::team::{Access, BarrierKind, Command, Peer, Region, Settings};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, ToPeer};
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, CheckpointBase, SyncState};
use plurix_wire::{CommitNumber, Interval, PAGE_BYTES, PageBytes, PageNumber, Rank, SyncId};

use super::mock_view::{self, MockView};

pub(crate) const LOCK: SyncId = SyncId(7);

/// Page contents. Pages that were never written are omitted.
pub(crate) type Memory = BTreeMap<PageNumber, Box<PageBytes>>;

/// The stations of a team and the network between them.
pub(crate) struct Team {
    pub(crate) stations: Vec<Peer<MockView>>,
    /// Messages in transit, by sender and receiver.
    pub(crate) links: BTreeMap<(Rank, Rank), VecDeque<ToPeer>>,
    /// Each station's pending loads from the checkpoint that the team resumed from.
    loads: Vec<VecDeque<PageRange>>,
    /// The interval of the last barrier at which each station arrived.
    arrived: Vec<Option<Interval>>,
    /// Each station's latest checkpoint barrier.
    pub(crate) checkpoints: Vec<Option<CheckpointBarrier>>,
    /// Each station's latest checkpoint barrier whose pages have all been collected.
    collected: Vec<Option<CheckpointBarrier>>,
    /// The coordinator's sync state at the latest checkpoint barrier.
    pub(crate) sync_state: Option<SyncState>,
    /// The expected current memory contents.
    memory: Memory,
    /// The expected memory contents at the last barrier.
    pub(crate) barrier_memory: Memory,
    /// Pages collected for the checkpoint in progress. `checkpoint_memory` holds those of committed
    /// checkpoints.
    staged: Memory,
    pub(crate) checkpoint_memory: Memory,
    pub(crate) base: CheckpointBase,
    /// The checkpoint that the team resumed from, which the page server may have lost.
    pub(crate) start: CommitNumber,
    /// Number of committed checkpoints.
    pub(crate) committed: u64,
    last_committed: Option<CheckpointBarrier>,
}

impl Team {
    /// Creates a team of `size` stations with one region. If `start` is given, the team resumes
    /// from that checkpoint.
    pub(crate) fn new(
        size: u16,
        settings: &Settings,
        region: &Region,
        start: Option<(Memory, SyncState)>,
    ) -> Self {
        let station = |rank| {
            let mut peer = mock_view::station((rank, size), settings.clone(), region.clone());
            if let Some((_, sync_state)) = &start {
                peer.restore(sync_state.clone());
            }
            peer
        };
        let stations: Vec<_> = (0..size).map(station).collect();
        let number = CommitNumber(start.as_ref().map_or(0, |_| 1));
        let memory = start.map(|(memory, _)| memory).unwrap_or_default();
        Self {
            links: BTreeMap::new(),
            loads: vec![VecDeque::new(); stations.len()],
            arrived: vec![None; stations.len()],
            checkpoints: vec![None; stations.len()],
            collected: vec![None; stations.len()],
            stations,
            sync_state: None,
            barrier_memory: memory.clone(),
            staged: Memory::new(),
            checkpoint_memory: memory.clone(),
            memory,
            base: CheckpointBase::Incremental(number),
            start: number,
            committed: 0,
            last_committed: None,
        }
    }

    /// Executes the stations' pending commands.
    pub(crate) fn run_commands(&mut self) {
        for (index, peer) in self.stations.iter_mut().enumerate() {
            let from = peer.rank();
            while let Some(command) = peer.poll() {
                match command {
                    Command::Send(to, message) => {
                        self.links.entry((from, to)).or_default().push_back(message);
                    }
                    Command::OpenBarrier => peer.open_barrier().expect("no team error"),
                    Command::AbandonCheckpoint(_) => unreachable!("the buffer is unbounded"),
                    Command::Load(range) => self.loads[index].push_back(range),
                    Command::Checkpoint {
                        barrier,
                        sync_state,
                        ..
                    } => {
                        self.checkpoints[index] = Some(barrier);
                        self.sync_state = sync_state.or(self.sync_state.take());
                    }
                }
            }
        }
    }

    /// Delivers the oldest message on one link, or serves one pending load, as selected by
    /// `choice`. Returns `false` if nothing is pending.
    pub(crate) fn deliver(&mut self, choice: usize) -> bool {
        self.run_commands();
        let busy = self.links.iter().filter(|(_, link)| !link.is_empty());
        let busy: Vec<(Rank, Rank)> = busy.map(|(ends, _)| *ends).collect();
        let has_loads = |index: &usize| !self.loads[*index].is_empty();
        let loading: Vec<usize> = (0..self.stations.len()).filter(has_loads).collect();
        if busy.len() + loading.len() == 0 {
            return false;
        }
        let choice = choice % (busy.len() + loading.len());
        match busy.get(choice) {
            Some(&(from, to)) => self.deliver_on(from, to),
            None => self.serve_load(loading[choice - busy.len()]),
        }
    }

    /// Delivers the oldest message on one link. Returns `false` if the link is empty.
    pub(crate) fn deliver_on(&mut self, from: Rank, to: Rank) -> bool {
        self.run_commands();
        let link = self.links.entry((from, to)).or_default();
        let Some(message) = link.pop_front() else {
            return false;
        };
        let handled = self.stations[usize::from(to.0)].handle(from, message);
        handled.expect("no team error");
        self.run_commands();
        true
    }

    fn serve_load(&mut self, index: usize) -> bool {
        let range = self.loads[index].pop_front().expect("a load is pending");
        let zero = Box::new([0; PAGE_BYTES]);
        let pages = range.pages();
        let pages = pages.map(|page| &self.checkpoint_memory.get(&page).unwrap_or(&zero)[..]);
        let bytes = pages.collect::<Vec<_>>().concat().into();
        let loaded = self.stations[index].on_pages_loaded(&Pages { range, bytes });
        loaded.expect("no team error");
        self.run_commands();
        true
    }

    /// Advances the clock of all stations to `now`.
    pub(crate) fn tick(&mut self, now: Time) {
        for station in &mut self.stations {
            station.tick(now).expect("no team error");
        }
    }

    pub(crate) fn acquire(&mut self, station: usize, lock: SyncId) -> bool {
        self.stations[station].acquire(lock).expect("no team error")
    }

    /// Delivers messages until the station has acquired `lock`.
    pub(crate) fn wait_for_lock(&mut self, station: usize, lock: SyncId) {
        while !self.acquire(station, lock) {
            assert!(self.deliver(0));
        }
    }

    pub(crate) fn poll_flag(&mut self, station: usize, flag: SyncId, min_value: u64) -> bool {
        let is_set = self.stations[station].poll_flag(flag, min_value);
        is_set.expect("no team error")
    }

    pub(crate) fn unlock(&mut self, station: usize) {
        self.stations[station].unlock(LOCK).expect("no team error");
    }

    pub(crate) fn interval(&self, station: usize) -> Interval {
        self.stations[station].interval()
    }

    pub(crate) fn access(&mut self, station: usize, page: PageNumber, mode: Access) -> bool {
        let peer = &mut self.stations[station];
        let ready = peer.access(page, mode).expect("no team error");
        assert!(!ready || peer.view().access(page) >= mode);
        ready
    }

    /// Delivers messages until the station has the requested access to `page`.
    pub(crate) fn wait_for_access(&mut self, station: usize, page: PageNumber, mode: Access) {
        for _ in 0..10_000 {
            if self.access(station, page, mode) {
                return;
            }
            assert!(self.deliver(0), "deadlock while waiting for {page}");
        }
        panic!("livelock while waiting for {page}");
    }

    pub(crate) fn load(&mut self, station: usize, page: PageNumber, offset: usize) -> u8 {
        self.wait_for_access(station, page, Access::Read);
        let loaded = self.stations[station].view().load(page, offset);
        loaded.expect("the page is readable")
    }

    pub(crate) fn store(&mut self, station: usize, page: PageNumber, offset: usize, value: u8) {
        self.wait_for_access(station, page, Access::Write);
        assert!(self.stations[station].view_mut().store(page, offset, value));
        let zero = || Box::new([0; PAGE_BYTES]);
        self.memory.entry(page).or_insert_with(zero)[offset] = value;
    }

    /// Makes a station arrive at a barrier within a phase.
    pub(crate) fn arrive(&mut self, station: usize) {
        let arrived = self.stations[station].arrive(None, BarrierKind::WithinPhase);
        arrived.expect("no team error");
    }

    /// Takes all stations through a barrier within a phase.
    pub(crate) fn barrier(&mut self) {
        (0..self.stations.len()).for_each(|station| self.arrive(station));
        while self.deliver(0) {}
    }

    pub(crate) fn is_at_phase_end(&self, index: usize) -> bool {
        self.arrived[index] == Some(self.interval(index))
    }

    /// Makes a station arrive at the end of the phase, unless it already has. The coordinator
    /// requests a checkpoint at this barrier.
    pub(crate) fn end_phase(&mut self, index: usize) {
        if self.is_at_phase_end(index) {
            return;
        }
        let mut others = (0..self.stations.len()).filter(|other| *other != index);
        if others.all(|other| self.is_at_phase_end(other)) {
            self.barrier_memory = self.memory.clone();
        }
        if index == 0 && self.checkpoints[0] != self.last_committed {
            // The previous checkpoint was not committed, so some of its pages are lost.
            self.base = CheckpointBase::Cumulative(self.start);
        }
        if index == 0 {
            self.staged.clear();
        }
        self.arrived[index] = Some(self.interval(index));
        let kind = match index {
            0 => BarrierKind::Checkpoint(self.base),
            _ => BarrierKind::PhaseEnd,
        };
        let arrived = self.stations[index].arrive(None, kind);
        arrived.expect("no team error");
        self.run_commands();
    }

    /// Takes all stations through the barrier that ends the phase.
    pub(crate) fn finish_phase(&mut self) {
        (0..self.stations.len()).for_each(|index| self.end_phase(index));
        while self.deliver(0) {}
    }

    /// Ends the phase and collects the modified pages of all stations.
    pub(crate) fn checkpoint_all(&mut self) {
        self.finish_phase();
        self.collect_all();
    }

    pub(crate) fn collect_all(&mut self) {
        (0..self.stations.len()).for_each(|index| self.collect(index, 100));
    }

    /// Collects up to `max_pages` pages from a station. Commits and verifies the checkpoint once
    /// all shards are complete.
    pub(crate) fn collect(&mut self, index: usize, max_pages: usize) {
        let pending = self.checkpoints[index].filter(|it| self.collected[index] != Some(*it));
        let Some(checkpoint) = pending else {
            return;
        };
        // A station that has not left the barrier is still uploading the previous checkpoint.
        let latest = self.checkpoints.iter().flatten().map(|it| it.ordinal).max();
        let collected = self.stations[index].collect(checkpoint, max_pages);
        let (pages, is_last) = collected.expect("the checkpoint was not superseded");
        self.collected[index] = is_last.then_some(checkpoint);
        if Some(checkpoint.ordinal) != latest || self.is_at_phase_end(0) {
            return;
        }
        for (page, bytes) in pages.iter().flat_map(Pages::iter) {
            let bytes = Box::new(*bytes.expect("the page has contents"));
            let previous = self.staged.insert(page, bytes);
            assert!(previous.is_none(), "{page} was collected twice");
        }
        let is_complete =
            |it: &Option<CheckpointBarrier>| it.is_some_and(|it| it.ordinal == checkpoint.ordinal);
        if self.collected.iter().all(is_complete) {
            self.commit_checkpoint();
        }
    }

    fn commit_checkpoint(&mut self) {
        if !self.needs_base_checkpoint() {
            self.checkpoint_memory.clear();
        }
        self.checkpoint_memory.append(&mut self.staged);
        self.committed += 1;
        self.last_committed = self.checkpoints[0];
        self.base = CheckpointBase::Incremental(CommitNumber(self.committed));
        let zero = Box::new([0; PAGE_BYTES]);
        let (saved, expected) = (&self.checkpoint_memory, &self.barrier_memory);
        for page in saved.keys().chain(expected.keys()) {
            let is_equal = saved.get(page).unwrap_or(&zero) == expected.get(page).unwrap_or(&zero);
            assert!(is_equal, "{page} differs from its contents at the barrier");
        }
    }

    /// Returns whether any station's shard depends on an earlier checkpoint.
    pub(crate) fn needs_base_checkpoint(&self) -> bool {
        let no_base = Some(CheckpointBase::Cumulative(CommitNumber(0)));
        let mut bases = self.checkpoints.iter().map(|it| it.map(|it| it.base));
        bases.any(|base| base != no_base)
    }
}
