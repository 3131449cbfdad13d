//! What a seed decides of a team: how large everything is, how slow, and what breaks.

use std::ops::Range;

use plurix_protocol::team::{Consistency, Placement, Region, Settings};
use plurix_protocol::{Span, station};
use plurix_wire::message::PageRun;
use plurix_wire::{Durability, PageNumber};

use super::lines::LinePlan;
use super::silent::SilentPlan;
use super::{Plan, leader};
use crate::nemesis::Fault;
use crate::network::Weather;
use crate::random::{Purpose, Random};

/// Regions begin so many pages apart, so that some pages belong to none.
const REGION_STRIDE: u64 = 24;
/// Nobody is silent or away for so long.
const PATIENCE: Span = Span::from_millis(60_000);
/// How long whatever has died is away: nearly as long as a team needs for its work.
const ABSENCE: Span = Span::from_micros(2_500);
/// Faults strike for as long as there is a team.
pub(super) const CHAOS: Span = Span::from_millis(1 << 40);

/// Of so many of a hundred teams all stations have the same memory.
const COMMON_PERCENT: u64 = 20;

/// A team that keeps logs has so many more deaths.
const LOGGED_DEATHS: usize = 4;

/// Sizes and faults of a team. If stations run transactions instead, nobody works in it.
#[derive(Debug, Clone, Default)]
pub(crate) struct TeamPlan {
    pub(crate) stations: usize,
    /// The station of each worker.
    pub(crate) worker_at: Vec<usize>,
    pub(crate) regions: Vec<Region>,
    pub(crate) settings: Settings,
    pub(crate) intervals: usize,
    pub(crate) locks: u64,
    /// Phrases of a worker in an interval, at most.
    pub(crate) phrases: u64,
    /// How many of a hundred pages have one writer alone for some intervals.
    pub(crate) sole_percent: u64,
    /// How many of a hundred intervals end with a reduction.
    pub(crate) brings_percent: u64,
    /// Between two steps of a worker, in nanoseconds.
    pub(crate) think_ns: Range<u64>,
    /// What breaks, and how long after the first team has begun.
    pub(crate) strokes: Vec<(Span, Fault)>,
    pub(crate) lines: LinePlan,
    /// The page server hears what stations send each other.
    pub(crate) snoop: Option<SnoopPlan>,
    /// Stations keep what their workers have stored, for when the team begins again.
    pub(crate) has_logs: bool,
    /// Two workers race, on purpose.
    pub(crate) has_race: bool,
    /// All stations are on one host, and have the same memory.
    pub(crate) is_common: bool,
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
        let random = &mut Random::new(seed, Purpose::Team(0));
        self.team = TeamPlan::draw(random);
        (self.stations, self.observers) = (self.team.stations, 0);
        (self.situation, self.library, self.strangers) = (None, None, false);
        self.leader = leader(self.stations, self.leader.heartbeat, false, random);
        self.leader.durability = Durability::Memory;
        self.leader.stations_max = 1_000;
        (self.leader.silence_max, self.leader.resume_max) = (PATIENCE, PATIENCE);
        self.station = station::Settings {
            heartbeat: self.leader.heartbeat,
            silence_max: PATIENCE,
            ..station::Settings::default()
        };
        self.numbered = true;
        self.workload.aligned = false;
        self.faults.clear();
        (self.absence, self.chaos) = (ABSENCE, CHAOS);
        self.weather = weather(random);
        self.disk.commit_bytes_max = 4096;
        self.draw_lines(&mut Random::new(seed, Purpose::Team(5)));
        self.team.snoop = SnoopPlan::draw(&mut Random::new(seed, Purpose::Team(10)));
        self.team.is_common = Random::new(seed, Purpose::Team(9)).chance(COMMON_PERCENT);
        // What a race leaves may be otherwise the next time.
        let can_log = !self.team.has_race && !self.team.is_common;
        let random = &mut Random::new(seed, Purpose::Team(12));
        self.team.has_logs = can_log && random.chance(45);
        if self.team.has_logs {
            // Each death finds workers somewhere else.
            let death = |_| {
                (
                    Span::from_micros(random.log_within(100..100_000)),
                    Fault::CrashStation,
                )
            };
            self.team.strokes.extend((0..LOGGED_DEATHS).map(death));
        }
        if self.team.is_common {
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
        let mut worker_at = Vec::new();
        for station in 0..stations {
            let workers = if several { random.within(1..4) } else { 1 };
            worker_at.extend((0..workers).map(|_| station));
        }
        let regions = (0..random.within(1..4)).map(|index| region(index, random));
        Self {
            stations,
            worker_at,
            regions: regions.collect(),
            settings: Settings {
                read_ahead: random.pick(&[1, 2, 4, 16]),
                change_bytes: random.pick(&[1, 40, 200, 100_000]),
                under_way: random.pick(&[1, 3, 512]),
                pushes: random.pick(&[0, 1, 64, 64]),
                turn: Span::from_micros(random.pick(&[0, 100, 1_000, 4_000])),
                ..Settings::default()
            },
            intervals: random.within(1..12) as usize,
            locks: random.within(1..4),
            phrases: random.pick(&[2, 6, 12]),
            sole_percent: random.pick(&[0, 20, 50, 90]),
            brings_percent: random.pick(&[0, 30, 100]),
            think_ns: random.pick(&[100..1_000, 1_000..20_000, 100..300_000]),
            strokes: strokes(random),
            has_logs: false,
            has_race: random.chance(15),
            snoop: None,
            is_common: false,
            silent: None,
            lines: LinePlan::default(),
        }
    }

    /// The region of a page, counted from 0, and the page's place in it.
    pub(crate) fn place(&self, page: PageNumber) -> (usize, u32) {
        let is_before = |region: &Region| region.run.first <= page;
        let region = self.regions.partition_point(is_before).saturating_sub(1);
        (region, page.0 - self.regions[region].run.first.0)
    }

    /// All pages of its regions.
    pub(crate) fn pages(&self) -> impl Iterator<Item = PageNumber> {
        self.regions.iter().flat_map(|region| region.run.pages())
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

fn region(index: u64, random: &mut Random) -> Region {
    Region {
        run: PageRun::new(
            PageNumber((index * REGION_STRIDE + random.below(4)) as u32),
            random.within(1..13) as u32,
        ),
        consistency: random.pick(&[
            Consistency::Weak,
            Consistency::Sequential,
            Consistency::TotalStoreOrder,
        ]),
        unit: random.pick(&[1, 1, 2, 4]),
        placement: random.pick(&[
            Placement::FirstTouch,
            Placement::FirstTouch,
            Placement::Block,
            Placement::Cyclic(1),
            Placement::Cyclic(3),
        ]),
    }
}

fn weather(random: &mut Random) -> Weather {
    Weather {
        team_us: random.pick(&[1..5, 5..50, 20..500]),
        late_percent: random.pick(&[0, 3, 20]),
        slow_percent: random.pick(&[0, 10, 40]),
        notice_us: random.pick(&[1..100, 50..2_000]),
        ..super::weather(random)
    }
}

/// Faults come early or late; a run of which nothing is left to break is not lengthened by them.
fn strokes(random: &mut Random) -> Vec<(Span, Fault)> {
    use Fault::{CrashStation, ForgeMessage, FreezeStation, GiveUp};
    let freeze = [FreezeStation; 3];
    let kinds = [[CrashStation, GiveUp, ForgeMessage], freeze].concat();
    let count = random.pick(&[0, 0, 1, 2, 6]);
    let stroke = |_| {
        let span = Span::from_micros(random.log_within(5..40_000));
        (span, random.pick(&kinds))
    };
    (0..count).map(stroke).collect()
}
