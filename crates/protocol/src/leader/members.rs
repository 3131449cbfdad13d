//! Who is a member: joins, lost connections, silence, and the end of an incarnation.
//!
//! ```text
//!              join                     connection lost
//!   (nobody) --------> connected ------------------------> lost
//!                        |  ^            resume             |  |
//!                        |  +-------------------------------+  | too long, or the
//!          silent too long, leave, connection proves death     | process is known dead
//!                        v                                     v
//!                       gone: the incarnation never speaks again
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plurix_wire::message::introspection::StationStats;
use plurix_wire::message::{Member, StationStatus};
use plurix_wire::{CommitNumber, Incarnation, PageBytes, PageNumber, StationId};
use rustc_hash::{FxHashMap, FxHashSet};

use super::Counters;
use super::outcomes::Outcomes;
use super::pages::Slot;
use super::pipeline::OwnCommits;
use super::update_stream::UpdateStream;
use crate::state_hash::{Unhashed, Unordered};
use crate::{ConnectionId, Time};

/// One living incarnation.
#[derive(Debug, Clone, Hash)]
pub(crate) struct MemberState {
    pub(crate) member: Member,
    pub(crate) link: Link,
    pub(crate) stream: UpdateStream,
    /// Pages that have come from disk for `stream`, which may wait for more.
    pub(crate) pinned_pages: Unhashed<Vec<Arc<PageBytes>>>,
    pub(crate) outcomes: Outcomes,
    pub(crate) own_commits: OwnCommits,
    /// See [`Join::process`](plurix_wire::message::Join::process). [`Members::set_process`] changes it.
    pub(crate) process: u64,
    pub(crate) held: Unordered<FxHashSet<PageNumber>>,
    /// When it was last sent a batch.
    pub(crate) last_sent: Unhashed<Time>,
    /// It is due a batch even if there is no news.
    pub(crate) force_batch: bool,
    /// It wants to hear when everything through this commit is durable.
    pub(crate) awaits_durable: Option<CommitNumber>,
    /// It sleeps until one of its pages changes.
    pub(crate) is_watching: bool,
    pub(crate) priority: SendPriority,
    /// The newest commit whose changes are queued for it; compared with one while that is handed out.
    pub(crate) last_queued: Unhashed<CommitNumber>,
    pub(crate) counters: Unhashed<Counters>,
    /// What it told of itself last.
    pub(crate) stats: Unhashed<Option<Box<StationStats>>>,
}

/// How a member can be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Link {
    Connected {
        connection: ConnectionId,
        last_received: Unhashed<Time>,
    },
    Disconnected {
        since: Unhashed<Time>,
    },
}

/// Which of the leader's lists a member is on; the highest that applies. It leaves its turn when it
/// is asked for a batch, or has none to give; a turn that is never left would silence it for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) enum SendPriority {
    #[default]
    None,
    /// There is news that nobody waits for.
    Lazy,
    /// There is something that the station waits for.
    Urgent,
}

impl MemberState {
    /// A member that has just come to life, or back to it from the log.
    pub(crate) fn new(member: Member, link: Link, now: Time, through: CommitNumber) -> Self {
        Self {
            member,
            link,
            stream: UpdateStream::new(through, BTreeMap::new()),
            pinned_pages: Unhashed::default(),
            outcomes: Outcomes::default(),
            own_commits: OwnCommits::default(),
            process: 0,
            held: Unordered::default(),
            last_sent: Unhashed(now),
            force_batch: false,
            awaits_durable: None,
            is_watching: false,
            priority: SendPriority::default(),
            last_queued: Unhashed::default(),
            counters: Unhashed::default(),
            stats: Unhashed::default(),
        }
    }

    pub(crate) fn connection(&self) -> Option<ConnectionId> {
        match self.link {
            Link::Connected { connection, .. } => Some(connection),
            Link::Disconnected { .. } => None,
        }
    }

    pub(crate) fn status(&self) -> StationStatus {
        StationStatus {
            station: self.member.station.0,
            incarnation: self.member.incarnation.0,
            observer: self.member.observer,
            connected: self.connection().is_some(),
            commits: self.counters.commits,
            conflicts: self.counters.conflicts,
            pages: self.held.len() as u64,
            backlog_bytes: self.stream.backlog_bytes() as u64,
            fetches: self.counters.fetches,
            stats: self.stats.0.clone(),
            ..StationStatus::default()
        }
    }
}

/// The table of members, found by slot, incarnation or connection.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Members {
    slots: Vec<Option<MemberState>>,
    by_incarnation: Unhashed<BTreeMap<Incarnation, Slot>>,
    by_connection: Unhashed<FxHashMap<ConnectionId, Slot>>,
    /// Those that have told of their process.
    by_process: Unhashed<BTreeSet<(u64, Slot)>>,
}

impl Members {
    pub(crate) fn len(&self) -> usize {
        self.by_incarnation.len()
    }

    /// The members, in the order of their incarnations.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &MemberState)> {
        self.by_incarnation
            .values()
            .map(|slot| (*slot, self.get(*slot)))
    }

    pub(crate) fn slots(&self) -> Vec<Slot> {
        self.by_incarnation.values().copied().collect()
    }

    pub(crate) fn find_by_connection(&self, connection: ConnectionId) -> Option<Slot> {
        self.by_connection.get(&connection).copied()
    }

    pub(crate) fn find_by_incarnation(&self, incarnation: Incarnation) -> Option<Slot> {
        self.by_incarnation.get(&incarnation).copied()
    }

    /// The other stations of the same process.
    pub(crate) fn siblings(&self, slot: Slot) -> Vec<Slot> {
        let process = self.get(slot).process;
        let same_process = self.by_process.range((process, 0)..=(process, Slot::MAX));
        let same_process = same_process.map(|(_, other)| *other);
        same_process.filter(|other| *other != slot).collect()
    }

    pub(crate) fn set_process(&mut self, slot: Slot, process: u64) {
        let before = std::mem::replace(&mut self.get_mut(slot).process, process);
        self.by_process.remove(&(before, slot));
        if process != 0 {
            self.by_process.insert((process, slot));
        }
    }

    pub(crate) fn find_by_station(&self, station: StationId) -> Option<Slot> {
        self.iter()
            .find(|(_, state)| state.member.station == station)
            .map(|(slot, _)| slot)
    }

    /// The smallest station number, from `min`, that nobody has.
    pub(crate) fn free_station(&self, min: u32) -> StationId {
        let mut taken: Vec<u32> = self
            .iter()
            .map(|(_, state)| state.member.station.0)
            .collect();
        taken.sort_unstable();
        let mut free = min;
        for station in taken {
            free += u32::from(station == free);
        }
        StationId(free)
    }

    pub(crate) fn is_occupied(&self, slot: Slot) -> bool {
        self.slots
            .get(usize::from(slot))
            .is_some_and(Option::is_some)
    }

    pub(crate) fn get(&self, slot: Slot) -> &MemberState {
        self.slots[usize::from(slot)]
            .as_ref()
            .expect("slot of a living member")
    }

    pub(crate) fn get_mut(&mut self, slot: Slot) -> &mut MemberState {
        self.slots[usize::from(slot)]
            .as_mut()
            .expect("slot of a living member")
    }

    pub(crate) fn insert(&mut self, state: MemberState) -> Slot {
        let free = self.slots.iter().position(Option::is_none);
        let index = free.unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let slot = Slot::try_from(index).expect("bounded by the limit on stations");
        let previous = self.by_incarnation.insert(state.member.incarnation, slot);
        assert!(previous.is_none(), "an incarnation joins once");
        if let Some(connection) = state.connection() {
            self.by_connection.insert(connection, slot);
        }
        self.slots[index] = Some(state);
        slot
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        let state = self.slots[usize::from(slot)]
            .take()
            .expect("slot of a living member");
        self.by_incarnation.remove(&state.member.incarnation);
        self.by_process.remove(&(state.process, slot));
        if let Some(connection) = state.connection() {
            self.by_connection.remove(&connection);
        }
    }

    /// Gives the member another link; returns the connection it had.
    pub(crate) fn relink(&mut self, slot: Slot, link: Link) -> Option<ConnectionId> {
        let state = self.get_mut(slot);
        let before = state.connection();
        state.link = link;
        let after = state.connection();
        if let Some(connection) = before {
            self.by_connection.remove(&connection);
        }
        if let Some(connection) = after {
            self.by_connection.insert(connection, slot);
        }
        before
    }

    /// Nobody's silence so far counts.
    pub(crate) fn reset_timeouts(&mut self, now: Time) {
        for state in self.slots.iter_mut().flatten() {
            match &mut state.link {
                Link::Connected {
                    last_received: last,
                    ..
                }
                | Link::Disconnected { since: last } => **last = now,
            }
        }
    }

    /// The member on `connection` was heard.
    pub(crate) fn record_contact(&mut self, slot: Slot, now: Time) {
        if let Link::Connected { last_received, .. } = &mut self.get_mut(slot).link {
            **last_received = now;
        }
    }
}
