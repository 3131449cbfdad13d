//! Silent faults between the hosts of a team: directed partitions, and hosts that vanish.

use plurix_protocol::{ConnectionId, Time};

use super::{Network, Side};
use crate::trace::Lane;

const SIDES: [Side; 2] = [Side::Server, Side::Client];

impl Network {
    /// Drops the packets from one station to another until `until`. TCP retransmits them afterward.
    pub(crate) fn block(&mut self, from_to: [usize; 2], until: Time) {
        let end = self.blocks.entry(from_to).or_default();
        *end = until.max(*end);
    }

    /// When the last partition between two stations ends or has ended, in either direction.
    pub(crate) fn partitioned_until(&self, [one, other]: [usize; 2]) -> Option<Time> {
        let until = |from_to| self.blocks.get(&from_to).copied();
        until([one, other]).max(until([other, one]))
    }

    /// Whether any two stations are partitioned at `now`.
    pub(crate) fn has_partition(&self, now: Time) -> bool {
        self.blocks.values().any(|until| *until > now)
    }

    /// Whether any two stations are partitioned permanently.
    pub(crate) fn has_permanent_partition(&self) -> bool {
        self.blocks.values().any(|until| *until == Time(u64::MAX))
    }

    /// Returns the connection ends that a process has open.
    pub(crate) fn open_ends(&self, lane: Lane) -> Vec<(ConnectionId, Side)> {
        let ends = self.links.iter().filter_map(|(id, link)| {
            let is_open_here =
                |side: &Side| link.endpoints.at(*side) == lane && link.open[*side as usize];
            Some((*id, SIDES.into_iter().find(is_open_here)?))
        });
        ends.collect()
    }

    /// Silences a station's host: it sends nothing more, not even the close of a connection. Frames
    /// that are already in flight still arrive.
    pub(crate) fn vanish(&mut self, station: usize) {
        for (id, _) in self.open_ends(Lane::Station(station)) {
            SIDES.into_iter().for_each(|side| self.black_hole(id, side));
        }
        self.move_host(station);
    }

    /// Moves a station to another host, which ends all partitions between it and its peers.
    pub(crate) fn move_host(&mut self, station: usize) {
        self.blocks.retain(|pair, _| !pair.contains(&station));
    }
}
