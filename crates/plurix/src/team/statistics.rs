//! What the stations of a team tell of themselves while they run, so that others can watch: a slot for
//! each station in the heap, each in lines of its own, so that none conflicts with another's.

use std::time::Duration;

use super::lifecycle::free_root;
use super::record::{self, PREFIX};
use super::region::RegionRecord;
use super::{Consistency, Counts, RegionCounts};
use crate::error::Result;
use crate::heap;
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// What one station has told last.
#[plain]
#[repr(C, align(64))]
pub(super) struct Slot {
    /// Whose it is; zero if nothing was told.
    pub(super) incarnation: u64,
    /// The newest commit that the station knew of when its workers began.
    pub(super) start_commit: u64,
    pub(super) elapsed_ns: u64,
    pub(super) phases: u64,
    pub(super) workers: u64,
    pub(super) counts: Counts,
    pub(super) waited_ns: u64,
    pub(super) waited_min_ns: u64,
    pub(super) waited_max_ns: u64,
    pub(super) busiest_ns: u64,
    /// The one that its workers began with.
    pub(super) first_phase: u64,
    pub(super) checkpoints: u64,
    pub(super) checkpoint_pages: u64,
    pub(super) snooped_pages: u64,
    /// The size is a multiple of a line.
    pub(super) reserved: [u64; 3],
}

/// A team, and what its stations have told.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TeamStatistics {
    /// Its name.
    pub name: String,
    /// Some station has come to the end of the program.
    pub is_over: bool,
    /// By rank.
    pub stations: Vec<StationStatistics>,
    /// In the order in which the program has made them.
    pub regions: Vec<RegionStatistics>,
}

/// A station of a team.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StationStatistics {
    /// Its place in the team.
    pub rank: u16,
    /// Which life it is, if any has taken the place.
    pub incarnation: Option<u64>,
    /// Whether that one lives.
    pub is_alive: bool,
    /// What it has told, if it has told anything yet.
    pub sample: Option<StationSample>,
}

/// A region of a team, and what its stations have done for it, all together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionStatistics {
    /// What is seen of what others store there.
    pub consistency: Consistency,
    /// Its size.
    pub bytes: u64,
    /// What the stations have done since their workers began.
    pub counts: RegionCounts,
}

/// What a station tells four times a second, and when its workers have come to the end. All of it, but
/// for the phases, counts from when they began, and they begin again when a station of the team was lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StationSample {
    /// A number that is another one when the team has begun again.
    pub start_commit: u64,
    /// Since its workers began.
    pub elapsed: Duration,
    /// Phases run, those before the recovery line that it went on from among them.
    pub phases: u64,
    /// The phase that its workers began with.
    pub first_phase: u64,
    /// How many workers it has.
    pub workers: u16,
    /// What it did.
    pub counts: Counts,
    /// What its workers waited at barriers, for locks and for flags, all together,
    pub waited: Duration,
    /// the one that waited least,
    pub waited_min: Duration,
    /// and the one that waited most.
    pub waited_max: Duration,
    /// How long the worker has computed that has computed most in each quarter of a second: the same
    /// one or now this, now that.
    pub busiest: Duration,
    /// Recovery lines that were taken.
    pub checkpoints: u64,
    /// Pages of this station in them,
    pub checkpoint_pages: u64,
    /// and those of these that the page server had heard pass between stations, so that they were not sent to it.
    pub snooped_pages: u64,
}

/// What the stations of the team `name` have told, if there is such a team.
pub fn statistics(tx: &Transaction<'_>, name: &str) -> Result<Option<TeamStatistics>> {
    let Some(stations) = record::stations(tx, name)? else {
        return Ok(None);
    };
    let slots = match tx.find_root::<[Slot]>(&root_name(name))? {
        Some(slots) => tx.get(slots)?,
        None => &[],
    };
    let station = |(index, incarnation): (usize, &Option<plurix_wire::Incarnation>)| {
        let slot = slots.get(index);
        let slot = slot.filter(|slot| {
            incarnation.is_some_and(|incarnation| incarnation.0 == slot.incarnation)
        });
        StationStatistics {
            rank: index as u16,
            incarnation: incarnation.map(|incarnation| incarnation.0),
            is_alive: incarnation.is_some_and(|incarnation| tx.is_alive(incarnation)),
            sample: slot.map(StationSample::from),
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

/// What all stations that have told something have done for each region.
fn sum_regions(
    tx: &Transaction<'_>,
    name: &str,
    regions: &[RegionRecord],
    stations: &[StationStatistics],
) -> Result<Vec<RegionStatistics>> {
    let slots = match tx.find_root::<[RegionCounts]>(&regions_root(name))? {
        Some(slots) => tx.get(slots)?,
        None => &[],
    };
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

/// The names of all teams of a heap.
pub fn names(tx: &Transaction<'_>) -> Result<Vec<String>> {
    let roots = heap::roots(tx)?;
    let names = roots
        .iter()
        .filter_map(|root| root.name.strip_prefix(PREFIX));
    Ok(names.map(str::to_owned).collect())
}

/// Makes room for what the stations of a team will tell.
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

/// Frees the statistics of a team.
pub(super) fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    free_root::<[Slot]>(tx, &root_name(name))?;
    free_root::<[RegionCounts]>(tx, &regions_root(name))
}

/// Where a station tells of the regions, if there is room for that.
pub(super) fn region_slots(
    tx: &Transaction<'_>,
    name: &str,
    rank: u16,
) -> Result<Option<Ptr<[RegionCounts]>>> {
    let (Some(regions), Some(slots)) = (
        record::regions(tx, name)?,
        tx.find_root::<[RegionCounts]>(&regions_root(name))?,
    ) else {
        return Ok(None);
    };
    let first = usize::from(rank) * regions.len();
    Ok(slots.range(first..first + regions.len()))
}

/// Where a station tells, if there is room for that.
pub(super) fn slot(tx: &Transaction<'_>, name: &str, rank: u16) -> Result<Option<Ptr<Slot>>> {
    let slots = tx.find_root::<[Slot]>(&root_name(name))?;
    Ok(slots.and_then(|slots| slots.get(rank.into())))
}

/// As long as that of the team's data, so that no name is too long for this alone.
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
