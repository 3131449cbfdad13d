//! Commit throughput of the leader's state machine on one CPU, without sockets or disk. Sixteen
//! stations commit round-robin with one transaction in flight each, and all WAL records and update
//! batches are drained.

use std::hint::black_box;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plurix_apps::bank::SplitMix64;
use plurix_protocol::leader::{Command, Event, Leader, Settings};
use plurix_protocol::{ConnectionId, Time};
use plurix_wire::message::{
    Commit, IncarnationTag, Join, PageCacheLines, PageRange, Request, StreamItem, ToLeader,
    ToStation, Welcome,
};
use plurix_wire::{
    CacheLineMask, CacheLineNumber, CommitSequence, Durability, PageNumber, Term, WriteSet,
    WriteSetBuilder,
};

use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target};
use crate::timing::{CpuTimer, Plan};

const STATIONS: u64 = 16;
const PAGES_PER_STATION: u64 = 16;
const CACHE_LINES: u64 = 64;
/// Number of commits per station whose messages are built in advance. The number is small, so that
/// the messages are still in the CPU cache when handled, as if a server had just decoded them.
const COMMITS_PER_CHUNK: u64 = 32;
/// Divisor that converts [`Plan::operations`] to the number of commits per round.
const OPERATIONS_PER_COMMIT: u64 = 4;
/// Enough commits to fill the leader's 64 MiB version store, whose growth would otherwise cause a
/// page fault every few commits.
const WARM_UP_COMMITS: u64 = 400_000;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let mut cluster = Sequencer::new()?;
    let mut baseline = MinimalSequencer::new();
    for _ in 0..WARM_UP_COMMITS / (STATIONS * COMMITS_PER_CHUNK) {
        cluster.run_chunk()?;
    }
    let chunks = (plan.operations / OPERATIONS_PER_COMMIT / (STATIONS * COMMITS_PER_CHUNK)).max(1);
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        let (mut measured, mut baseline_time) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..chunks {
            measured += cluster.run_chunk()?;
            baseline_time += baseline.run(STATIONS * COMMITS_PER_CHUNK);
        }
        let commits = (chunks * STATIONS * COMMITS_PER_CHUNK) as f64;
        let rate = |time: Duration| commits / time.as_secs_f64();
        rounds.push((rate(measured), rate(baseline_time)));
    }
    let description = "2 cache lines read + 2 written, each page cached by its writer, 16 stations";
    let baseline = "compare 4 versions, copy the data, store 2 versions";
    let result =
        Measurement::with_baseline("sequencer", description, "commits/s", baseline, &rounds);
    Ok(vec![result.goal(Target::ValueAtLeast(1e6))])
}

/// A leader and the session state of its simulated stations.
struct Sequencer {
    leader: Leader,
    members: Vec<Welcome>,
    sequence: CommitSequence,
    random: SplitMix64,
    now: Time,
    appended: u64,
}

impl Sequencer {
    fn new() -> Result<Self> {
        let mut leader = Leader::new(Settings::new(1 << 30, Durability::Memory));
        leader.start(Time(0), Term(1), None);
        leader.handle(Time(0), Event::LogSpace(u64::MAX));
        let mut sequencer = Self {
            leader,
            members: Vec::new(),
            sequence: CommitSequence(0),
            random: SplitMix64::new(3),
            now: Time(1),
            appended: 0,
        };
        for station in 0..STATIONS {
            sequencer.join(station)?;
        }
        for station in 0..STATIONS {
            let first = PageNumber((station * PAGES_PER_STATION) as u32);
            let fetch = Request::Fetch {
                range: PageRange::new(first, PAGES_PER_STATION as u32),
                snapshot: sequencer.leader.last_commit(),
            };
            sequencer.handle(station, sequencer.message(station, fetch));
        }
        sequencer.take_batches();
        Ok(sequencer)
    }

    fn join(&mut self, station: u64) -> Result<()> {
        self.handle(station, ToLeader::Join(Join::default()));
        let mut welcome = None;
        while let Some(command) = self.leader.poll() {
            if let Command::Send(_, ToStation::Welcome(sent)) = command {
                welcome = Some(sent);
            }
        }
        self.members
            .push(welcome.context("the leader did not accept the join")?);
        Ok(())
    }

    fn message(&self, station: u64, request: Request) -> ToLeader {
        let member = &self.members[station as usize];
        let tag = IncarnationTag::new(member.incarnation, member.generation);
        ToLeader::Request(tag, request)
    }

    fn handle(&mut self, station: u64, message: ToLeader) {
        let event = Event::Message(ConnectionId(station), message);
        self.leader.handle(self.now, event);
    }

    /// Handles one chunk of commits and returns the CPU time, excluding message construction.
    fn run_chunk(&mut self) -> Result<Duration> {
        let chunk = 0..COMMITS_PER_CHUNK;
        let mut batches: Vec<_> = chunk.map(|index| self.build_commits(index)).collect();
        let before = self.leader.last_commit().0;
        let appended = self.appended;
        let started = CpuTimer::start();
        for batch in batches.drain(..) {
            for (station, message) in (0..).zip(batch) {
                self.handle(station, message);
                self.drain();
            }
            self.take_batches();
        }
        let elapsed = started.elapsed();
        self.now = Time(self.now.0 + elapsed.as_nanos() as u64);
        let commits = self.leader.last_commit().0 - before;
        ensure!(
            commits == STATIONS * COMMITS_PER_CHUNK && self.appended - appended == commits,
            "the leader ordered {commits} of {} commits",
            STATIONS * COMMITS_PER_CHUNK
        );
        Ok(elapsed)
    }

    /// Builds one commit per station, at the snapshot that will be current when it is handled.
    fn build_commits(&mut self, index: u64) -> Vec<ToLeader> {
        let mut snapshot = self.leader.last_commit();
        snapshot.0 += index * STATIONS;
        self.sequence = self.sequence.next();
        let build = |station| {
            let (reads, writes) = transaction(&mut self.random, station);
            let commit = Commit {
                sent: None,
                sequence: self.sequence,
                acknowledged: CommitSequence(self.sequence.0 - 1),
                snapshot,
                follows: None,
                dirty: Vec::new(),
                reads,
                writes,
            };
            self.message(station, Request::Commit(commit))
        };
        (0..STATIONS).map(build).collect()
    }

    fn drain(&mut self) {
        while let Some(command) = self.leader.poll() {
            if let Command::Append(record) = command {
                self.appended += 1;
                black_box(record);
            }
        }
        self.leader.handle(self.now, Event::LogSpace(u64::MAX));
    }

    fn take_batches(&mut self) {
        self.drain();
        while let Some(connection) = self.leader.flushable(self.now) {
            let Some(ToStation::Batch(batch)) = self.leader.batch(self.now, connection) else {
                continue;
            };
            let is_rejection = |item: &StreamItem| matches!(item, StreamItem::Rejected { .. });
            debug_assert!(!batch.items.iter().any(is_rejection));
            black_box(batch);
        }
    }
}

/// Builds a transaction on four of the station's pages: it reads a cache line in each, and writes a
/// word in two of them.
fn transaction(random: &mut SplitMix64, station: u64) -> (Vec<PageCacheLines>, WriteSet) {
    let first = random.next_below(PAGES_PER_STATION / 4);
    let mut builder = WriteSetBuilder::new();
    let read = |index| {
        let page = station * PAGES_PER_STATION + first + index * PAGES_PER_STATION / 4;
        let page = PageNumber(page as u32);
        let line = random.next_below(CACHE_LINES);
        if index % 2 == 1 {
            builder.push(page, line as usize * 64, &random.next_u64().to_le_bytes());
        }
        PageCacheLines::new(page, CacheLineMask(1 << line))
    };
    ((0..4).map(read).collect(), builder.finish())
}

/// Baseline with the minimum work of a sequencer: it checks and updates the last writer of each
/// cache line, and copies the data to the page, the undo buffer and the log.
struct MinimalSequencer {
    writers: Vec<u64>,
    pages: Vec<u64>,
    log: Vec<u64>,
    undo: Vec<u64>,
    number: u64,
    random: SplitMix64,
}

impl MinimalSequencer {
    fn new() -> Self {
        let lines = (STATIONS * PAGES_PER_STATION * CACHE_LINES) as usize;
        Self {
            writers: vec![0; lines],
            pages: vec![0; lines * 8],
            log: Vec::new(),
            undo: Vec::new(),
            number: 0,
            random: SplitMix64::new(5),
        }
    }

    fn run(&mut self, commits: u64) -> Duration {
        let lines = self.writers.len() as u64;
        let chosen: Vec<[CacheLineNumber; 4]> = (0..commits)
            .map(|_| std::array::from_fn(|_| CacheLineNumber(self.random.next_below(lines))))
            .collect();
        let started = CpuTimer::start();
        for lines in &chosen {
            self.number += 1;
            let latest = lines.iter().map(|line| self.writers[line.0 as usize]).max();
            assert!(latest < Some(self.number));
            for line in &lines[..2] {
                let word = line.0 as usize * 8;
                self.undo.push(self.pages[word]);
                self.pages[word] = self.number;
                self.writers[line.0 as usize] = self.number;
                self.log.extend_from_slice(&[line.0, self.number, 0, 0]);
            }
        }
        let elapsed = started.elapsed();
        black_box((&self.log, &self.undo));
        self.log.clear();
        self.undo.clear();
        elapsed
    }
}
