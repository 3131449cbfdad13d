//! The randomized parameters of a team run: sizes, timing and faults.

use std::ops::Range;

use plurix_protocol::team::{Consistency, Placement, Region, Settings};
use plurix_protocol::{Span, station};
use plurix_wire::message::PageRange;
use plurix_wire::{Durability, PageNumber};

use super::silent::SilentPlan;
use super::stores::StorePlan;
use super::team_checkpoints::TeamCheckpointPlan;
use super::{Plan, draw_leader_settings};
use crate::nemesis::Fault;
use crate::network::NetworkConditions;
use crate::random::{Random, RandomStream};

/// Distance between the starts of two regions, in pages. It leaves gaps between the regions.
const REGION_STRIDE: u64 = 24;
/// A timeout so long that it never expires.
const LONG_TIMEOUT: Span = Span::from_millis(60_000);
/// The failure timeout of the checkpoint clients in seeds without silent faults.
const STORE_TIMEOUT: Span = Span::from_millis(400);
/// Mean delay before a crashed process restarts. It is close to the run time of a team.
const RESTART_DELAY: Span = Span::from_micros(2_500);
/// Keeps fault injection enabled for the whole lifetime of a team.
pub(super) const UNLIMITED_CHAOS: Span = Span::from_millis(1 << 40);

/// Number of additional station crashes for a team with message logging.
const EXTRA_CRASHES_WITH_LOGGING: usize = 4;

/// Number of intervals of a team whose size is given, and the number of messages per checkpoint
/// client after which a station crashes. The first checkpoint needs fewer.
const SHORT_INTERVALS: usize = 4;
const MESSAGES_BEFORE_CRASH: u64 = 5;

/// Sizes and faults of a team. Has no workers if the stations run transactions instead.
#[derive(Debug, Clone, Default)]
pub(crate) struct TeamPlan {
    pub(crate) stations: usize,
    /// The station of each worker.
    pub(crate) worker_stations: Vec<usize>,
    pub(crate) regions: Vec<Region>,
    pub(crate) settings: Settings,
    pub(crate) intervals: usize,
    pub(crate) locks: u64,
    /// Maximum number of generated step sequences per worker and interval.
    pub(crate) sequences_max: u64,
    /// Percentage of pages that have a single writer for several intervals.
    pub(crate) sole_writer_percent: u64,
    /// Percentage of intervals that end with a reduction.
    pub(crate) reduction_percent: u64,
    /// Think time between two steps of a worker, in nanoseconds.
    pub(crate) think_ns: Range<u64>,
    /// The faults to inject, each with its delay after the team first forms.
    pub(crate) timed_faults: Vec<(Span, Fault)>,
    pub(crate) checkpoints: TeamCheckpointPlan,
    pub(crate) stores: StorePlan,
    /// If set, the shard stores snoop the pages that stations send to each other.
    pub(crate) snoop: Option<SnoopPlan>,
    /// Whether stations log their workers' writes for replay during recovery.
    pub(crate) message_logging: bool,
    /// Whether two workers have a deliberate data race.
    pub(crate) has_race: bool,
    /// If set, hosts and links fail silently, and stations rely on their failure detectors.
    pub(crate) silent: Option<SilentPlan>,
}

/// Loss and latency of page datagrams.
#[derive(Debug, Clone)]
pub(crate) struct SnoopPlan {
    /// Percentage of datagrams that are lost.
    pub(crate) lost_percent: u64,
    /// Latency of the delivered datagrams, in microseconds.
    pub(crate) delay_us: Range<u64>,
}

impl Plan {
    /// Converts the plan into one for a team, whose stations run no transactions.
    pub(super) fn form_team(&mut self, seed: u64, size: Option<usize>) {
        let random = &mut Random::nth(seed, RandomStream::Team, 0);
        self.team = TeamPlan::draw(random);
        if let Some(size) = size {
            (self.team.stations, self.team.worker_stations) = (size, (0..size).collect());
        }
        (self.stations, self.observers) = (self.team.stations, 0);
        (self.scenario, self.library, self.anonymous_restarts) = (None, None, false);
        self.leader =
            draw_leader_settings(self.stations, self.leader.heartbeat_interval, false, random);
        self.leader.durability = Durability::Memory;
        self.leader.stations_max = 1_000 + self.stations as u32;
        (self.leader.failure_timeout, self.leader.resume_timeout) = (LONG_TIMEOUT, LONG_TIMEOUT);
        self.station = station::Settings {
            heartbeat_interval: self.leader.heartbeat_interval,
            leader_timeout: LONG_TIMEOUT,
            ..station::Settings::default()
        };
        self.fixed_station_ids = true;
        self.workload.aligned = false;
        self.faults.clear();
        (self.restart_delay, self.chaos_duration) = (RESTART_DELAY, UNLIMITED_CHAOS);
        self.network = draw_network(random);
        self.disk.commit_bytes_max = 4096;
        self.draw_team_checkpoints(&mut Random::nth(seed, RandomStream::Team, 5));
        let checkpoints = &mut self.team.checkpoints;
        checkpoints.draw_buffer(&mut Random::nth(seed, RandomStream::Team, 15));
        self.team.snoop = SnoopPlan::draw(&mut Random::nth(seed, RandomStream::Team, 10));
        // Rule out message logging if there is a data race, whose result could differ on replay.
        let can_log = !self.team.has_race;
        let random = &mut Random::nth(seed, RandomStream::Team, 12);
        self.team.message_logging = can_log && random.chance(45);
        if self.team.message_logging {
            // Add several crashes, so that the workers are interrupted at different points.
            for _ in 0..EXTRA_CRASHES_WITH_LOGGING {
                let delay = Span::from_micros(random.log_uniform(100..100_000));
                self.team.timed_faults.push((delay, Fault::CrashStation));
            }
        }
        if size.is_none() {
            self.draw_silent_faults(seed);
        }
        self.draw_stores(&mut Random::nth(seed, RandomStream::Team, 16));
        if let Some(size) = size {
            self.shorten_team(size as u64);
        }
    }

    /// Limits a team of `size` stations to a few checkpoints, between which a station crashes.
    fn shorten_team(&mut self, size: u64) {
        let team = &mut self.team;
        (team.intervals, team.sequences_max) = (SHORT_INTERVALS, 2);
        team.timed_faults.clear();
        team.stores.faults.clear();
        let checkpoints = &mut team.checkpoints;
        if !checkpoints.phase_ends.is_empty() {
            (checkpoints.phase_ends, checkpoints.request_percent) =
                (vec![true; SHORT_INTERVALS], 100);
            checkpoints.is_blocking = true;
            checkpoints.triggers = vec![(MESSAGES_BEFORE_CRASH * size, Fault::CrashStation)];
        }
    }
}

impl TeamPlan {
    fn draw(random: &mut Random) -> Self {
        let stations = random.pick(&[1, 2, 2, 2, 3, 3, 3, 4, 5, 6]);
        let several = random.chance(60);
        let mut worker_stations = Vec::new();
        for station in 0..stations {
            let workers = if several { random.within(1..4) } else { 1 };
            worker_stations.extend((0..workers).map(|_| station));
        }
        let regions = (0..random.within(1..4)).map(|index| draw_region(index, random));
        Self {
            stations,
            worker_stations,
            regions: regions.collect(),
            settings: Settings {
                read_ahead: random.pick(&[1, 2, 4, 16]),
                diff_batch_bytes: random.pick(&[1, 40, 200, 100_000]),
                max_in_flight: random.pick(&[1, 3, 512]),
                max_pushes: random.pick(&[0, 1, 64, 64]),
                max_hold_window: Span::from_micros(random.pick(&[0, 100, 1_000, 4_000])),
                // Scripts store single bytes, which the default would never defer.
                min_deferred_store_bytes: random.pick(&[1, 1, usize::MAX]),
                ..Settings::default()
            },
            intervals: random.within(1..12) as usize,
            locks: random.within(1..4),
            sequences_max: random.pick(&[2, 6, 12]),
            sole_writer_percent: random.pick(&[0, 20, 50, 90]),
            reduction_percent: random.pick(&[0, 30, 100]),
            think_ns: random.pick(&[100..1_000, 1_000..20_000, 100..300_000]),
            timed_faults: draw_timed_faults(random),
            has_race: random.chance(15),
            ..Self::default()
        }
    }

    /// Returns the failure timeout from which the checkpoint clients derive the stores' timeouts.
    pub(crate) fn store_timeout(&self) -> Span {
        (self.silent.as_ref()).map_or(STORE_TIMEOUT, |silent| silent.failure_timeout)
    }

    /// Returns all pages of all regions.
    pub(crate) fn pages(&self) -> impl Iterator<Item = PageNumber> {
        self.regions.iter().flat_map(|region| region.range.pages())
    }
}

impl SnoopPlan {
    fn draw(random: &mut Random) -> Option<Self> {
        let plan = Self {
            lost_percent: random.pick(&[0, 10, 50, 100]),
            delay_us: random.pick(&[0..1, 1..100, 1..20_000]),
        };
        random.chance(40).then_some(plan)
    }
}

fn draw_region(index: u64, random: &mut Random) -> Region {
    use Consistency::{Sequential, Weak};
    use Placement::{Block, Cyclic, FirstTouch};
    let first = PageNumber((index * REGION_STRIDE + random.below(4)) as u32);
    Region {
        range: PageRange::new(first, random.within(1..13) as u32),
        consistency: random.pick(&[Weak, Sequential, Sequential]),
        block_pages: random.pick(&[1, 1, 2, 4]),
        placement: random.pick(&[FirstTouch, FirstTouch, Block, Cyclic(1), Cyclic(3)]),
    }
}

fn draw_network(random: &mut Random) -> NetworkConditions {
    NetworkConditions {
        team_delay_us: random.pick(&[1..5, 5..50, 20..500]),
        late_percent: random.pick(&[0, 3, 20]),
        slow_percent: random.pick(&[0, 10, 40]),
        detection_us: random.pick(&[1..100, 50..2_000]),
        ..super::draw_network(random)
    }
}

/// Draws faults with widely varying delays. A fault that is due after the team has finished does
/// not extend the run.
fn draw_timed_faults(random: &mut Random) -> Vec<(Span, Fault)> {
    use Fault::{CrashStation, ForgeMessage, FreezeStation, GiveUp};
    let freeze = [FreezeStation; 3];
    let kinds = [[CrashStation, GiveUp, ForgeMessage], freeze].concat();
    let count = random.pick(&[0, 0, 1, 2, 6]);
    let timed_fault = |_| {
        let span = Span::from_micros(random.log_uniform(5..40_000));
        (span, random.pick(&kinds))
    };
    (0..count).map(timed_fault).collect()
}
