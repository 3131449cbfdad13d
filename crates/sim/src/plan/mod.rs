//! What one seed tries: each seed draws its own mix of sizes, limits, faults and contention, so
//! that together they reach edges that no single mix would.
//!
//! Source: Groce, Zhang, Eide, Chen, Regehr, "Swarm Testing", ISSTA 2012.

mod display;
mod fault_mix;
mod scenario;
mod silent;
mod team;
mod team_checkpoints;

use std::ops::Range;

use plurix_protocol::leader::{self, CheckpointSettings};
use plurix_protocol::{Span, station};
use plurix_wire::{
    CheckpointStrategy, Coherence, Compression, Durability, PAGE_BYTES, StationCheckpoints,
};

use crate::Target;
use crate::clock::EXACT_PERMILLE;
use crate::library;
use crate::nemesis::Fault;
use crate::network::NetworkConditions;
use crate::random::{Random, RandomStream};
use crate::scale;
use crate::station_driver::Role;
use crate::workload::ScriptKind;
use fault_mix::FaultMix;
use scenario::Scenario;
pub(crate) use team::{SnoopPlan, TeamPlan};

/// Pages of the heap; a script touches the first few of them.
const HEAP_PAGES: u64 = 64;
/// Pages of the heap that the library manages.
const LIBRARY_HEAP_PAGES: u64 = 512;

/// The library looks after its session every 20 ms while a program computes; a leader that bears
/// little more silence than that would drop it now and then.
const LIBRARY_FAILURE_TIMEOUT_MIN: Span = Span::from_millis(100);
/// Activities that compute do so for less than this, in milliseconds.
const TASK_MS_MAX: u64 = 40;
/// How long a process that has died is away.
const RESTART_DELAY: Span = Span::from_millis(30);
/// Mean time between two faults of a kind in a long run.
const LONG_RUN_FAULT_INTERVAL: Span = Span::from_millis(400);

/// How many of a hundred seeds collect what programs saw.
const HISTORY_PERCENT: u64 = 25;
/// And in how many the bytes of commits stay with their stations.
const INVALIDATE_PERCENT: u64 = 25;
/// So many may write the same pages then, and all get on.
const INVALIDATE_STATIONS_MAX: usize = 5;

/// Everything that a seed decides before the run begins.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    mix: FaultMix,
    scenario: Option<Scenario>,
    pub(crate) stations: usize,
    /// So many of them, the last ones, are observers; every other one of these never writes.
    observers: usize,
    /// The stations run the library with these programs, rather than scripts.
    pub(crate) library: Option<library::Kind>,
    /// Activities that compute do so for less than this, in milliseconds.
    pub(crate) task_ms_max: u64,
    /// Stations ask for their number from the first join on.
    pub(crate) fixed_station_ids: bool,
    pub(crate) leader: leader::Settings,
    pub(crate) station: station::Settings,
    pub(crate) network: NetworkConditions,
    pub(crate) workload: Workload,
    pub(crate) disk: DiskPlan,
    /// The faults tried, and the mean time from one of a kind to the next.
    pub(crate) faults: Vec<(Fault, Span)>,
    /// How long faults go on.
    pub(crate) chaos_duration: Span,
    /// How long a process that has died is away, in the mean.
    pub(crate) restart_delay: Span,
    /// How many of a hundred transactions begin with a look at every page.
    pub(crate) audit_percent: u64,
    /// Some of those that come after a crash ask for no number, and may be given that of a station
    /// which is only away.
    pub(crate) anonymous_restarts: bool,
    /// The rates of clocks that nothing disturbs, in thousandths. They differ so little that a
    /// member that says something in time, by its own clock, is heard in time by every other.
    pub(crate) clock_permille: Range<u64>,
    /// In memory mode, a sync follows so many of a hundred occasions: the more of them, the less a
    /// power cut takes back, and the sooner others have new commits under the same numbers.
    pub(crate) sync_percent: u64,
    /// Scripts want to hear when so many of a hundred of their commits are durable.
    pub(crate) durable_percent: u64,
    pub(crate) team: TeamPlan,
}

/// The log's disk.
#[derive(Debug, Clone)]
pub(crate) struct DiskPlan {
    pub(crate) segment_bytes: u64,
    pub(crate) commit_bytes_max: u64,
    pub(crate) sync_us: Range<u64>,
    /// How long a piece of background work takes.
    pub(crate) job_us: Range<u64>,
    /// Pages collected for a checkpoint in one turn.
    pub(crate) pages_per_iteration: usize,
    /// Checkpoints that are kept.
    pub(crate) checkpoints_kept: usize,
    pub(crate) compression: Compression,
    /// Pages are loaded before they are asked for.
    pub(crate) preloads: bool,
}

impl DiskPlan {
    /// The shortest segment that takes the largest commit.
    fn segment_bytes_min(&self) -> u64 {
        segment_bytes(self.commit_bytes_max, 1)
    }
}

/// A segment for some of the largest commits.
fn segment_bytes(commit_bytes_max: u64, commits: u64) -> u64 {
    let min_bytes = (commit_bytes_max + 1024) * 16 / 15;
    (min_bytes * commits).next_multiple_of(4096)
}

/// What programs do.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    /// Ranges consist of whole registers, so that each value tells who wrote it.
    pub(crate) aligned: bool,
    /// The kinds of scripts, and how likely each is, relative to the others.
    pub(crate) scripts: Vec<(ScriptKind, u64)>,
    pub(crate) accounts: u64,
    /// Bytes from one account to the next.
    pub(crate) account_stride: u64,
    pub(crate) pages: u64,
    /// Registers lie in so many lines of each page.
    pub(crate) lines: u64,
    /// Registers in one line.
    pub(crate) registers: u64,
    pub(crate) steps_max: u64,
    /// How likely each kind of step is, relative to the others.
    pub(crate) read: u64,
    pub(crate) modify: u64,
    pub(crate) silent: u64,
    pub(crate) restored: u64,
    pub(crate) blind: u64,
    pub(crate) think: u64,
    pub(crate) read_only_percent: u64,
    pub(crate) abort_percent: u64,
    /// How many of a hundred transactions ask for the newest snapshot before they begin.
    pub(crate) latest_percent: u64,
    pub(crate) evict_percent: u64,
    pub(crate) prefetch_percent: u64,
    /// How many of a thousand transactions are preceded by the station's end in order.
    pub(crate) leave_permille: u64,
    /// How many of a thousand commits are given up if they are not answered in time, and that time
    /// in microseconds.
    pub(crate) abandon_permille: u64,
    pub(crate) commit_timeout_us: Range<u64>,
    /// Between the steps of a slow transaction, in microseconds.
    pub(crate) think_us: Range<u64>,
    /// Between transactions that are refused, in microseconds,
    pub(crate) backoff_us: Range<u64>,
    /// and between any two.
    pub(crate) idle_us: Range<u64>,
    /// Stations have pages of their own, and do nothing but transactions there.
    pub(crate) partitioned_heap: Option<scale::PartitionedHeap>,
}

impl Plan {
    /// What this seed tries.
    pub(crate) fn from_seed(seed: u64, target: Target) -> Self {
        let mut scenario_rng = Random::new(seed, RandomStream::Scenario);
        let mut plan = Self::draw(
            &mut Random::new(seed, RandomStream::Plan),
            &mut scenario_rng,
        );
        if target == Target::Team {
            plan.form_team(seed);
            return plan;
        }
        plan.draw_history(&mut Random::new(seed, RandomStream::History));
        plan.draw_checkpoints(&mut Random::new(seed, RandomStream::Checkpoints));
        plan.draw_caches(&mut Random::new(seed, RandomStream::Caches));
        let mut hosts = Random::new(seed, RandomStream::Hosts);
        plan.network.shm_percent = hosts.pick(&[0, 0, 50, 100]);
        plan.draw_coherence(&mut Random::new(seed, RandomStream::Coherence));
        if let Some(scenario) = plan.scenario {
            scenario.apply(&mut plan, &mut scenario_rng);
        }
        plan.add_silent_crashes(seed);
        plan
    }

    /// In some seeds the bytes of commits stay with their stations; the heap goes back to a checkpoint if those die.
    fn draw_coherence(&mut self, random: &mut Random) {
        let strategy = random.pick(&[
            CheckpointStrategy::Blocking,
            CheckpointStrategy::NonBlocking,
        ]);
        let interval = Span::from_micros(random.log_uniform(1_000..200_000));
        // Whoever is overtaken again and again needs the token, for which scripts do not ask.
        let is_crowded = self.library.is_none() && self.stations > INVALIDATE_STATIONS_MAX;
        if !random.chance(INVALIDATE_PERCENT) || self.scenario.is_some() || is_crowded {
            return;
        }
        self.leader.coherence = Coherence::Invalidate;
        self.leader.station_checkpoints = random.pick(StationCheckpoints::ALL);
        self.leader.durability = Durability::Memory;
        self.leader.checkpoint = Some(CheckpointSettings {
            strategy,
            interval,
            changed_bytes: u64::MAX,
        });
        // An older checkpoint would not do: its log has no bytes. And what a stranger asks for may be with a station.
        let is_possible = |fault| !matches!(fault, Fault::FlipBits | Fault::RogueClient);
        self.faults.retain(|(fault, _)| is_possible(*fault));
    }

    /// Whether the bytes of commits stay with their stations.
    pub(crate) fn is_invalidate_mode(&self) -> bool {
        self.leader.coherence == Coherence::Invalidate
    }

    /// Some stations have memory for a few pages only, so that pages are given up all the time.
    fn draw_caches(&mut self, random: &mut Random) {
        if random.chance(40) {
            self.station.cache_pages_max = random.pick(&[1, 2, 3, 5, 8, 16]);
        }
    }

    /// Draws everything but checkpoints, caches and history from `random`, and from `scenario_rng` the situation, if
    /// any, that the seed is made for.
    fn draw(random: &mut Random, scenario_rng: &mut Random) -> Self {
        let mix = FaultMix::draw(random);
        let stations = mix.stations(random);
        let heartbeat = Span::from_millis(random.within(5..30));
        let library = random.chance(35).then(|| random.pick(&library::Kind::ALL));
        let scenario = Scenario::draw(library, scenario_rng);
        let leader = draw_leader_settings(stations, heartbeat, library.is_some(), random);
        let station = station::Settings {
            heartbeat_interval: Span(heartbeat.0 * random.within(1..3)),
            leader_timeout: leader.failure_timeout,
            queue_bytes_max: random.log_uniform(64..1 << 18) as usize,
            read_ahead: random.pick(&[1, 2, 8, 32]),
            ..station::Settings::default()
        };
        let commit_bytes_max = match library {
            Some(_) => 256 << 10,
            None => random.pick(&[8 << 10, 16 << 10]),
        };
        Self {
            mix,
            scenario,
            stations,
            library,
            task_ms_max: TASK_MS_MAX,
            observers: match random.chance(25) && library.is_none() {
                true => random.below(stations as u64) as usize,
                false => 0,
            },
            fixed_station_ids: random.chance(50),
            leader,
            station,
            network: draw_network(random),
            workload: draw_workload(random),
            disk: DiskPlan {
                segment_bytes: segment_bytes(commit_bytes_max, random.within(1..5)),
                commit_bytes_max,
                sync_us: range_around(random.pick(&[20, 200, 2000])),
                job_us: range_around(100),
                pages_per_iteration: 1,
                checkpoints_kept: 2,
                compression: Compression::None,
                preloads: false,
            },
            faults: mix.faults(random),
            chaos_duration: mix.chaos_duration(random),
            restart_delay: RESTART_DELAY,
            audit_percent: random.pick(&[0, 5, 30]),
            anonymous_restarts: random.pick(&[false, true, false]),
            clock_permille: random.pick(&[1000..1001, 999..1002, 800..1300]),
            sync_percent: random.pick(&[0, 1, 20]),
            durable_percent: random.pick(&[0, 10, 100]),
            team: TeamPlan::default(),
        }
    }

    /// What a station is for.
    pub(crate) fn role(&self, index: usize) -> Role {
        match self.stations - index {
            rest if rest > self.observers => Role::Worker,
            rest if rest % 2 == 0 => Role::Observer,
            _ => Role::Reader,
        }
    }
}

fn draw_leader_settings(
    stations: usize,
    heartbeat: Span,
    is_library: bool,
    random: &mut Random,
) -> leader::Settings {
    let durability = random.pick(&[Durability::Memory, Durability::Durable]);
    let heap_pages = match is_library {
        true => LIBRARY_HEAP_PAGES,
        false => HEAP_PAGES,
    };
    let heap_bytes = heap_pages * PAGE_BYTES as u64;
    let mut leader = leader::Settings::new(heap_bytes, durability);
    // Where it is full, who comes back must wait until its predecessor is given up. The library
    // does not wait: its user is told.
    if !is_library {
        leader.stations_max = stations as u32 + random.pick(&[0, 1, 2, 1000]);
    }
    leader.recent_pages = random.log_uniform(1..64) as usize;
    leader.version_store_bytes_max = random.log_uniform(1..1 << 20) as usize;
    leader.backlog_bytes_max = random.log_uniform(256..1 << 20) as usize;
    // Each page of the heap may be under way to a station, with all that happened to it since.
    leader.reply_bytes_max =
        2 * (heap_bytes as usize + leader.version_store_bytes_max) + (64 << 10);
    leader.batch_bytes = random.log_uniform(1..1 << 18) as usize;
    leader.outcomes_max = random.within(1..8) as usize;
    leader.heartbeat_interval = heartbeat;
    leader.failure_timeout = Span(heartbeat.0 * random.within(4..10));
    if is_library {
        leader.failure_timeout = leader.failure_timeout.max(LIBRARY_FAILURE_TIMEOUT_MIN);
    }
    leader.resume_timeout = Span(heartbeat.0 * random.within(2..10));
    leader.stream_delay = random.pick(&[
        Span(0),
        Span::from_micros(50),
        Span::from_micros(300),
        Span::from_millis(5),
    ]);
    leader
}

impl Plan {
    /// Makes a seed fit for a long run, which few are as they are drawn: scripts without pauses, quick
    /// links and syncs, and faults so rare that most of the time something gets done.
    pub(crate) fn tune_for_long_run(&mut self) {
        self.library = None;
        self.network.delay_us = 10..50;
        self.network.slow_percent = 0;
        self.disk.sync_us = range_around(20);
        self.workload.backoff_us = 0..1;
        self.workload.think_us = 1..100;
        for (_, mean) in &mut self.faults {
            *mean = (*mean).max(LONG_RUN_FAULT_INTERVAL);
        }
    }

    /// Makes the plan one of stations that run transactions at their leisure, in a heap that is shared out
    /// among them, and of nothing that breaks.
    pub(crate) fn for_scale(mut self, heap: scale::PartitionedHeap) -> Self {
        (self.library, self.scenario) = (None, None);
        (self.stations, self.observers) = (heap.stations(), 0);
        self.leader = leader::Settings::new(heap.bytes(), Durability::Memory);
        self.leader.stations_max = self.stations as u32;
        self.station = station::Settings {
            // Reading ahead would make it a holder of its neighbour's pages.
            read_ahead: 1,
            ..station::Settings::default()
        };
        self.network = NetworkConditions {
            delay_us: scale::DELAY_US..scale::DELAY_US + 1,
            slow_percent: 0,
            window_bytes: usize::MAX,
            ..self.network
        };
        self.disk.segment_bytes = 1 << 20;
        self.faults.clear();
        self.chaos_duration = team::UNLIMITED_CHAOS;
        self.clock_permille = EXACT_PERMILLE..EXACT_PERMILLE + 1;
        (self.audit_percent, self.sync_percent, self.durable_percent) = (0, 0, 0);
        let workload = &mut self.workload;
        workload.partitioned_heap = Some(heap);
        workload.idle_us = 0..2 * scale::PAUSE_US;
        workload.aligned = false;
        (workload.latest_percent, workload.evict_percent) = (0, 0);
        (workload.prefetch_percent, workload.leave_permille) = (0, 0);
        workload.abandon_permille = 0;
        self
    }

    /// Makes the seed collect a history, for which it must run scripts whose values are unique.
    pub(crate) fn collect_history(&mut self) {
        self.library = None;
        self.workload.aligned = true;
        self.workload
            .scripts
            .retain(|(kind, _)| kind.writes_unique_values());
    }

    /// Decides how checkpoints are taken, if any; drawn apart from everything else.
    fn draw_checkpoints(&mut self, random: &mut Random) {
        use plurix_wire::CheckpointStrategy::{Blocking, Log, NonBlocking};
        let strategy = random.pick(&[
            None,
            Some(Blocking),
            Some(NonBlocking),
            Some(NonBlocking),
            Some(Log),
        ]);
        self.leader.checkpoint = strategy.map(|strategy| CheckpointSettings {
            strategy,
            interval: Span::from_micros(random.log_uniform(1_000..200_000)),
            changed_bytes: random.pick(&[PAGE_BYTES as u64, 8 * PAGE_BYTES as u64, u64::MAX]),
        });
        if strategy.is_some() {
            self.leader.resident_pages_max = random.pick(&[1, 4, 16, usize::MAX, usize::MAX]);
        }
        self.disk.job_us = range_around(random.pick(&[10, 100, 2000]));
        self.disk.pages_per_iteration = random.pick(&[1, 3, 100]);
        self.disk.checkpoints_kept = random.pick(&[2, 3, 4]);
        self.disk.compression = random.pick(&[
            Compression::None,
            Compression::None,
            Compression::Lz4,
            Compression::Zstd,
        ]);
        self.leader.redo_bytes_max = random.pick(&[0, 500, 5_000, usize::MAX, usize::MAX]);
        self.disk.preloads = random.chance(20);
    }

    /// Lets a fault strike so often, whatever was drawn for it.
    fn set_fault(&mut self, fault: Fault, mean: Span) {
        self.faults.retain(|(drawn, _)| *drawn != fault);
        self.faults.push((fault, mean));
    }

    /// Decides whether the seed collects a history; drawn apart from everything else, which stays as
    /// it is. Some of these programs are slow, so that a short history reaches far into the run.
    fn draw_history(&mut self, random: &mut Random) {
        if self.library.is_none() && random.chance(HISTORY_PERCENT) {
            self.collect_history();
            if random.chance(50) {
                self.workload.backoff_us = random.pick(&[500..5_000, 5_000..60_000]);
            }
        }
    }
}

/// From half of `mean` to twice as much.
fn range_around(mean: u64) -> Range<u64> {
    mean / 2..2 * mean
}

fn draw_network(random: &mut Random) -> NetworkConditions {
    NetworkConditions {
        delay_us: random.pick(&[10..50, 20..500, 100..3000, 1..10_000]),
        team_delay_us: 0..1,
        late_percent: 0,
        slow_ns_per_byte: random.pick(&[100, 1_000, 10_000]),
        slow_percent: random.pick(&[0, 0, 20, 60]),
        shm_percent: 0,
        window_bytes: random.log_uniform(64..1 << 20) as usize,
        detection_us: random.pick(&[1..100, 100..20_000, 100..400_000]),
    }
}

fn draw_workload(random: &mut Random) -> Workload {
    let weight = |random: &mut Random, max: u64| {
        if random.chance(30) {
            0
        } else {
            random.within(1..max + 1)
        }
    };
    // Accounts lie in one line, in several, or on several pages.
    let (account_stride, accounts_max) = random.pick(&[(8, 64), (64, 64), (512, 32), (4096, 8)]);
    Workload {
        aligned: false,
        scripts: draw_scripts(random),
        accounts: random.within(2..accounts_max + 1),
        account_stride,
        pages: random.pick(&[2, 3, 5, 8, 12, 40]),
        lines: random.pick(&[1, 2, 8, 64]),
        registers: random.pick(&[1, 2, 8]),
        steps_max: random.log_uniform(2..24),
        read: random.within(1..6),
        modify: random.within(1..5),
        silent: weight(random, 2),
        restored: weight(random, 1),
        blind: weight(random, 4),
        think: weight(random, 2),
        read_only_percent: random.pick(&[0, 20, 60]),
        abort_percent: random.pick(&[0, 5, 30]),
        latest_percent: random.pick(&[0, 0, 20]),
        evict_percent: random.pick(&[0, 5, 50]),
        prefetch_percent: random.pick(&[0, 0, 10]),
        leave_permille: random.pick(&[0, 0, 5, 50]),
        abandon_permille: random.pick(&[0, 0, 10, 100]),
        commit_timeout_us: random.pick(&[1..200, 100..20_000]),
        think_us: random.pick(&[1..100, 50..2_000, 100..50_000]),
        backoff_us: random.pick(&[0..1, 1..200, 50..5_000]),
        idle_us: 0..1,
        partitioned_heap: None,
    }
}

/// One kind of script alone, or some of them side by side.
fn draw_scripts(random: &mut Random) -> Vec<(ScriptKind, u64)> {
    if random.chance(30) {
        return vec![(ScriptKind::Registers, 1)];
    }
    if random.chance(30) {
        return vec![(random.pick(ScriptKind::ALL), 1)];
    }
    let mut chosen = vec![(ScriptKind::Registers, 1)];
    for &kind in ScriptKind::ALL {
        if random.chance(30) {
            chosen.push((kind, random.within(1..5)));
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plans() -> impl Iterator<Item = Plan> {
        (1..400).map(|seed| Plan::from_seed(seed, Target::Cluster))
    }

    /// How many different ones there are of what the seeds draw.
    fn distinct_values<T: Ord>(property: impl Fn(&Plan) -> T) -> usize {
        plans()
            .map(|plan| property(&plan))
            .collect::<BTreeSet<_>>()
            .len()
    }

    #[test]
    fn scenarios_do_not_reduce_the_variety_of_plans() {
        let strategy = |plan: &Plan| {
            let checkpoint = plan.leader.checkpoint;
            format!("{:?}", checkpoint.map(|checkpoint| checkpoint.strategy))
        };
        assert_eq!(distinct_values(strategy), 4);
        assert_eq!(distinct_values(|plan| plan.leader.resident_pages_max), 4);
        assert_eq!(
            distinct_values(|plan| format!("{:?}", plan.disk.compression)),
            3
        );
        assert_eq!(distinct_values(|plan| plan.sync_percent), 3);
        assert_eq!(distinct_values(|plan| plan.faults.is_empty()), 2);
        let mix = |plan: &Plan| match plan.mix {
            FaultMix::Single(_) => "Single".to_owned(),
            mix => format!("{mix:?}"),
        };
        assert_eq!(distinct_values(mix), 4);
        let mode = |plan: &Plan| (plan.library, plan.leader.durability == Durability::Memory);
        assert_eq!(distinct_values(mode), 2 * (library::Kind::ALL.len() + 1));
        assert_eq!(distinct_values(|plan| format!("{:?}", plan.scenario)), 6);
    }

    #[test]
    fn library_programs_are_drawn_uniformly() {
        let plans = (1..4000).map(|seed| Plan::from_seed(seed, Target::Cluster));
        let drawn: Vec<_> = plans.filter_map(|plan| plan.library).collect();
        for kind in library::Kind::ALL {
            let count = drawn.iter().filter(|drawn| **drawn == kind).count();
            let mean = drawn.len() / library::Kind::ALL.len();
            assert!(
                (mean * 3 / 4..mean * 5 / 4).contains(&count),
                "{kind:?}: {count}"
            );
        }
    }

    #[test]
    fn scenarios_enable_the_faults_they_need() {
        for plan in plans() {
            let has = |wanted| plan.faults.iter().any(|(fault, _)| *fault == wanted);
            match plan.scenario {
                Some(Scenario::LostLogTail) => {
                    assert_eq!(plan.leader.durability, Durability::Memory);
                    assert!(has(Fault::PowerCut));
                }
                Some(Scenario::FalseSuspicion) => {
                    assert_eq!(plan.library, Some(library::Kind::Tasks));
                    assert!(plan.stations > 1 && has(Fault::FreezeStation));
                }
                Some(Scenario::ResentCommit) => {
                    assert_eq!(plan.library, None);
                    assert!(has(Fault::LoseReply) && has(Fault::KillLeader));
                }
                Some(Scenario::TornCheckpoint) => {
                    assert!(plan.leader.checkpoint.is_some());
                    assert!(has(Fault::KillLeaderWriting) && has(Fault::PowerCut));
                }
                Some(Scenario::CheckpointFallback) => {
                    assert!(plan.leader.checkpoint.is_some());
                    assert!(has(Fault::FlipBits));
                }
                None => {}
            }
        }
    }
}
