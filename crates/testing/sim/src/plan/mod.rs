//! The randomized configuration of a run. Each seed draws its own sizes, limits, faults and
//! contention, so that many seeds together reach edge cases that no single configuration would.
//!
//! Source: Groce, Zhang, Eide, Chen, Regehr, "Swarm Testing", ISSTA 2012.

mod fault_mix;
mod scenario;
mod silent;
mod stores;
mod team;
mod team_checkpoints;
mod workload;

use std::ops::Range;

use plurix_protocol::leader::{self, CheckpointSettings};
use plurix_protocol::{Span, station};
use plurix_wire::CheckpointStrategy::{Blocking, Log, NonBlocking};
use plurix_wire::{Coherence, Compression, Durability, PAGE_BYTES, StationCheckpoints};

use crate::nemesis::Fault;
use crate::network::NetworkConditions;
use crate::random::{Random, RandomStream};
use crate::station_driver::Role;
use crate::workload::ScriptKind;
use crate::{Target, library};
use fault_mix::FaultMix;
use scenario::Scenario;
pub(crate) use stores::StorePlan;
pub(crate) use team::{SnoopPlan, TeamPlan};
use workload::draw_workload;

/// Heap size in pages for runs with scripts.
const HEAP_PAGES: u64 = 64;
/// Heap size in pages for runs with the library.
const LIBRARY_HEAP_PAGES: u64 = 512;

/// Minimum failure timeout for runs with the library. The library services its session every 20 ms
/// while a program computes, so a timeout close to that would expire spuriously.
const LIBRARY_FAILURE_TIMEOUT_MIN: Span = Span::from_millis(100);
/// Upper bound on the compute time of a task, in milliseconds.
const TASK_MS_MAX: u64 = 40;
/// Mean delay before a crashed process restarts.
const RESTART_DELAY: Span = Span::from_millis(30);
/// Minimum mean time between two faults of the same kind in a long run.
const LONG_RUN_FAULT_INTERVAL: Span = Span::from_millis(400);

/// Percentage of seeds that collect a history for the black-box checker.
const HISTORY_PERCENT: u64 = 25;
/// Percentage of seeds that use invalidate mode.
const INVALIDATE_PERCENT: u64 = 25;
/// Maximum number of scripted stations in invalidate mode. With more, some would starve.
const INVALIDATE_STATIONS_MAX: usize = 5;

/// All parameters that a seed determines before the run starts.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    #[allow(dead_code, reason = "a trace prints it with the plan")]
    mix: FaultMix,
    scenario: Option<Scenario>,
    pub(crate) stations: usize,
    /// Number of observers, which are the last stations. Every second observer never writes.
    observers: usize,
    /// If set, the stations run this program on the real library instead of running scripts.
    pub(crate) library: Option<library::Kind>,
    /// Upper bound on the compute time of a task, in milliseconds.
    pub(crate) task_ms_max: u64,
    /// Whether stations request a fixed station ID when they first join.
    pub(crate) fixed_station_ids: bool,
    pub(crate) leader: leader::Settings,
    pub(crate) station: station::Settings,
    pub(crate) network: NetworkConditions,
    pub(crate) workload: Workload,
    pub(crate) disk: DiskPlan,
    /// The enabled faults, each with the mean time between two injections.
    pub(crate) faults: Vec<(Fault, Span)>,
    /// Duration of the fault injection phase.
    pub(crate) chaos_duration: Span,
    /// Mean delay before a crashed process restarts.
    pub(crate) restart_delay: Span,
    /// Percentage of transactions at which all cached pages are checked against the model.
    pub(crate) audit_percent: u64,
    /// Whether some restarted stations request no ID. They may then receive the ID of a station
    /// that is only temporarily down.
    pub(crate) anonymous_restarts: bool,
    /// Range of clock rates without clock faults, in thousandths. It is narrow enough that a
    /// message sent on time by one clock arrives before the timeout by any other.
    pub(crate) clock_permille: Range<u64>,
    /// In memory mode, the percentage of leader iterations that sync the log. More syncs mean that
    /// a power failure loses fewer commits, and that the lost commit numbers are reused sooner.
    pub(crate) sync_percent: u64,
    /// Percentage of commits for which a script requests a durability notification.
    pub(crate) durable_percent: u64,
    pub(crate) team: TeamPlan,
}

/// Parameters of the page server's disk and store.
#[derive(Debug, Clone)]
pub(crate) struct DiskPlan {
    pub(crate) segment_bytes: u64,
    pub(crate) commit_bytes_max: u64,
    pub(crate) sync_us: Range<u64>,
    /// Duration of one unit of background work, in microseconds.
    pub(crate) job_us: Range<u64>,
    /// Number of pages collected for a checkpoint per event-loop iteration.
    pub(crate) pages_per_iteration: usize,
    /// Number of checkpoints to retain.
    pub(crate) checkpoints_kept: usize,
    pub(crate) compression: Compression,
    /// Whether the server preloads pages from the checkpoint before they are requested.
    pub(crate) preloads: bool,
}

/// Returns a segment size that fits `commits` commits of the maximum size.
fn segment_bytes(commit_bytes_max: u64, commits: u64) -> u64 {
    let min_bytes = (commit_bytes_max + 1024) * 16 / 15;
    (min_bytes * commits).next_multiple_of(4096)
}

/// Parameters of the stations' scripts.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    /// Whether ranges consist of whole registers, so that each value identifies its writer.
    pub(crate) aligned: bool,
    /// The kinds of scripts, with their relative weights.
    pub(crate) scripts: Vec<(ScriptKind, u64)>,
    pub(crate) accounts: u64,
    /// Distance between two accounts, in bytes.
    pub(crate) account_stride: u64,
    pub(crate) pages: u64,
    /// Number of cache lines per page that contain registers.
    pub(crate) lines: u64,
    /// Number of registers per cache line.
    pub(crate) registers: u64,
    pub(crate) steps_max: u64,
    /// Relative weight of read steps. The next five fields are the weights of the other kinds of
    /// steps.
    pub(crate) read: u64,
    pub(crate) modify: u64,
    pub(crate) silent: u64,
    pub(crate) restored: u64,
    pub(crate) blind: u64,
    pub(crate) think: u64,
    pub(crate) read_only_percent: u64,
    pub(crate) abort_percent: u64,
    /// Percentage of transactions that request the latest snapshot before they begin.
    pub(crate) latest_percent: u64,
    pub(crate) evict_percent: u64,
    pub(crate) prefetch_percent: u64,
    /// Probability that a station shuts down gracefully before a transaction, in thousandths.
    pub(crate) leave_permille: u64,
    /// Probability that a commit is abandoned if its reply takes longer than `commit_timeout_us`,
    /// in thousandths.
    pub(crate) abandon_permille: u64,
    pub(crate) commit_timeout_us: Range<u64>,
    /// Think time between the steps of a slow transaction, in microseconds.
    pub(crate) think_us: Range<u64>,
    /// Backoff per failed attempt before a retry, in microseconds.
    pub(crate) backoff_us: Range<u64>,
    /// Minimum pause between any two transactions, in microseconds.
    pub(crate) idle_us: Range<u64>,
}

impl Plan {
    /// Draws the plan of `seed`.
    pub(crate) fn from_seed(seed: u64, target: Target, team_size: Option<u16>) -> Self {
        let mut scenario_rng = Random::new(seed, RandomStream::Scenario);
        let random = &mut Random::new(seed, RandomStream::Plan);
        let mut plan = Self::draw(random, &mut scenario_rng);
        if target == Target::Team {
            plan.form_team(seed, team_size.map(usize::from));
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

    /// Enables invalidate mode in some seeds. Committed data then stays at the stations, and a
    /// station failure can roll the heap back to a checkpoint.
    fn draw_coherence(&mut self, random: &mut Random) {
        let strategy = random.pick(&[Blocking, NonBlocking]);
        let interval = Span::from_micros(random.log_uniform(1_000..200_000));
        // Avoid invalidate mode with many scripted stations. A station that keeps losing conflicts
        // starves without the leader's priority token, which scripts never request.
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
        // Exclude bit flips: in invalidate mode the WAL does not contain the written data, so
        // recovery cannot fall back to an older checkpoint. Exclude rogue clients, because the
        // pages that they request may be dirty at a station.
        let is_possible = |fault| !matches!(fault, Fault::FlipBits | Fault::RogueClient);
        self.faults.retain(|(fault, _)| is_possible(*fault));
    }

    /// Returns whether committed data stays at the stations instead of being sent to the leader.
    pub(crate) fn is_invalidate_mode(&self) -> bool {
        self.leader.coherence == Coherence::Invalidate
    }

    /// In some seeds, limits the stations' caches to a few pages to force frequent evictions.
    fn draw_caches(&mut self, random: &mut Random) {
        if random.chance(40) {
            self.station.cache_pages_max = random.pick(&[1, 2, 3, 5, 8, 16]);
        }
    }

    /// Draws the scenario from `scenario_rng`, and the rest of the plan, except for checkpoints,
    /// caches and history, from `random`.
    fn draw(random: &mut Random, scenario_rng: &mut Random) -> Self {
        let mix = FaultMix::draw(random);
        let stations = mix.stations(random);
        let heartbeat = Span::from_millis(random.within(5..30));
        let library = random.chance(35).then(|| random.pick(library::Kind::ALL));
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

    /// Returns the role of the station with this index.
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
    // Limit the cluster size only for scripted stations. In a full cluster, a restarted station
    // must wait until its predecessor times out, but the library returns an error instead of
    // waiting.
    if !is_library {
        leader.stations_max = stations as u32 + random.pick(&[0, 1, 2, 1000]);
    }
    leader.recent_pages = random.log_uniform(1..64) as usize;
    leader.version_store_bytes_max = random.log_uniform(1..1 << 20) as usize;
    leader.backlog_bytes_max = random.log_uniform(256..1 << 20) as usize;
    // Make the reply queue large enough for every heap page together with all of its later
    // versions.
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
    leader.stream_delay = Span::from_micros(random.pick(&[0, 50, 300, 5_000]));
    leader
}

impl Plan {
    /// Tunes the plan for throughput: scripts without pauses, fast links and syncs, and faults that
    /// are rare enough for the cluster to make progress most of the time.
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

    /// Enables history collection, which restricts the workload to scripts that write unique
    /// values.
    pub(crate) fn collect_history(&mut self) {
        self.library = None;
        self.workload.aligned = true;
        let scripts = &mut self.workload.scripts;
        scripts.retain(|(kind, _)| kind.writes_unique_values());
    }

    /// Draws the checkpoint settings, from their own random stream.
    fn draw_checkpoints(&mut self, random: &mut Random) {
        let non_blocking = Some(NonBlocking);
        let strategy = random.pick(&[None, Some(Blocking), non_blocking, non_blocking, Some(Log)]);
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
        let none = Compression::None;
        self.disk.compression = random.pick(&[none, none, Compression::Lz4, Compression::Zstd]);
        self.leader.redo_bytes_max = random.pick(&[0, 500, 5_000, usize::MAX, usize::MAX]);
        self.disk.preloads = random.chance(20);
    }

    /// Enables `fault` with the mean interval `mean`, replacing any earlier setting.
    fn set_fault(&mut self, fault: Fault, mean: Span) {
        self.faults.retain(|(drawn, _)| *drawn != fault);
        self.faults.push((fault, mean));
    }

    /// Decides whether the seed collects a history, using a separate random stream. Some such seeds
    /// get long pauses, so that the bounded history covers more of the run.
    fn draw_history(&mut self, random: &mut Random) {
        if self.library.is_none() && random.chance(HISTORY_PERCENT) {
            self.collect_history();
            if random.chance(50) {
                self.workload.backoff_us = random.pick(&[500..5_000, 5_000..60_000]);
            }
        }
    }
}

/// Returns the range from half of `mean` to twice `mean`.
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plans() -> impl Iterator<Item = Plan> {
        (1..400).map(|seed| Plan::from_seed(seed, Target::Cluster, None))
    }

    /// Returns the number of distinct values of `property` over all plans.
    fn distinct_values<T: Ord>(property: impl Fn(&Plan) -> T) -> usize {
        let values: BTreeSet<_> = plans().map(|plan| property(&plan)).collect();
        values.len()
    }

    #[test]
    fn scenarios_do_not_reduce_the_variety_of_plans() {
        let strategy = |plan: &Plan| {
            let checkpoint = plan.leader.checkpoint;
            format!("{:?}", checkpoint.map(|checkpoint| checkpoint.strategy))
        };
        assert_eq!(distinct_values(strategy), 4);
        assert_eq!(distinct_values(|plan| plan.leader.resident_pages_max), 4);
        let compression = |plan: &Plan| format!("{:?}", plan.disk.compression);
        assert_eq!(distinct_values(compression), 3);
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
        let plans = (1..4000).map(|seed| Plan::from_seed(seed, Target::Cluster, None));
        let drawn: Vec<_> = plans.filter_map(|plan| plan.library).collect();
        for &kind in library::Kind::ALL {
            let count = drawn.iter().filter(|drawn| **drawn == kind).count();
            let mean = drawn.len() / library::Kind::ALL.len();
            let expected = mean * 3 / 4..mean * 5 / 4;
            assert!(expected.contains(&count), "{kind:?}: {count}");
        }
    }

    #[test]
    fn scenarios_enable_the_faults_they_need() {
        for plan in plans() {
            let has = |wanted| plan.faults.iter().any(|(fault, _)| *fault == wanted);
            match plan.scenario {
                Some(Scenario::LostLogTail) => {
                    assert_eq!(plan.leader.durability, Durability::Memory);
                    assert!(has(Fault::PowerFailure));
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
                    assert!(has(Fault::KillLeaderWriting) && has(Fault::PowerFailure));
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
