//! Live statistics of a team, stored in the heap for monitoring. Each station writes its own
//! cache-line-aligned slot, so that updates never conflict.

pub(super) mod costs;
pub(super) mod recovery_timer;
pub(super) mod region_counts;
pub(super) mod reporter;
pub(super) mod wait_time;

use std::time::Duration;

use super::record::lifecycle::free_root;
use super::record::{self, PREFIX};
use super::region::RegionRecord;
use super::{Consistency, Counts, RegionCounts};
use crate::error::Result;
use crate::ptr::Ptr;
use crate::transaction::Transaction;
use crate::{heap, plain};

/// The latest statistics of one station.
#[plain]
#[repr(C, align(64))]
pub(super) struct Slot {
    /// The incarnation that wrote the slot, or zero if it has not been written.
    pub(super) incarnation: u64,
    /// Commit number of the station's heap snapshot when its workers started.
    pub(super) start_commit: u64,
    pub(super) elapsed_ns: u64,
    pub(super) phases: u64,
    pub(super) workers: u64,
    pub(super) counts: Counts,
    pub(super) waited_ns: u64,
    pub(super) waited_min_ns: u64,
    pub(super) waited_max_ns: u64,
    pub(super) busiest_ns: u64,
    /// The phase at which the workers started.
    pub(super) first_phase: u64,
    pub(super) checkpoints: u64,
    pub(super) checkpoint_pages: u64,
    pub(super) snooped_pages: u64,
    /// Pads the slot to a multiple of the cache line size.
    pub(super) reserved: [u64; 3],
}

/// The statistics of a team.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TeamStatistics {
    /// The name of the team.
    pub name: String,
    /// Whether a station has finished the program.
    pub is_over: bool,
    /// The statistics of each station, by rank.
    pub stations: Vec<StationStatistics>,
    /// The statistics of each region, in order of allocation.
    pub regions: Vec<RegionStatistics>,
}

/// The statistics of one station of a team.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StationStatistics {
    /// The rank of the station.
    pub rank: u16,
    /// The incarnation that holds the rank, if any.
    pub incarnation: Option<u64>,
    /// Whether the incarnation is still a member of the cluster.
    pub is_alive: bool,
    /// The latest sample that the station has published, if any.
    pub sample: Option<StationSample>,
}

/// The statistics of one region, summed over all stations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionStatistics {
    /// The consistency model of the region.
    pub consistency: Consistency,
    /// The size of the region in bytes.
    pub bytes: u64,
    /// The protocol counters since the workers started.
    pub counts: RegionCounts,
}

/// The statistics that a station publishes four times per second, and when its workers finish.
///
/// All values except the phase numbers count from the start of the station's workers, and are reset
/// when the workers restart after a failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct StationSample {
    /// The commit number at which the workers started. It changes when they restart.
    pub start_commit: u64,
    /// Time since the workers started.
    #[serde(rename = "elapsed_ms", serialize_with = "as_millis")]
    pub elapsed: Duration,
    /// Number of completed phases, including those before the checkpoint that the team resumed
    /// from.
    pub phases: u64,
    /// The phase at which the workers started.
    pub first_phase: u64,
    /// Number of workers on the station.
    pub workers: u16,
    /// The protocol counters of the station.
    #[serde(flatten)]
    pub counts: Counts,
    /// Time spent waiting for barriers, locks and flags, summed over the station's workers.
    #[serde(rename = "waited_ms", serialize_with = "as_millis")]
    pub waited: Duration,
    /// The shortest total wait time of any of the station's workers.
    #[serde(rename = "waited_min_ms", serialize_with = "as_millis")]
    pub waited_min: Duration,
    /// The longest total wait time of any of the station's workers.
    #[serde(rename = "waited_max_ms", serialize_with = "as_millis")]
    pub waited_max: Duration,
    /// The compute time of the busiest worker in each 250 ms sampling period, summed over all
    /// periods.
    #[serde(rename = "busiest_ms", serialize_with = "as_millis")]
    pub busiest: Duration,
    /// Number of committed checkpoints.
    pub checkpoints: u64,
    /// Pages that this station contributed to checkpoints.
    pub checkpoint_pages: u64,
    /// Number of checkpoint pages that were not uploaded, because the page server had snooped them.
    pub snooped_pages: u64,
}

fn as_millis<S: serde::Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(time.as_millis() as u64)
}

/// Returns the statistics of team `name`, if the team exists.
pub fn statistics(tx: &Transaction<'_>, name: &str) -> Result<Option<TeamStatistics>> {
    let Some(stations) = record::stations(tx, name)? else {
        return Ok(None);
    };
    let slots = slots::<Slot>(tx, &root_name(name))?;
    let station = |(index, holder): (usize, &Option<plurix_wire::Incarnation>)| {
        let incarnation = holder.map(|holder| holder.0);
        let is_current = |slot: &&Slot| Some(slot.incarnation) == incarnation;
        StationStatistics {
            rank: index as u16,
            incarnation,
            is_alive: holder.is_some_and(|holder| tx.is_alive(holder)),
            sample: slots.get(index).filter(is_current).map(StationSample::from),
        }
    };
    let incarnations = stations.incarnations.iter().enumerate();
    let entries: Vec<StationStatistics> = incarnations.map(station).collect();
    let regions = match record::regions(tx, name)? {
        Some(regions) => sum_regions(tx, name, &regions, &entries)?,
        None => Vec::new(),
    };
    Ok(Some(TeamStatistics {
        name: name.to_owned(),
        is_over: stations.is_over,
        stations: entries,
        regions,
    }))
}

/// Returns the slots under the root `name`, which are empty before the team's setup.
fn slots<'t, T: crate::Plain>(tx: &'t Transaction<'_>, name: &str) -> Result<&'t [T]> {
    let slots = tx.find_root::<[T]>(name)?;
    slots.map_or(Ok(&[]), |slots| tx.get(slots))
}

/// Sums each region's counters over the stations that have published a sample.
fn sum_regions(
    tx: &Transaction<'_>,
    name: &str,
    regions: &[RegionRecord],
    stations: &[StationStatistics],
) -> Result<Vec<RegionStatistics>> {
    let slots = slots::<RegionCounts>(tx, &regions_root(name))?;
    let ranks = stations.iter().filter(|station| station.sample.is_some());
    let ranks: Vec<usize> = ranks.map(|station| station.rank.into()).collect();
    let sum = |(index, region): (usize, &RegionRecord)| {
        let of = |rank: &usize| slots.get(rank * regions.len() + index);
        let counts = ranks.iter().filter_map(of);
        RegionStatistics {
            consistency: region.consistency(),
            bytes: region.bytes(),
            counts: counts.fold(RegionCounts::default(), RegionCounts::merge),
        }
    };
    Ok(regions.iter().enumerate().map(sum).collect())
}

/// Returns the names of all teams in the heap.
pub fn names(tx: &Transaction<'_>) -> Result<Vec<String>> {
    let roots = heap::roots(tx)?;
    let team_name = |root: &heap::Root| root.name.strip_prefix(PREFIX).map(str::to_owned);
    Ok(roots.iter().filter_map(team_name).collect())
}

pub(super) fn set_up(
    tx: &mut Transaction<'_>,
    name: &str,
    size: u16,
    regions: usize,
) -> Result<()> {
    let slots = tx.alloc_slice::<Slot>(size.into())?;
    tx.set_root(&root_name(name), slots)?;
    if regions == 0 {
        return Ok(());
    }
    let slots = tx.alloc_slice::<RegionCounts>(usize::from(size) * regions)?;
    tx.set_root(&regions_root(name), slots)
}

pub(super) fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    free_root::<[Slot]>(tx, &root_name(name))?;
    free_root::<[RegionCounts]>(tx, &regions_root(name))
}

/// Returns the per-region slots of `rank`, if they have been allocated.
pub(super) fn region_slots(
    tx: &Transaction<'_>,
    name: &str,
    rank: u16,
) -> Result<Option<Ptr<[RegionCounts]>>> {
    let regions = record::regions(tx, name)?;
    let slots = tx.find_root::<[RegionCounts]>(&regions_root(name))?;
    let (Some(regions), Some(slots)) = (regions, slots) else {
        return Ok(None);
    };
    let first = usize::from(rank) * regions.len();
    Ok(slots.range(first..first + regions.len()))
}

/// Returns the slot of `rank`, if it has been allocated.
pub(super) fn slot(tx: &Transaction<'_>, name: &str, rank: u16) -> Result<Option<Ptr<Slot>>> {
    let slots = tx.find_root::<[Slot]>(&root_name(name))?;
    Ok(slots.and_then(|slots| slots.get(rank.into())))
}

/// Returns the root name of a team's statistics. Its prefix is as long as `data/`, so it does not
/// lower the maximum length of a team name.
fn root_name(name: &str) -> String {
    format!("stat/{name}")
}

fn regions_root(name: &str) -> String {
    format!("regs/{name}")
}

impl From<&Slot> for StationSample {
    fn from(slot: &Slot) -> Self {
        Self {
            start_commit: slot.start_commit,
            elapsed: Duration::from_nanos(slot.elapsed_ns),
            phases: slot.phases,
            first_phase: slot.first_phase,
            workers: u16::try_from(slot.workers).unwrap_or(u16::MAX),
            counts: slot.counts,
            waited: Duration::from_nanos(slot.waited_ns),
            waited_min: Duration::from_nanos(slot.waited_min_ns),
            waited_max: Duration::from_nanos(slot.waited_max_ns),
            busiest: Duration::from_nanos(slot.busiest_ns),
            checkpoints: slot.checkpoints,
            checkpoint_pages: slot.checkpoint_pages,
            snooped_pages: slot.snooped_pages,
        }
    }
}
