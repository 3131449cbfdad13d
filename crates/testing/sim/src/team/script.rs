//! Generates the scripts that the workers of a team run. Scripts are race-free by construction, so
//! the expected result does not depend on the schedule.
//!
//! In each interval, every byte of a page has a [`Role`]: it is owned by one worker, read-only, or
//! permanently guarded by a lock. Adjacent bytes have different owners, so false sharing is the
//! norm. Some pages have a single writer for several intervals, which triggers home migration. A
//! separate range of each page carries messages: a producer stores a byte outside any lock, and
//! publishes it to consumers through a lock or a flag.

use std::collections::BTreeMap;

use plurix_protocol::Span;
use plurix_protocol::team::Consistency;
use plurix_wire::message::PageRange;
use plurix_wire::{PageNumber, SyncId};

use crate::plan::TeamPlan;
use crate::random::{Random, RandomStream};

/// The address of a byte in the heap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Address {
    pub(super) page: PageNumber,
    pub(super) offset: u16,
}

impl Address {
    pub(super) const fn new(page: PageNumber, offset: u16) -> Self {
        Self { page, offset }
    }

    pub(super) fn heap_offset(self) -> u64 {
        self.page.offset() + u64::from(self.offset)
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}+{}", self.page, self.offset)
    }
}

/// One instruction of a worker's script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Store(Address, u8),
    Load(Address),
    /// Borrows a byte mutably without accessing it.
    Borrow(Address),
    /// Adds to a byte while holding the lock that guards it.
    Add(Address, u8),
    /// Atomically adds to a byte of a sequential page, without a lock.
    RacyAdd(Address, u8),
    /// Atomically adds to two bytes of sequential pages in one instruction.
    RacyAddPair([Address; 2], u8),
    /// Loads a byte that other workers may be adding to concurrently.
    RacyLoad(Address),
    Acquire(SyncId),
    Release(SyncId),
    /// Loads the byte that marks a message as published, while holding the lock that guards it.
    LoadReady(Address),
    /// Loads a message if the preceding `LoadReady` found it published.
    LoadIfReady(Address),
    /// Sets a flag, which releases the workers that wait for it.
    SetFlag(SyncId),
    /// Waits for a flag that the given worker sets.
    WaitFlag(SyncId, usize),
    FetchAdd(SyncId, u64),
    Prefetch(PageRange),
    /// Computes locally for the given time.
    Compute(Span),
}

impl Step {
    /// Returns whether the step may race with steps of other workers.
    pub(super) fn is_racy(self) -> bool {
        use Step::{RacyAdd, RacyAddPair, RacyLoad};
        matches!(self, RacyAdd(..) | RacyAddPair(..) | RacyLoad(_))
    }
}

/// A deliberate data race: two workers access one byte in the same interval without
/// synchronization.
#[derive(Debug, Clone, Copy)]
pub(super) struct InjectedRace {
    pub(super) interval: usize,
    pub(super) address: Address,
    /// The worker that stores.
    pub(super) one: usize,
    /// The worker that either stores or loads.
    pub(super) other: usize,
}

/// The scripts of all workers for all intervals.
#[derive(Debug, Default)]
pub(super) struct Scripts {
    /// Indexed by worker and interval. The last interval reads back all written bytes.
    pub(super) steps: Vec<Vec<Vec<Step>>>,
    /// Each station's contribution to the barrier, indexed by interval and station.
    pub(super) contributions: Vec<Vec<Option<Vec<u8>>>>,
    pub(super) race: Option<InjectedRace>,
}

/// The access rule of a byte during one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Guarded(SyncId),
    Owned(usize),
    Constant,
}

/// How the bytes of a page are divided among the workers during one interval.
#[derive(Debug, Clone, Copy)]
enum SharingPattern {
    /// Adjacent bytes belong to different workers.
    Interleaved(usize),
    /// One worker writes, and the others read the bytes that it does not write.
    SingleWriter(usize),
    /// One worker overwrites the first byte in every other interval, and all workers load it in
    /// between, like the edge of a stencil. A message log must retain each of these stores.
    Edge {
        writer: usize,
        is_written: bool,
    },
    Constant,
}

/// Maps an index to one of the page offsets in use: the start of the page, the first cache line
/// boundary, and the end of the page.
fn nth_offset(index: u64) -> u16 {
    (match index {
        0..24 => index,
        24..40 => index - 24 + 56,
        _ => index - 40 + 4088,
    }) as u16
}
const OFFSETS: u64 = 48;
/// Page offset of the messages. Each message byte is followed by a slot for its ready byte.
const MESSAGES_OFFSET: u16 = 2048;
const INJECTED_RACE_OFFSET: u16 = 3000;
/// Page offset of the bytes of sequential pages that any worker may add to at any time.
const RACY_OFFSET: u16 = 3200;
const RACY_BYTES: u64 = 3;
const COUNTERS: u64 = 2;
/// Percentage of intervals that have no racy steps when message logging is enabled.
const RACE_FREE_PERCENT: u64 = 80;
/// Percentage of pages that become an [`Edge`](SharingPattern::Edge) in each interval when message
/// logging is enabled.
const EDGE_PERCENT: u64 = 10;
/// Id of the first flag.
const FIRST_FLAG: u32 = 1000;

impl Scripts {
    pub(super) fn generate(seed: u64, plan: &TeamPlan) -> Self {
        Generator::new(seed, plan).generate()
    }

    /// Returns the byte of the injected race, if there is one.
    pub(super) fn raced(&self) -> Option<Address> {
        self.race.map(|race| race.address)
    }

    /// Computes the schedule-independent final memory by running the workers of each interval
    /// serially.
    pub(super) fn expected_memory(
        &self,
        takes_part: impl Fn(usize) -> bool,
    ) -> BTreeMap<Address, u8> {
        let mut bytes = BTreeMap::new();
        let intervals = self.steps.first().map_or(0, Vec::len);
        for interval in 0..intervals {
            let workers = (0..self.steps.len()).filter(|worker| takes_part(*worker));
            for step in workers.flat_map(|worker| &self.steps[worker][interval]) {
                match *step {
                    Step::Store(address, value) => _ = bytes.insert(address, value),
                    Step::Add(address, value) | Step::RacyAdd(address, value) => {
                        add(&mut bytes, address, value);
                    }
                    Step::RacyAddPair(addresses, value) => {
                        for address in addresses {
                            add(&mut bytes, address, value);
                        }
                    }
                    _ => {}
                }
            }
        }
        bytes
    }
}

fn add(bytes: &mut BTreeMap<Address, u8>, address: Address, value: u8) {
    let byte = bytes.entry(address).or_default();
    *byte = byte.wrapping_add(value);
}

struct Generator<'a> {
    plan: &'a TeamPlan,
    random: Random,
    pages: Vec<PageNumber>,
    sequential: Vec<PageNumber>,
    patterns: Vec<SharingPattern>,
    message_count: u16,
    scripts: Scripts,
    /// Whether the current interval has no racy steps.
    is_race_free: bool,
    /// Messages published under a lock in this interval: message, ready byte and lock.
    lock_messages: Vec<(Address, Address, SyncId)>,
    /// Messages published with a flag in this interval: message, flag and producer.
    flag_messages: Vec<(Address, SyncId, usize)>,
    /// Messages published with a flag in earlier intervals.
    earlier_flag_messages: Vec<(Address, SyncId, usize)>,
}

impl<'a> Generator<'a> {
    fn new(seed: u64, plan: &'a TeamPlan) -> Self {
        let pages: Vec<PageNumber> = plan.pages().collect();
        let regions = plan.regions.iter();
        let sequential = regions.filter(|it| it.consistency == Consistency::Sequential);
        Self {
            sequential: sequential.flat_map(|it| it.range.pages()).collect(),
            plan,
            random: Random::nth(seed, RandomStream::Team, 1),
            patterns: vec![SharingPattern::Constant; pages.len()],
            pages,
            message_count: 0,
            is_race_free: false,
            scripts: Scripts {
                steps: vec![Vec::new(); plan.worker_stations.len()],
                ..Scripts::default()
            },
            lock_messages: Vec::new(),
            flag_messages: Vec::new(),
            earlier_flag_messages: Vec::new(),
        }
    }

    fn generate(mut self) -> Scripts {
        if self.plan.has_race {
            self.inject_race();
        }
        for interval in 0..self.plan.intervals {
            self.assign_patterns();
            self.is_race_free = self.plan.message_logging && self.random.chance(RACE_FREE_PERCENT);
            self.lock_messages.clear();
            self.earlier_flag_messages.append(&mut self.flag_messages);
            for worker in 0..self.plan.worker_stations.len() {
                let steps = self.interval(interval, worker);
                self.scripts.steps[worker].push(steps);
            }
            let contributions = (0..self.plan.stations).map(|_| {
                let some = self.random.chance(self.plan.reduction_percent);
                some.then(|| vec![self.random.below(256) as u8; self.random.below(9) as usize])
            });
            let contributions = contributions.collect();
            self.scripts.contributions.push(contributions);
        }
        self.read_all();
        self.scripts
    }

    fn inject_race(&mut self) {
        let workers = self.plan.worker_stations.len() as u64;
        if workers < 2 {
            return;
        }
        let one = self.random.below(workers);
        let other = (one + self.random.within(1..workers)) % workers;
        self.scripts.race = Some(InjectedRace {
            interval: self.random.below(self.plan.intervals as u64) as usize,
            address: Address::new(self.random.pick(&self.pages), INJECTED_RACE_OFFSET),
            one: one as usize,
            other: other as usize,
        });
    }

    fn assign_patterns(&mut self) {
        let workers = self.plan.worker_stations.len() as u64;
        for pattern in &mut self.patterns {
            if let SharingPattern::Edge { is_written, .. } = pattern {
                *is_written = !*is_written;
                continue;
            }
            if self.plan.message_logging && self.random.chance(EDGE_PERCENT) {
                let (writer, is_written) = (self.random.below(workers) as usize, true);
                *pattern = SharingPattern::Edge { writer, is_written };
                continue;
            }
            let stays =
                matches!(pattern, SharingPattern::SingleWriter(_)) && self.random.chance(75);
            if stays {
                continue;
            }
            *pattern = match self.random.chance(self.plan.sole_writer_percent) {
                true => SharingPattern::SingleWriter(self.random.below(workers) as usize),
                false if self.random.chance(15) => SharingPattern::Constant,
                false => SharingPattern::Interleaved(self.random.below(64) as usize),
            };
        }
    }

    /// Returns whether `page` has lock-guarded bytes and messages. Such a page rarely has a single
    /// writer.
    fn is_guarded(page: PageNumber) -> bool {
        page.0.is_multiple_of(3)
    }

    fn role(&self, page: usize, at: u16) -> Role {
        let number = self.pages[page];
        if at % 8 == 7 && Self::is_guarded(number) {
            let lock = (u64::from(number.0) + u64::from(at) / 8) % self.plan.locks;
            return Role::Guarded(SyncId(lock as u32));
        }
        let workers = self.plan.worker_stations.len();
        match self.patterns[page] {
            SharingPattern::Interleaved(shift) => match (usize::from(at) + shift) % (workers + 1) {
                owner if owner < workers => Role::Owned(owner),
                _ => Role::Constant,
            },
            SharingPattern::SingleWriter(worker) if at.is_multiple_of(2) => Role::Owned(worker),
            SharingPattern::Edge { writer, is_written } if is_written && at == 0 => {
                Role::Owned(writer)
            }
            _ => Role::Constant,
        }
    }

    /// Picks a byte of a random page whose role satisfies `accepts`, if that page has one.
    fn pick_address(&mut self, accepts: impl Fn(Role) -> bool) -> Option<Address> {
        let page = self.random.index(self.pages.len());
        let start = self.random.below(OFFSETS);
        let mut offsets = (0..OFFSETS).map(|index| nth_offset((start + index) % OFFSETS));
        let at = offsets.find(|at| accepts(self.role(page, *at)))?;
        Some(Address::new(self.pages[page], at))
    }

    fn value(&mut self) -> u8 {
        self.random.within(1..256) as u8
    }

    fn interval(&mut self, interval: usize, worker: usize) -> Vec<Step> {
        let mut steps = Vec::new();
        let race = self.scripts.race.filter(|race| {
            race.interval == interval && (race.one == worker || race.other == worker)
        });
        for _ in 0..self.random.below(self.plan.sequences_max + 1) {
            if !self.sequential.is_empty() && !self.is_race_free && self.random.chance(30) {
                steps.push(self.racy_step());
            } else {
                self.push_sequence(worker, race.is_none(), &mut steps);
            }
        }
        // The single writer of a page usually stores to it, so that its home migrates.
        for page in 0..self.pages.len() {
            let is_sole =
                matches!(self.patterns[page], SharingPattern::SingleWriter(sole) if sole == worker);
            if is_sole && self.random.chance(80) {
                let address = Address::new(self.pages[page], 2 * self.random.below(12) as u16);
                if self.role(page, address.offset) == Role::Owned(worker) {
                    steps.push(Step::Store(address, self.value()));
                }
            }
        }
        self.exchange_edges(worker, &mut steps);
        if let Some(race) = race {
            let stores = race.one == worker || self.random.chance(50);
            let value = self.value();
            let step = match stores {
                true => Step::Store(race.address, value),
                false => Step::Load(race.address),
            };
            steps.insert(self.random.below(steps.len() as u64 + 1) as usize, step);
        }
        steps
    }

    /// Appends the accesses of `worker` to the pages that are an [`Edge`](SharingPattern::Edge).
    fn exchange_edges(&mut self, worker: usize, steps: &mut Vec<Step>) {
        for page in 0..self.pages.len() {
            let SharingPattern::Edge { writer, is_written } = self.patterns[page] else {
                continue;
            };
            let address = Address::new(self.pages[page], 0);
            if !is_written {
                steps.push(Step::Load(address));
            } else if writer == worker {
                steps.push(Step::Store(address, self.value()));
            }
        }
    }

    /// Appends a random sequence of related steps, which synchronize only if `may_sync` is set.
    fn push_sequence(&mut self, worker: usize, may_sync: bool, steps: &mut Vec<Step>) {
        match self.random.below(100) {
            0..30 => {
                let address = self.pick_address(|role| role == Role::Owned(worker));
                let value = self.value();
                steps.extend(address.map(|address| Step::Store(address, value)));
                if self.plan.message_logging {
                    let address = self.pick_address(|role| role == Role::Owned(worker));
                    steps.extend(address.map(Step::Borrow));
                }
            }
            30..60 => {
                let accepts = |role| role == Role::Owned(worker) || role == Role::Constant;
                steps.extend(self.pick_address(accepts).map(Step::Load));
            }
            60..75 if may_sync => self.push_critical_section(steps),
            75..78 if may_sync => self.publish_under_lock(steps),
            78..81 if may_sync => self.consume_under_lock(steps),
            81..84 if may_sync => self.publish_with_flag(worker, steps),
            84..87 if may_sync => self.consume_with_flag(steps),
            87..90 if may_sync => {
                let counter = SyncId(100 + self.random.below(COUNTERS) as u32);
                steps.push(Step::FetchAdd(counter, self.random.within(1..4)));
            }
            90..94 => {
                let region = &self.plan.regions;
                let range = region[self.random.index(region.len())].range;
                let first = self.random.below(u64::from(range.count)) as u32;
                let count = self.random.within(1..u64::from(range.count - first) + 1) as u32;
                let first = PageNumber(range.first.0 + first);
                steps.push(Step::Prefetch(PageRange::new(first, count)));
            }
            94..97 => {
                let span = self.random.log_uniform(10..20_000);
                steps.push(Step::Compute(Span::from_micros(span)));
            }
            _ => self.scan_pages(worker, steps),
        }
    }

    /// Returns a racy step, which is allowed only on sequential pages.
    fn racy_step(&mut self) -> Step {
        let [one, other] = [(); 2].map(|()| Address {
            page: self.random.pick(&self.sequential),
            offset: RACY_OFFSET + self.random.below(RACY_BYTES) as u16,
        });
        let value = self.value();
        match self.random.below(4) {
            0 | 1 => Step::RacyAdd(one, value),
            2 => Step::RacyLoad(one),
            _ => Step::RacyAddPair([one, other], value),
        }
    }

    /// Appends additions under one lock, or under two locks that are acquired in ascending order.
    fn push_critical_section(&mut self, steps: &mut Vec<Step>) {
        let mut locks = vec![self.random.below(self.plan.locks) as u32];
        if self.random.chance(30) {
            locks.push(self.random.below(self.plan.locks) as u32);
        }
        locks.sort_unstable();
        locks.dedup();
        for lock in &locks {
            steps.push(Step::Acquire(SyncId(*lock)));
            for _ in 0..self.random.below(3) {
                let address = self.pick_address(|role| role == Role::Guarded(SyncId(*lock)));
                let value = self.value();
                steps.extend(address.map(|address| Step::Add(address, value)));
            }
        }
        let releases = locks.iter().rev();
        steps.extend(releases.map(|lock| Step::Release(SyncId(*lock))));
    }

    /// Appends steps that store a message and then set its ready byte under a lock.
    fn publish_under_lock(&mut self, steps: &mut Vec<Step>) {
        let pages = self.pages.iter().copied();
        let pages: Vec<_> = pages.filter(|page| Self::is_guarded(*page)).collect();
        if pages.is_empty() || self.message_count >= 200 {
            return;
        }
        let at = MESSAGES_OFFSET + 2 * self.message_count;
        self.message_count += 1;
        let [page, ready] = [(); 2].map(|()| self.random.pick(&pages));
        let (address, ready) = (Address::new(page, at), Address::new(ready, at + 1));
        let lock = SyncId(self.random.below(self.plan.locks) as u32);
        self.lock_messages.push((address, ready, lock));
        steps.push(Step::Store(address, self.value()));
        steps.extend([
            Step::Acquire(lock),
            Step::Store(ready, 1),
            Step::Release(lock),
        ]);
    }

    /// Appends steps that store a message and then set a flag.
    fn publish_with_flag(&mut self, worker: usize, steps: &mut Vec<Step>) {
        if self.message_count >= 200 {
            return;
        }
        let at = MESSAGES_OFFSET + 2 * self.message_count;
        let flag = SyncId(FIRST_FLAG + u32::from(self.message_count));
        self.message_count += 1;
        let address = Address::new(self.random.pick(&self.pages), at);
        self.flag_messages.push((address, flag, worker));
        steps.extend([Step::Store(address, self.value()), Step::SetFlag(flag)]);
    }

    /// Appends steps that wait for a flag and load its message. The producer is this worker or one
    /// that was generated earlier, which rules out deadlock.
    fn consume_with_flag(&mut self, steps: &mut Vec<Step>) {
        let is_old = self.flag_messages.is_empty() || self.random.chance(20);
        let flag_messages = if is_old {
            &self.earlier_flag_messages
        } else {
            &self.flag_messages
        };
        if let Some((address, flag, worker)) = self.random.pick_any(flag_messages) {
            steps.extend([Step::WaitFlag(flag, worker), Step::Load(address)]);
        }
    }

    fn consume_under_lock(&mut self, steps: &mut Vec<Step>) {
        if let Some((address, ready, lock)) = self.random.pick_any(&self.lock_messages) {
            steps.extend([Step::Acquire(lock), Step::LoadReady(ready)]);
            steps.extend([Step::Release(lock), Step::LoadIfReady(address)]);
        }
    }

    /// Appends one load from each page, in ascending order.
    fn scan_pages(&mut self, worker: usize, steps: &mut Vec<Step>) {
        for page in 0..self.pages.len() {
            let mut offsets = (0..OFFSETS).map(nth_offset);
            let accepts = |role| role == Role::Owned(worker) || role == Role::Constant;
            let at = offsets.find(|at| accepts(self.role(page, *at)));
            steps.extend(at.map(|at| Step::Load(Address::new(self.pages[page], at))));
        }
    }

    /// Appends a final interval in which the first worker of each station loads every written byte.
    fn read_all(&mut self) {
        let addresses = self.scripts.expected_memory(|_| true).into_keys();
        let addresses = addresses.filter(|address| Some(*address) != self.scripts.raced());
        let loads: Vec<Step> = addresses.map(Step::Load).collect();
        let mut last = None;
        for (worker, station) in self.plan.worker_stations.iter().enumerate() {
            let is_first = last != Some(*station);
            last = Some(*station);
            let steps = if is_first { loads.clone() } else { Vec::new() };
            self.scripts.steps[worker].push(steps);
        }
        let contributions = vec![None; self.plan.stations];
        self.scripts.contributions.push(contributions);
    }
}
