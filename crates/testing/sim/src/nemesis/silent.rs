//! Silent faults of teams: no connection is closed, and no station is notified.

use plurix_protocol::{Span, Time};

use super::Fault;
use crate::event_queue::Event;
use crate::network::Side;
use crate::server::ExitCause;
use crate::trace::Lane;
use crate::world::World;

impl World {
    /// Injects one of [`Fault::SILENT`]. Returns when the fault ends, or `None` if the fault must
    /// not trigger recovery at all.
    pub(super) fn inject_silent_fault(&mut self, fault: Fault) -> Option<Time> {
        let timeout = self.plan.leader.failure_timeout;
        let count = self.members.len() as u64;
        let host = self.rng.below(count) as usize;
        let other = (host + 1 + self.rng.below(count.max(2) - 1) as usize) % count as usize;
        let mean = Span(timeout.0 / 2 * self.rng.pick(&[1, 2, 8]));
        let until = self.now + self.rng.around(mean);
        match fault {
            Fault::CrashHost => self.crash_host(host),
            Fault::CrashLeaderHost => {
                for connection in self.network.open_connections(Side::Server) {
                    self.network.black_hole(connection, Side::Client);
                }
                let end = self.rng.pick(&[ExitCause::Kill, ExitCause::PowerFailure]);
                self.end_leader(end);
            }
            Fault::HalfOpen => {
                let connections = self.network.open_ends(Lane::Station(host));
                if let Some((connection, _)) = self.rng.pick_any(&connections) {
                    let both = [Side::Server, Side::Client];
                    for side in self.rng.pick(&[&both[..1], &both[1..], &both]) {
                        self.network.black_hole(connection, *side);
                    }
                }
            }
            Fault::PauseBriefly => {
                let until = self.now + self.rng.around(Span(timeout.0 / 8));
                let was_paused = self.members[host].cpu.frozen_until > self.now;
                self.pause(host, until);
                return was_paused.then_some(until);
            }
            Fault::SuspendAll => {
                let was_paused = self.members.iter().any(|it| it.cpu.frozen_until > self.now);
                (0..self.members.len()).for_each(|host| self.pause(host, until));
                self.server.cpu.frozen_until = self.server.cpu.frozen_until.max(until);
                return was_paused.then_some(until);
            }
            Fault::PauseHost => {
                self.pause(host, until);
                self.may_replace(host, until);
                return Some(until);
            }
            Fault::IsolateHost => {
                let both = [Side::Server, Side::Client];
                self.network.partition(&[host], &both, until);
                for other in 0..self.members.len() {
                    self.network.block([host, other], until);
                    self.network.block([other, host], until);
                }
                self.team.note_partition();
                self.may_replace(host, until);
                return Some(until);
            }
            _ => {
                self.team.note_partition();
                // A permanent partition ends when one of the two stations moves to another host.
                let is_permanent = self.rng.chance(50);
                let end = if is_permanent { Time(u64::MAX) } else { until };
                self.network.block([host, other], end);
                if fault == Fault::PartitionPeers {
                    self.network.block([other, host], end);
                }
                self.note(format_args!("from {host} to {other}, until {end:?}"));
                return Some(if is_permanent { self.now } else { until });
            }
        }
        Some(self.now)
    }

    fn pause(&mut self, host: usize, until: Time) {
        let cpu = &mut self.members[host].cpu;
        cpu.frozen_until = cpu.frozen_until.max(until);
        self.note_at(Lane::Station(host), format_args!("pauses until {until:?}"));
    }

    /// With a probability of one half, schedules a spare host to take over after the cluster has
    /// removed the station. The old host then returns at `until`, unaware of its removal.
    fn may_replace(&mut self, host: usize, until: Time) {
        let removed = self.now + Span(self.plan.leader.failure_timeout.0 / 2 * 3);
        if self.rng.chance(50) && removed < until {
            self.queue.push(removed, Event::Replace(host, until));
        }
    }

    /// Simulates a power failure of a station's host. The station restarts on another host.
    pub(crate) fn crash_host(&mut self, host: usize) {
        self.note(format_args!("the host of station {host} vanishes"));
        self.network.vanish(host);
        self.crash_member(host);
    }
}
