//! The lifecycle of one run of a team: admission of stations, their departure, and removal of the
//! run from the heap.
//!
//! ```text
//!   no record ── first station enters ──► running ── last barrier ──► over
//!       ▲                                   │ ▲ a station with the same       │
//!       │                                   └─┘ fingerprint resumes the run   │
//!       └────────── the last station leaves, or `remove` is called ◄──────────┘
//! ```
//!
//! **Invariants**
//! 1. A run is removed only while no live station is inside it.
//! 2. Each run has a [`TeamId`] of its own, so it never finds the checkpoint of an earlier run.
//! 3. The page server drops the run's pending checkpoint before its regions are freed.

use std::io::Write as _;
use std::time::{Duration, Instant};

use plurix_net::MAX_TIMEOUT;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::TEAM_SIZE_MAX;
use plurix_wire::{Incarnation, PageBytes, PageNumber, TeamId};
use tracing::warn;
use zerocopy::FromZeros;

use super::fingerprint::Fingerprint;
use super::resize::{self, Size};
use crate::error::{ErrorKind, OrCorrupt as _, Result, is_station_error};
use crate::plain::Plain;
use crate::ptr::{Pointee, Ptr};
use crate::station::Station;
use crate::team::run::data_name;
use crate::team::{TeamError, TeamOptions, record, statistics, transactional};
use crate::transaction::Transaction;

/// Interval at which a station that waits for admission checks the team again.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// The heap state of a run, in addition to the team's record.
#[plurix::plain]
struct Run {
    /// Identifies the run's checkpoints at the page server.
    id: u64,
    /// The [`Fingerprint::team`] of all stations.
    fingerprint: u64,
    /// The [`Fingerprint::process`] of the station that last held each rank.
    processes: [u64; TEAM_SIZE_MAX as usize],
    /// The incarnation that has left each rank, or zero.
    left: [u64; TEAM_SIZE_MAX as usize],
    /// The block that holds `Program::Data`. Its offset is zero before setup.
    data: Block,
}

/// A heap block whose type is unknown to the station that frees it.
#[plurix::plain]
pub(crate) struct Block {
    offset: u64,
    bytes: u64,
    align: u64,
}

impl Block {
    pub(crate) fn of<T: Plain>(ptr: Ptr<T>) -> Self {
        Self {
            offset: ptr.offset(),
            bytes: size_of::<T>() as u64,
            align: align_of::<T>() as u64,
        }
    }
}

/// The result of one attempt to enter a team.
enum Admission {
    Entered {
        id: TeamId,
        resumes: bool,
        size: Size,
    },
    /// The run has fewer workers than stations, and other stations hold all its ranks.
    Spare(TeamId),
    /// The team's previous run has finished and all its stations have left. It must be removed
    /// before a new run can start.
    Finished(TeamId),
}

fn root(name: &str) -> String {
    format!("trun/{name}")
}

fn find(tx: &Transaction<'_>, name: &str) -> Result<Option<Ptr<Run>>> {
    tx.find_root(&root(name))
}

/// The identifier of the current run of team `name`, if the team exists.
pub(crate) fn id(tx: &Transaction<'_>, name: &str) -> Result<Option<TeamId>> {
    match find(tx, name)? {
        Some(run) => Ok(Some(TeamId(tx.get(run)?.id))),
        None => Ok(None),
    }
}

/// Records what setup has allocated, so that [`remove`] can free it.
pub(crate) fn set_up(tx: &mut Transaction<'_>, name: &str, data: Block) -> Result<()> {
    if let Some(run) = find(tx, name)? {
        tx.get_mut(run)?.data = data;
    }
    Ok(())
}

/// Returns `team` with the number of ranks and workers of the run.
fn with_size(team: &TeamOptions, size: Size) -> TeamOptions {
    TeamOptions {
        stations: size.ranks,
        total_workers: Some(size.workers),
        ..team.clone()
    }
}

/// Gives `station` a rank in the team, and starts a new run if there is no unfinished one.
/// Returns the run's identifier, and `team` with the run's actual size. A station for which the run
/// has no worker waits for a rank to become free, and gets `None` if the run finishes first.
///
/// Waits for up to [`TeamOptions::join_timeout`] while all ranks are taken: the page server may not
/// yet have noticed that the predecessor failed, or stations may still be leaving the previous run.
pub(crate) fn enter(
    station: &mut Station,
    team: &TeamOptions,
    fingerprint: Fingerprint,
) -> Result<Option<(TeamId, TeamOptions)>> {
    let deadline = Instant::now() + team.join_timeout.min(MAX_TIMEOUT);
    let (mut is_reported, mut spare_of) = (false, None);
    loop {
        station.latest()?;
        let admission = station.transaction(|tx| match spare_of {
            Some(run) if !is_running(tx, &team.name, run)? => Ok(None),
            _ => admit(tx, team, fingerprint).map(Some),
        });
        let error = match admission {
            Ok(None) => return Ok(None),
            Ok(Some(Admission::Entered { id, resumes, size })) => {
                if resumes && team.announce_resume {
                    // Print instead of tracing, because most programs have no tracing subscriber.
                    let name = &team.name;
                    let Size { workers, ranks, .. } = size;
                    let _ = writeln!(
                        std::io::stderr(),
                        "plurix: resuming the unfinished run of team '{name}' (workers: {workers}, \
                         stations: {ranks})"
                    );
                }
                return Ok(Some((id, with_size(team, size))));
            }
            Ok(Some(Admission::Spare(id))) => {
                spare_of = Some(id);
                std::thread::sleep(POLL_PERIOD);
                continue;
            }
            Ok(Some(Admission::Finished(id))) => {
                free(station, &team.name, id)?;
                continue;
            }
            Err(error) => error,
        };
        let is_temporary = matches!(
            error.team(),
            Some(TeamError::Full(_) | TeamError::InUse(_) | TeamError::SizeMismatch { .. })
        );
        if !is_temporary || Instant::now() > deadline {
            return Err(error);
        }
        if !std::mem::replace(&mut is_reported, true) {
            warn!(target: "plurix::team", team = team.name, %error, "waiting for a free rank");
        }
        station.wait_for_update(POLL_PERIOD)?;
    }
}

/// Returns whether `run` is the current run of team `name`, and has not finished.
fn is_running(tx: &Transaction<'_>, name: &str, run: TeamId) -> Result<bool> {
    let is_unfinished = record::stations(tx, name)?.is_some_and(|team| !team.is_over);
    Ok(is_unfinished && id(tx, name)? == Some(run))
}

fn admit(
    tx: &mut Transaction<'_>,
    team: &TeamOptions,
    fingerprint: Fingerprint,
) -> Result<Admission> {
    let name = &team.name;
    let Some(stations) = record::stations(tx, name)? else {
        create(tx, team, fingerprint)?;
        return admit(tx, team, fingerprint);
    };
    let run = find(tx, name)?.or_corrupt("team")?;
    let id = TeamId(tx.get(run)?.id);
    if stations.is_over && !team.retain {
        check_empty(tx, name)?;
        return Ok(Admission::Finished(id));
    }
    if stations.is_over {
        return Err(TeamError::Finished.into());
    }
    let is_set_up = record::regions(tx, name)?.is_some();
    let is_empty = count_inside(tx, name)? == 0;
    let changed = || TeamError::FingerprintMismatch(name.clone()).into();
    let size = resize::adapt(tx, team, is_empty)?;
    let rank = match record::claim_rank(tx, &with_size(team, size)) {
        Err(error)
            if size.ranks < team.stations && matches!(error.team(), Some(TeamError::Full(_))) =>
        {
            return match tx.get(run)?.fingerprint == fingerprint.team {
                true => Ok(Admission::Spare(id)),
                false => Err(changed()),
            };
        }
        rank => usize::from(rank?),
    };
    let resumes = is_set_up && (size.is_resized || stations.incarnations[rank].is_some());
    let run = tx.get_mut(run)?;
    if !is_set_up && is_empty {
        run.fingerprint = fingerprint.team;
    }
    // Compare with the fingerprints of all ranks, because ranks are assigned in order of arrival
    // and this station may replace any of the original stations.
    let is_known = run.processes.contains(&fingerprint.process);
    if run.fingerprint != fingerprint.team || (resumes && !is_known) {
        return Err(changed());
    }
    if !resumes {
        run.processes[rank] = fingerprint.process;
    }
    run.left[rank] = 0;
    Ok(Admission::Entered { id, resumes, size })
}

fn create(tx: &mut Transaction<'_>, team: &TeamOptions, fingerprint: Fingerprint) -> Result<()> {
    record::create(tx, team)?;
    let mut run = Run::new_zeroed();
    // Random, because a counter would repeat after the heap was restored from a checkpoint. The
    // high bit keeps it apart from other kinds of team id.
    run.id = getrandom::u64().map_err(ErrorKind::system)? | 1 << 63;
    run.fingerprint = fingerprint.team;
    let run = tx.alloc(run)?;
    tx.set_root(&root(&team.name), run)
}

/// Number of live stations other than this one that have entered the team and not left it.
fn count_inside(tx: &Transaction<'_>, name: &str) -> Result<usize> {
    let incarnations = record::stations(tx, name)?.map_or_else(Vec::new, |team| team.incarnations);
    let left = departures(tx, name)?;
    let is_inside = |incarnation: &Incarnation| {
        *incarnation != tx.incarnation()
            && tx.is_alive(*incarnation)
            && !left.contains(&incarnation.0)
    };
    Ok(incarnations.into_iter().flatten().filter(is_inside).count())
}

/// The incarnations that have left the team, and whose ranks are therefore free.
pub(crate) fn departures<'t>(tx: &'t Transaction<'_>, name: &str) -> Result<&'t [u64]> {
    match find(tx, name)? {
        Some(run) => Ok(&tx.get(run)?.left),
        None => Ok(&[]),
    }
}

/// Forgets which incarnations have left the team, after its ranks were cleared.
pub(super) fn clear_departures(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    if let Some(run) = find(tx, name)? {
        tx.get_mut(run)?.left.zero();
    }
    Ok(())
}

fn check_empty(tx: &Transaction<'_>, name: &str) -> Result<()> {
    match count_inside(tx, name)? {
        0 => Ok(()),
        _ => Err(TeamError::InUse(name.to_owned()).into()),
    }
}

/// Removes `station` from the team after it finished with `outcome`. The last station to leave a
/// finished run removes the run, unless the team is retained.
pub(crate) fn leave<T>(station: &mut Station, team: &TeamOptions, outcome: &Result<T>) {
    // A station whose session has failed cannot commit. It leaves the team by leaving the cluster.
    if matches!(outcome, Err(error) if is_station_error(error.kind())) {
        return;
    }
    // An error here does not change `outcome`. The next run under this name removes what is left.
    if let Err(error) = try_leave(station, team) {
        warn!(target: "plurix::team", team = team.name, %error, "cannot leave the team");
    }
}

fn try_leave(station: &mut Station, team: &TeamOptions) -> Result<()> {
    let name = &team.name;
    let finished = station.transaction(|tx| {
        let (Some(stations), Some(run)) = (record::stations(tx, name)?, find(tx, name)?) else {
            return Ok(None);
        };
        let own = tx.incarnation();
        let mut holders = stations.incarnations.iter();
        if let Some(rank) = holders.position(|holder| *holder == Some(own)) {
            tx.get_mut(run)?.left[rank] = own.0;
        }
        let is_last = stations.is_over && count_inside(tx, name)? == 0;
        Ok(is_last.then_some(TeamId(tx.get(run)?.id)))
    })?;
    match finished {
        Some(id) if !team.retain => free(station, name, id),
        _ => Ok(()),
    }
}

/// Removes the team `name` from the heap, whether it has finished or not: its name, record,
/// statistics, checkpoint, and the regions that its setup allocated. Returns whether the team
/// existed.
///
/// A finished team removes itself unless [`TeamOptions::retain`] is set.
///
/// # Errors
/// [`TeamError::InUse`] while a live station is running the team; otherwise as
/// [`Station::transaction`]. The call can be repeated after any error.
pub fn remove(station: &mut Station, name: &str) -> Result<bool> {
    station.latest()?;
    let id = station.transaction(|tx| {
        let id = id(tx, name)?;
        if id.is_some() {
            check_empty(tx, name)?;
            record::mark_finished(tx, name)?;
        }
        Ok(id)
    })?;
    let freed = id.map(|id| free(station, name, id)).transpose()?;
    Ok(freed.is_some())
}

/// Frees the finished run `id`, which all stations have left, unless it is already freed.
fn free(station: &mut Station, name: &str, id: TeamId) -> Result<()> {
    discard_checkpoints(station, name, id)?;
    station.transaction(|tx| {
        if self::id(tx, name)? != Some(id) {
            return Ok(());
        }
        if record::regions(tx, name)?.is_some() {
            tx.remove_root(&data_name(name))?;
        }
        let owned = owned_regions(tx, name)?;
        if let Some(Run { data, .. }) = take_root::<Run>(tx, &root(name))? {
            for range in owned {
                let pages = Ptr::<[PageBytes]>::slice_at(range.first.offset(), range.count.into());
                tx.free(pages)?;
            }
            if data.offset != 0 {
                tx.free_untyped(data.offset, data.bytes, data.align as usize)?;
            }
        }
        statistics::remove(tx, name)?;
        transactional::remove(tx, name)?;
        record::remove(tx, name)
    })
}

/// Makes the page server forget the run's checkpoint, drop one that is still being uploaded, and
/// release the pages of the regions that the run owns.
fn discard_checkpoints(station: &mut Station, name: &str, id: TeamId) -> Result<()> {
    let is_current = |tx: &Transaction<'_>| Ok(self::id(tx, name)? == Some(id));
    station.discard_range(Some(id), PageRange::new(PageNumber(0), 0), is_current)?;
    let regions = station.transaction(|tx| match is_current(tx)? {
        true => owned_regions(tx, name),
        false => Ok(Vec::new()),
    })?;
    for range in regions {
        station.discard_range(None, range, is_current)?;
    }
    Ok(())
}

/// Returns the regions that the run's setup allocated.
fn owned_regions(tx: &Transaction<'_>, name: &str) -> Result<Vec<PageRange>> {
    let regions = record::regions(tx, name)?.into_iter().flatten();
    Ok(regions.map(|region| region.range()).collect())
}

/// Removes the root `name` and frees its block, if there is such a root.
pub(crate) fn free_root<T: Pointee + ?Sized>(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    if let Some(ptr) = tx.find_root::<T>(name)? {
        tx.free(ptr)?;
        tx.remove_root(name)?;
    }
    Ok(())
}

/// Like [`free_root`], and returns the value that the block held.
pub(crate) fn take_root<T: Plain>(tx: &mut Transaction<'_>, name: &str) -> Result<Option<T>> {
    let ptr = tx.find_root::<T>(name)?;
    let value = ptr.map(|ptr| tx.get(ptr).copied()).transpose()?;
    free_root::<T>(tx, name)?;
    Ok(value)
}
