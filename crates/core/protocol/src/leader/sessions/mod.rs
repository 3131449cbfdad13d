//! Sessions: which station incarnations are members, and on which connections.
//!
//! ```text
//!             join                     connection lost
//!   (none) --------> connected ------------------------> disconnected
//!                      |  ^            resume             |  |
//!                      |  +-------------------------------+  | resume timeout, or the
//!        failure timeout, leave, or process exit             | process has exited
//!                      v                                     v
//!                     removed: the incarnation can never reconnect
//! ```

mod parked;

use std::collections::{BTreeMap, BTreeSet};

use plurix_wire::message::introspection::StationStats;
use plurix_wire::message::{Join, Member, SessionRejection, StationStatus, ToStation, Welcome};
use plurix_wire::wal_record::Body;
use plurix_wire::{CommitNumber, Incarnation, StationId};
use rustc_hash::FxHashMap;

use super::context::Context;
use super::slots::{Slot, Slots};
use super::{SessionResult, Settings};
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Time};
pub(super) use parked::ParkedMessages;

/// All members, indexed by slot, incarnation, connection and process.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Sessions {
    slots: Slots<Session>,
    by_incarnation: Unhashed<BTreeMap<Incarnation, Slot>>,
    by_connection: Unhashed<FxHashMap<ConnectionId, Slot>>,
    /// Index of the members that have reported a process id.
    by_process: Unhashed<BTreeSet<(u64, Slot)>>,
    /// Number of joins in this term.
    join_count: u32,
    /// Members that were removed at a commit that is not logged yet. They are still members in
    /// every snapshot that stations may read.
    leaving: Vec<(CommitNumber, Member)>,
}

#[derive(Debug, Clone, Hash)]
struct Session {
    member: Member,
    connection: Option<ConnectionId>,
    /// When the member's last message arrived, or when it lost its connection.
    last_contact: Unhashed<Time>,
    /// The process id that the member reported, or zero.
    process: u64,
    /// The statistics that the member reported most recently.
    stats: Unhashed<Option<Box<StationStats>>>,
}

impl Sessions {
    /// Returns the slots of all members in incarnation order.
    pub(super) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.by_incarnation.values().copied()
    }

    /// Returns the connections of all connected members in incarnation order.
    pub(super) fn connections(&self) -> Vec<ConnectionId> {
        let connections = self.slots().filter_map(|slot| self.connection(slot));
        connections.collect()
    }

    pub(super) fn find_by_connection(&self, connection: ConnectionId) -> Option<Slot> {
        self.by_connection.get(&connection).copied()
    }

    pub(super) fn find_by_incarnation(&self, incarnation: Incarnation) -> Option<Slot> {
        self.by_incarnation.get(&incarnation).copied()
    }

    pub(super) fn is_occupied(&self, slot: Slot) -> bool {
        self.slots.get(slot).is_some()
    }

    pub(super) fn member(&self, slot: Slot) -> Member {
        self.slots[slot].member
    }

    pub(super) fn connection(&self, slot: Slot) -> Option<ConnectionId> {
        self.slots[slot].connection
    }

    /// Returns the process id that the member reported, or zero.
    pub(super) fn process(&self, slot: Slot) -> u64 {
        self.slots[slot].process
    }

    /// Returns the other stations that run in the same process.
    pub(super) fn siblings(&self, slot: Slot) -> Vec<Slot> {
        let process = self.process(slot);
        let same_process = self.by_process.range((process, 0)..=(process, Slot::MAX));
        let same_process = same_process.map(|(_, other)| *other);
        same_process.filter(|other| *other != slot).collect()
    }

    /// Returns the removed members whose departure must not be sent to stations yet. Each is paired
    /// with the commit that must be logged first.
    pub(super) fn leaving(&self) -> &[(CommitNumber, Member)] {
        &self.leaving
    }

    pub(super) fn stats(&self, slot: Slot) -> Option<&StationStats> {
        self.slots[slot].stats.as_deref()
    }

    pub(super) fn set_stats(&mut self, slot: Slot, stats: Box<StationStats>) {
        *self.slots[slot].stats = Some(stats);
    }

    /// Returns a member's status, without the statistics that other components collect.
    pub(super) fn status(&self, slot: Slot) -> StationStatus {
        let session = &self.slots[slot];
        StationStatus {
            station: session.member.station.0,
            incarnation: session.member.incarnation.0,
            observer: session.member.observer,
            connected: session.connection.is_some(),
            stats: session.stats.0.clone(),
            ..StationStatus::default()
        }
    }

    /// Returns the disconnected member that has the station id requested by `join`. Fails if that
    /// member is still connected.
    pub(super) fn predecessor(&self, join: &Join) -> SessionResult<Option<Slot>> {
        let is_claimed = |slot: &Slot| Some(self.member(*slot).station) == join.station;
        match self.slots().find(is_claimed) {
            Some(slot) if self.connection(slot).is_some() => {
                Err(SessionRejection::StationTaken(self.member(slot).station))
            }
            found => Ok(found),
        }
    }

    /// Returns the disconnected members in the process of `predecessor`, if `join` comes from
    /// another process. Their process has been replaced, so waiting for them would only block the
    /// pages that they own.
    pub(super) fn ended_with(&self, predecessor: Slot, join: &Join) -> Vec<Slot> {
        let mut siblings = self.siblings(predecessor);
        siblings.retain(|it| self.process(*it) != join.process && self.connection(*it).is_none());
        siblings
    }

    /// Assigns a station id and an incarnation to a joining station, and logs the join.
    pub(super) fn admit(&mut self, join: &Join, cx: &mut Context) -> SessionResult<Member> {
        let stations_max = cx.settings.stations_max;
        if self.by_incarnation.len() >= stations_max as usize {
            return Err(SessionRejection::Full(stations_max));
        }
        let lowest = if join.observer { stations_max + 1 } else { 1 };
        let join_count = self.join_count.checked_add(1);
        self.join_count = join_count.expect("2^32 joins in one term");
        let station = join.station.unwrap_or_else(|| self.free_station(lowest));
        let incarnation = Incarnation::of(cx.log.stamp().term, self.join_count);
        let member = Member::new(station, incarnation, join.observer);
        cx.append(Body::Joined(member));
        Ok(member)
    }

    /// Returns the lowest unused station id that is at least `min`.
    fn free_station(&self, min: u32) -> StationId {
        let taken = self.slots().map(|slot| self.member(slot).station.0);
        let mut taken: Vec<u32> = taken.collect();
        taken.sort_unstable();
        let mut free = min;
        for station in taken {
            free += u32::from(station == free);
        }
        StationId(free)
    }

    /// Adds a member that is not connected yet, and returns its slot.
    pub(super) fn add_member(&mut self, member: Member) -> Slot {
        let slot = self.slots.first_free();
        let previous = self.by_incarnation.insert(member.incarnation, slot);
        assert!(previous.is_none(), "incarnation is already a member");
        let session = Session {
            member,
            connection: None,
            last_contact: Unhashed::default(),
            process: 0,
            stats: Unhashed::default(),
        };
        self.slots.insert(slot, session);
        slot
    }

    pub(super) fn remove_member(&mut self, slot: Slot) {
        self.disconnect(Time(0), slot);
        let session = &self.slots[slot];
        self.by_incarnation.remove(&session.member.incarnation);
        self.by_process.remove(&(session.process, slot));
        self.slots.remove(slot);
    }

    /// Logs the departure of a member that was removed.
    pub(super) fn log_departure(&mut self, member: Member, cx: &mut Context) {
        if cx.log.last_commit() > cx.log.logged() {
            self.leaving.push((cx.log.last_commit(), member));
        }
        cx.append(Body::Left(member.incarnation));
    }

    /// Drops the entries of `leaving` whose commits are logged, now that the WAL contains commit
    /// `through`.
    pub(super) fn on_logged(&mut self, through: CommitNumber) {
        self.leaving.retain(|(number, _)| *number > through);
    }

    /// Moves a member's session to `connection`, on which it has reported the id of its `process`.
    pub(super) fn connect(
        &mut self,
        now: Time,
        slot: Slot,
        connection: ConnectionId,
        process: u64,
    ) {
        self.disconnect(now, slot);
        let session = &mut self.slots[slot];
        self.by_process.remove(&(session.process, slot));
        (session.connection, session.process) = (Some(connection), process);
        self.by_connection.insert(connection, slot);
        if process != 0 {
            self.by_process.insert((process, slot));
        }
    }

    /// Marks a member as disconnected. It can still resume its session.
    pub(super) fn disconnect(&mut self, now: Time, slot: Slot) {
        *self.slots[slot].last_contact = now;
        if let Some(connection) = self.slots[slot].connection.take() {
            self.by_connection.remove(&connection);
        }
    }

    /// Returns the reply to a successful join or resume at snapshot `through`.
    pub(super) fn welcome(&self, slot: Slot, through: CommitNumber, cx: &Context) -> ToStation {
        let (member, settings) = (self.member(slot), &cx.settings);
        let members = self.slots().map(|slot| self.member(slot));
        // A member that was removed after `through` may have commits that the new member has not
        // seen yet. Its departure is sent later, in order with those commits.
        let leaving = self.leaving.iter().map(|(_, member)| *member);
        let failure_timeout_ms = u32::try_from(settings.failure_timeout.as_millis());
        ToStation::Welcome(Welcome {
            station: member.station,
            incarnation: member.incarnation,
            term: cx.log.stamp().term,
            generation: cx.log.stamp().generation,
            through,
            heap_bytes: settings.heap_bytes,
            failure_timeout_ms: failure_timeout_ms.unwrap_or(u32::MAX),
            in_flight_max: settings.outcomes_max as u32,
            coherence: settings.coherence,
            station_checkpoints: settings.station_checkpoints,
            snooping: settings.snooping,
            written_back_through: cx.log.term_start.unwrap_or_default(),
            members: members.chain(leaving).collect(),
        })
    }

    /// Restarts the failure timeout of a connected member.
    pub(super) fn record_contact(&mut self, now: Time, slot: Slot) {
        let session = &mut self.slots[slot];
        if session.connection.is_some() {
            *session.last_contact = now;
        }
    }

    /// Restarts the failure and resume timeouts of all members at `now`.
    pub(super) fn reset_timeouts(&mut self, now: Time) {
        for slot in self.by_incarnation.values() {
            *self.slots[*slot].last_contact = now;
        }
    }

    /// Returns the members whose failure timeout or resume timeout has expired.
    pub(super) fn expired(&self, now: Time, settings: &Settings) -> Vec<Slot> {
        let is_expired = |slot: &Slot| {
            let timeout = match self.connection(*slot) {
                Some(_) => settings.failure_timeout,
                None => settings.resume_timeout,
            };
            now.since(*self.slots[*slot].last_contact) > timeout
        };
        self.slots().filter(is_expired).collect()
    }
}
