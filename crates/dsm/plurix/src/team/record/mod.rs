//! A team's record in the heap: its stations, their addresses, and its regions.

pub(super) mod fingerprint;
pub(super) mod lifecycle;
mod resize;

use std::ops::Range;

use plurix_net::Address;
use plurix_wire::{Incarnation, TeamId};
use zerocopy::FromZeros;

use super::region::RegionRecord;
use super::{TeamError, TeamOptions};
use crate::error::{OrCorrupt as _, Result};
use crate::plain::{FNV_OFFSET, FNV_PRIME};
use crate::ptr::Ptr;
use crate::station::Station;
use crate::transaction::Transaction;

/// Maximum length of a station's address in bytes, enough for any Unix socket path.
const ADDRESS_BYTES_MAX: usize = 112;
pub(super) const REGIONS_MAX: usize = 64;
/// Prefix of the heap root names of team records.
pub(super) const PREFIX: &str = "team/";

/// The entry of one rank.
#[plurix::plain]
struct Slot {
    /// The incarnation that holds the rank, or zero.
    incarnation: u64,
    /// The [attempt](Epoch::attempt) that the station has joined.
    attempt: u64,
    address_bytes: u64,
    address: [u8; ADDRESS_BYTES_MAX],
}

#[plurix::plain]
struct Record {
    /// Number of regions. Zero before setup.
    regions: u64,
    /// Nonzero once setup has committed.
    is_set_up: u64,
    /// Nonzero once a station has finished the program and committed its results.
    is_over: u64,
    /// Total number of workers.
    workers: u64,
    /// Nonzero if the run was resized after its setup.
    is_resized: u64,
    /// One entry per rank.
    slots: Ptr<[Slot]>,
    region: [RegionRecord; REGIONS_MAX],
}

/// A membership epoch: the set of live stations that form a team until one of them fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Epoch {
    /// This station's rank in the epoch. Ranks are renumbered when the team shrinks.
    pub(super) rank: u16,
    /// Identifies the epoch. It is a hash of the attempt and of the stations' incarnations.
    pub(super) id: u64,
    /// Counts the attempts to form the team. A station that leaves an epoch starts the next
    /// attempt, which is complete only when all stations have joined it.
    ///
    /// A station could otherwise connect to a peer that still has a closed connection of the former
    /// epoch. That peer would fail, close the new connection, and pass the problem on forever.
    pub(super) attempt: u64,
    pub(super) addresses: Vec<Address>,
    /// The incarnation of each station, by rank.
    pub(super) incarnations: Vec<Incarnation>,
    pub(super) team: TeamId,
}

impl Epoch {
    pub(super) fn size(&self) -> u16 {
        self.addresses.len() as u16
    }

    /// Returns the workers that run on this station, out of `count` in total.
    pub(super) fn workers(&self, count: usize) -> Range<usize> {
        workers_of(self.rank, self.size(), count)
    }
}

/// Returns the workers of `rank` when `count` workers are spread over `size` stations.
pub(super) fn workers_of(rank: u16, size: u16, count: usize) -> Range<usize> {
    let begin = |rank: u16| count * usize::from(rank) / usize::from(size);
    begin(rank)..begin(rank + 1)
}

fn root(name: &str) -> String {
    format!("{PREFIX}{name}")
}

/// Acquires a rank in a team whose stations do not connect to each other.
pub(super) fn acquire_rank(station: &mut Station, team: &TeamOptions) -> Result<u16> {
    station.latest()?;
    station.transaction(|tx| claim_rank(tx, team))
}

/// Assigns a rank to this station, unless it has one. Its address is published later, by
/// [`register`].
pub(super) fn claim_rank(tx: &mut Transaction<'_>, team: &TeamOptions) -> Result<u16> {
    let (record, _, rank, has_rank) = find_rank(tx, team)?;
    if !has_rank {
        let mut slot = Slot::new_zeroed();
        slot.incarnation = tx.incarnation().0;
        tx.get_mut(tx.get(record)?.slots)?[rank] = slot;
    }
    Ok(rank as u16)
}

/// Returns whether the team is unfinished, has had all its ranks filled, and has a failed station.
pub(super) fn has_failed_station(tx: &Transaction<'_>, name: &str) -> Result<bool> {
    let is_running = stations(tx, name)?.is_some_and(|team| !team.is_over);
    Ok(is_running && matches!(vacancies(tx, name)?, (1.., true)))
}

/// Returns the team's record, the incarnation of each rank, the rank that this station holds or can
/// take, and whether it already holds that rank.
fn find_rank(
    tx: &mut Transaction<'_>,
    team: &TeamOptions,
) -> Result<(Ptr<Record>, Vec<u64>, usize, bool)> {
    // A missing record means that the team has finished and was removed.
    let record = tx.find_root::<Record>(&root(&team.name))?;
    let record = record.ok_or(TeamError::Finished)?;
    let own = tx.incarnation().0;
    let found = tx.get(record)?;
    if found.is_over != 0 {
        return Err(TeamError::Finished.into());
    }
    if found.slots.len() != usize::from(team.stations) {
        let (found, requested) = (found.slots.len() as u16, team.stations);
        return Err(TeamError::SizeMismatch { found, requested }.into());
    }
    let slots = tx.get(found.slots)?;
    let incarnations: Vec<u64> = slots.iter().map(|slot| slot.incarnation).collect();
    let own_rank = incarnations.iter().position(|holder| *holder == own);
    let left = lifecycle::departures(tx, &team.name)?;
    let is_free = |holder: &u64| !is_alive(tx, *holder) || left.contains(holder);
    let rank = own_rank.or_else(|| incarnations.iter().position(is_free));
    let rank = rank.ok_or(TeamError::Full(team.stations))?;
    Ok((record, incarnations, rank, own_rank.is_some()))
}

/// Fails unless the transaction belongs to `incarnation`. A station that was declared failed
/// rejoins the cluster as a new incarnation, which must not continue the work of the old one.
pub(super) fn fence(tx: &Transaction<'_>, incarnation: Incarnation) -> Result<()> {
    if tx.incarnation() != incarnation {
        return Err(TeamError::Fenced.into());
    }
    Ok(())
}

/// Number of the team's ranks that no live station holds, and whether each rank has had a station.
pub(super) fn vacancies(tx: &Transaction<'_>, name: &str) -> Result<(usize, bool)> {
    let holders = stations(tx, name)?.map_or_else(Vec::new, |team| team.incarnations);
    let is_vacant = |holder: &Option<Incarnation>| holder.is_none_or(|it| !tx.is_alive(it));
    let has_formed = !holders.contains(&None);
    Ok((holders.into_iter().filter(is_vacant).count(), has_formed))
}

fn is_alive(tx: &Transaction<'_>, incarnation: u64) -> bool {
    incarnation != 0 && tx.is_alive(Incarnation(incarnation))
}

/// Registers this station under a vacant rank, or updates its address. It joins the latest attempt
/// to form the team, or starts `attempt_min` if that is later. Returns the membership epoch once
/// the team is complete.
pub(super) fn register(
    station: &mut Station,
    team: &TeamOptions,
    address: &Address,
    incarnation: Incarnation,
    attempt_min: u64,
) -> Result<Option<Epoch>> {
    let text = address.to_string();
    if text.len() > ADDRESS_BYTES_MAX {
        return Err(TeamError::AddressTooLong(text).into());
    }
    station.transaction(|tx| {
        fence(tx, incarnation)?;
        let (record, incarnations, rank, has_rank) = find_rank(tx, team)?;
        let slots = tx.get(tx.get(record)?.slots)?;
        let attempts = slots.iter().map(|slot| slot.attempt);
        let attempt = attempts.fold(attempt_min, u64::max);
        let has_joined = |slot: &Slot| slot.address_bytes != 0 && slot.attempt == attempt;
        if !has_rank || !has_joined(&slots[rank]) || address_of(&slots[rank])? != *address {
            let mut slot = Slot::new_zeroed();
            slot.attempt = attempt;
            slot.incarnation = tx.incarnation().0;
            slot.address_bytes = text.len() as u64;
            slot.address[..text.len()].copy_from_slice(text.as_bytes());
            tx.get_mut(tx.get(record)?.slots)?[rank] = slot;
            // Return no epoch yet, because the peers see this station's entry only after this
            // transaction commits.
            return Ok(None);
        }
        // All stations must join before setup and after a resize. Afterwards a shrinking team
        // continues with the survivors.
        let has_formed = tx.get(record)?.is_set_up == 1 && !incarnations.contains(&0);
        let may_shrink = team.shrink_on_failure && has_formed;
        let ranks = 0..incarnations.len();
        let live: Vec<usize> = ranks.filter(|at| is_alive(tx, incarnations[*at])).collect();
        if live.len() < incarnations.len() && !may_shrink {
            return Ok(None);
        }
        let slots = live.iter().map(|at| &slots[*at]);
        if !slots.clone().all(has_joined) {
            return Ok(None);
        }
        let addresses = slots.clone().map(address_of).collect::<Result<_>>()?;
        let members: Vec<_> = slots.map(|slot| Incarnation(slot.incarnation)).collect();
        let mix = |hash: u64, member: &Incarnation| (hash ^ member.0).wrapping_mul(FNV_PRIME);
        Ok(Some(Epoch {
            rank: live.iter().filter(|at| **at < rank).count() as u16,
            id: members.iter().fold(FNV_OFFSET, mix) ^ attempt,
            attempt,
            addresses,
            team: lifecycle::id(tx, &team.name)?.or_corrupt("team")?,
            incarnations: members,
        }))
    })
}

pub(super) fn create(tx: &mut Transaction<'_>, team: &TeamOptions) -> Result<()> {
    let mut record = Record::new_zeroed();
    record.workers = team.total_workers() as u64;
    record.slots = tx.alloc_slice(team.stations.into())?;
    let record = tx.alloc(record)?;
    tx.set_root(&root(&team.name), record)
}

pub(super) fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    let record = lifecycle::take_root::<Record>(tx, &root(name))?;
    record.map_or(Ok(()), |record| tx.free(record.slots))
}

fn address_of(slot: &Slot) -> Result<Address> {
    let bytes = slot.address.get(..slot.address_bytes as usize);
    let text = bytes.and_then(|bytes| std::str::from_utf8(bytes).ok());
    let address = text.and_then(|text| text.parse().ok());
    address.or_corrupt("team")
}

/// Returns the regions of a team, or `None` before setup.
pub(super) fn regions(tx: &Transaction<'_>, name: &str) -> Result<Option<Vec<RegionRecord>>> {
    let record = tx.get(tx.root::<Record>(&root(name))?)?;
    let regions = record.region.get(..record.regions as usize);
    let regions = regions.or_corrupt("team")?;
    Ok((record.is_set_up == 1).then(|| regions.to_vec()))
}

/// Stores the regions of a team, and marks its setup as complete.
pub(super) fn set_up(tx: &mut Transaction<'_>, name: &str, regions: &[RegionRecord]) -> Result<()> {
    let record = tx.get_mut(tx.root::<Record>(&root(name))?)?;
    record.region[..regions.len()].copy_from_slice(regions);
    record.regions = regions.len() as u64;
    record.is_set_up = 1;
    Ok(())
}

/// Marks the team as finished, so that no further station can join.
pub(super) fn mark_finished(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    let record = tx.root::<Record>(&root(name))?;
    if tx.get(record)?.is_over == 0 {
        tx.get_mut(record)?.is_over = 1;
    }
    Ok(())
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Roster {
    pub(super) is_over: bool,
    /// The incarnation that holds each rank, if any.
    pub(super) incarnations: Vec<Option<Incarnation>>,
}

pub(super) fn stations(tx: &Transaction<'_>, name: &str) -> Result<Option<Roster>> {
    let Some(record) = tx.find_root::<Record>(&root(name))? else {
        return Ok(None);
    };
    let record = tx.get(record)?;
    let slots = tx.get(record.slots)?;
    let incarnation =
        |slot: &Slot| (slot.incarnation != 0).then_some(Incarnation(slot.incarnation));
    Ok(Some(Roster {
        is_over: record.is_over != 0,
        incarnations: slots.iter().map(incarnation).collect(),
    }))
}
