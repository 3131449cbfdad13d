//! What a seed decides of a team: how large everything is, how slow, and what breaks.

use std::ops::Range;

use plurix_protocol::team::{Consistency, Placement, Region, Settings};
use plurix_protocol::{Span, station};
use plurix_wire::message::PageRange;
use plurix_wire::{Durability, PageNumber};

use super::silent::SilentPlan;
use super::team_checkpoints::TeamCheckpointPlan;
use super::{Plan, draw_leader_settings};
use crate::nemesis::Fault;
use crate::network::NetworkConditions;
use crate::random::{Random, RandomStream};

/// Regions begin so many pages apart, so that some pages belong to none.
const REGION_STRIDE: u64 = 24;
/// Nobody is silent or away for so long.
const LONG_TIMEOUT: Span = Span::from_millis(60_000);
/// How long whatever has died is away: nearly as long as a team needs for its work.
const RESTART_DELAY: Span = Span::from_micros(2_500);
/// Faults strike for as long as there is a team.
pub(super) const UNLIMITED_CHAOS: Span = Span::from_millis(1 << 40);

/// Of so many of a hundred teams all stations have the same memory.
const HOST_MEMORY_PERCENT: u64 = 20;

/// A team that keeps logs has so many more deaths.
const EXTRA_CRASHES_WITH_LOGGING: usize = 4;

/// Sizes and faults of a team. If stations run transactions instead, nobody works in it.
#[derive(Debug, Clone, Default)]
pub(crate) struct TeamPlan {
    pub(crate) stations: usize,
    /// The station of each worker.
    pub(crate) worker_stations: Vec<usize>,
    pub(crate) regions: Vec<Region>,
    pub(crate) settings: Settings,
    pub(crate) intervals: usize,
    pub(crate) locks: u64,
    /// Phrases of a worker in an interval, at most.
    pub(crate) sequences_max: u64,
    /// How many of a hundred pages have one writer alone for some intervals.
    pub(crate) sole_writer_percent: u64,
    /// How many of a hundred intervals end with a reduction.
    pub(crate) reduction_percent: u64,
    /// Between two steps of a worker, in nanoseconds.
    pub(crate) think_ns: Range<u64>,
    /// What breaks, and how long after the first team has begun.
    pub(crate) timed_faults: Vec<(Span, Fault)>,
    pub(crate) checkpoints: TeamCheckpointPlan,
    /// The page server hears what stations send each other.
    pub(crate) snoop: Option<SnoopPlan>,
    /// Stations keep what their workers have stored, for when the team begins again.
    pub(crate) message_logging: bool,
    /// Two workers race, on purpose.
    pub(crate) has_race: bool,
    /// All stations are on one host, and have the same memory.
    pub(crate) share_host_memory: bool,
    /// Hosts and links fail silently, and stations must detect that by themselves.
    pub(crate) silent: Option<SilentPlan>,
}

/// What becomes of datagrams.
#[derive(Debug, Clone)]
pub(crate) struct SnoopPlan {
    /// How many of a hundred are lost.
    pub(crate) lost_percent: u64,
    /// How long the others take, in microseconds.
    pub(crate) delay_us: Range<u64>,
}

impl Plan {
    /// Makes the stations a team, which runs no transactions.
    pub(super) fn form_team(&mut self, seed: u64) {
        let random = &mut Random::new(seed, RandomStream::Team(0));
        self.team = TeamPlan::draw(random);
        (self.stations, self.observers) = (self.team.stations, 0);
        (self.scenario, self.library, self.anonymous_restarts) = (None, None, false);
        self.leader =
            draw_leader_settings(self.stations, self.leader.heartbeat_interval, false, random);
        self.leader.durability = Durability::Memory;
        self.leader.stations_max = 1_000;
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
        self.draw_team_checkpoints(&mut Random::new(seed, RandomStream::Team(5)));
        self.team.snoop = SnoopPlan::draw(&mut Random::new(seed, RandomStream::Team(10)));
        self.team.share_host_memory =
            Random::new(seed, RandomStream::Team(9)).chance(HOST_MEMORY_PERCENT);
        // What a race leaves may be otherwise the next time.
        let can_log = !self.team.has_race && !self.team.share_host_memory;
        let random = &mut Random::new(seed, RandomStream::Team(12));
        self.team.message_logging = can_log && random.chance(45);
        if self.team.message_logging {
            // Each death finds workers somewhere else.
            let crash = |_| {
                (
                    Span::from_micros(random.log_uniform(100..100_000)),
                    Fault::CrashStation,
                )
            };
            self.team
                .timed_faults
                .extend((0..EXTRA_CRASHES_WITH_LOGGING).map(crash));
        }
        if self.team.share_host_memory {
            for region in &mut self.team.regions {
                if region.consistency == Consistency::Sequential {
                    region.consistency = Consistency::TotalStoreOrder;
                }
            }
        }
        self.draw_silent_faults(seed);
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
                ..Settings::default()
            },
            intervals: random.within(1..12) as usize,
            locks: random.within(1..4),
            sequences_max: random.pick(&[2, 6, 12]),
            sole_writer_percent: random.pick(&[0, 20, 50, 90]),
            reduction_percent: random.pick(&[0, 30, 100]),
            think_ns: random.pick(&[100..1_000, 1_000..20_000, 100..300_000]),
            timed_faults: draw_timed_faults(random),
            message_logging: false,
            has_race: random.chance(15),
            snoop: None,
            share_host_memory: false,
            silent: None,
            checkpoints: TeamCheckpointPlan::default(),
        }
    }

    /// The region of a page, counted from 0, and the page's place in it.
    pub(crate) fn locate(&self, page: PageNumber) -> (usize, u32) {
        let is_before = |region: &Region| region.range.first <= page;
        let region = self.regions.partition_point(is_before).saturating_sub(1);
        (region, page.0 - self.regions[region].range.first.0)
    }

    /// All pages of its regions.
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
    Region {
        range: PageRange::new(
            PageNumber((index * REGION_STRIDE + random.below(4)) as u32),
            random.within(1..13) as u32,
        ),
        consistency: random.pick(&[
            Consistency::Weak,
            Consistency::Sequential,
            Consistency::TotalStoreOrder,
        ]),
        block_pages: random.pick(&[1, 1, 2, 4]),
        placement: random.pick(&[
            Placement::FirstTouch,
            Placement::FirstTouch,
            Placement::Block,
            Placement::Cyclic(1),
            Placement::Cyclic(3),
        ]),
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

/// Faults come early or late; a run of which nothing is left to break is not lengthened by them.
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
