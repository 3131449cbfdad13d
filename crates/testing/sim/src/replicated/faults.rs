//! Fault injection for replicated page servers: kills, power failures, pauses, partitions, disk
//! corruption and membership changes.

use plurix_protocol::Span;
use plurix_wire::server_membership::Role;

use super::{Event, Host, World};
use crate::random::{Random, RandomStream};

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    CorruptHeap,
    Remove,
    PowerFailure,
    PowerFailureOfAll,
    Freeze,
    Partition,
    BreakLink,
}

impl World {
    /// Injects a fault unless it is masked, and schedules the next one. The random parameters of a
    /// fault do not depend on which other faults are masked.
    pub(super) fn on_fault_due(&mut self) {
        if !self.faults_enabled {
            return;
        }
        let span = self.fault_schedule_rng.around(Span::from_millis(500));
        self.schedule_after(span, Event::Fault);
        let Some(index) = self.stats.next_fault(&self.mask) else {
            return;
        };
        let fault_rng = Random::nth(self.seed, RandomStream::Fault, index);
        let shared_rng = std::mem::replace(&mut self.rng, fault_rng);
        self.inject_random_fault();
        self.rng = shared_rng;
    }

    fn inject_random_fault(&mut self) {
        let count = self.hosts.len();
        let victim = match self.rng.chance(50) {
            true => self.rng.index(count),
            // Half of the faults target the leader.
            false => self.hosts.iter().position(Host::is_leader).unwrap_or(0),
        };
        let kind = match self.network_faults_only {
            true => 64 + self.rng.below(36),
            false => self.rng.below(100),
        };
        let fault = match kind {
            0..25 => Fault::Kill,
            25..30 => Fault::CorruptHeap,
            30..35 => Fault::Remove,
            35..45 => Fault::PowerFailure,
            45..49 => Fault::PowerFailureOfAll,
            49..64 => Fault::Freeze,
            64..90 => Fault::Partition,
            _ => Fault::BreakLink,
        };
        self.stats.count_fault(fault);
        self.note(format_args!("FAULT {fault:?} at server {victim}"));
        match fault {
            Fault::Kill => self.stop_server(victim, false),
            Fault::CorruptHeap | Fault::Remove if count <= 2 || !self.is_fully_replicated() => {}
            Fault::CorruptHeap => {
                self.stop_server(victim, false);
                self.hosts[victim].is_corrupt = true;
            }
            Fault::Remove => {
                self.change_membership(victim, false);
                let span = self.rng.around(Span::from_millis(800));
                self.schedule_after(span, Event::ChangeMembership(victim, true));
            }
            Fault::PowerFailure => self.stop_server(victim, true),
            Fault::PowerFailureOfAll => (0..count).for_each(|host| self.stop_server(host, true)),
            Fault::Freeze => {
                let host = &mut self.hosts[victim];
                host.frozen_until = self.now + self.rng.around(Span::from_millis(900));
                host.unavailable_until = host.unavailable_until.max(host.frozen_until);
            }
            Fault::Partition => self.partition(victim),
            Fault::BreakLink => {
                let other = self.rng.index(count);
                self.disconnect_servers(victim, other, false);
            }
        }
    }

    /// Returns whether every server is a voter with an intact heap. Only then may a server be
    /// removed or corrupted, because a server without a heap needs the others to elect a leader.
    pub(super) fn is_fully_replicated(&self) -> bool {
        let is_missing = |host: &Host| host.is_corrupt || host.is_removed;
        let leader = self.hosts.iter().find(|host| host.is_open());
        let replica = leader.and_then(Host::replica);
        let all_are_voters = replica.is_some_and(|replica| {
            let servers = replica.committed_servers();
            let voters = servers.all.iter().filter(|it| it.role == Role::Voter);
            // No server's log may end with an uncommitted membership change.
            let agrees = |host: &Host| host.replica().is_some_and(|it| it.servers() == servers);
            let is_settled = replica.is_membership_stable() && self.hosts.iter().all(agrees);
            is_settled && voters.count() == self.hosts.len()
        });
        all_are_voters && !self.hosts.iter().any(is_missing)
    }

    /// Asks the leader to add (`joins`) or remove a server.
    pub(super) fn change_membership(&mut self, server: usize, joins: bool) {
        let retry = || Event::ChangeMembership(server, joins);
        if joins && !self.faults_enabled && !self.is_quiescing {
            // Repeat the request, because the leader may have been deposed and would then drop it.
            self.schedule_after(Span::from_millis(500), retry());
        }
        let Some(leader) = self.hosts.iter().position(Host::is_open) else {
            if joins && self.faults_enabled {
                self.schedule_after(Span::from_millis(100), retry());
            }
            return;
        };
        let text = format_args!("membership change for server {server}, joins: {joins}");
        self.note(text);
        self.hosts[server].is_removed = !joins;
        if let Some(core) = &mut self.hosts[leader].core {
            core.change_servers(super::address(server), joins);
        }
    }

    /// Partitions a server from some or all of the others, possibly in one direction only.
    fn partition(&mut self, victim: usize) {
        // In runs with only network faults, a partition lasts long enough that some clients use a
        // new leader while others still use the old one.
        let mean_ms = if self.network_faults_only {
            3_000
        } else {
            1_200
        };
        let span = self.rng.around(Span::from_millis(mean_ms));
        let until = self.now + span;
        let choices = [[true, true], [true, true], [true, false], [false, true]];
        let directions = self.rng.pick(&choices);
        let percent = self.rng.pick(&[100, 100, 60]);
        let text = format_args!("server {victim} is partitioned for {span:?}, {directions:?}");
        self.note(text);
        for client in 0..self.clients.len() {
            // Also partition some clients, so that they move to another server instead of waiting.
            if self.rng.chance(50) {
                self.clients[client].partition_from(victim, until);
            }
        }
        for other in 0..self.hosts.len() {
            if other == victim || !self.rng.chance(percent) {
                continue;
            }
            let links = [(victim, other), (other, victim)];
            for (direction, is_blocked) in links.into_iter().zip(directions) {
                if is_blocked {
                    for host in [victim, other] {
                        let host = &mut self.hosts[host];
                        host.unavailable_until = host.unavailable_until.max(until);
                    }
                    self.partitions.insert(direction, until);
                    let arrival = self.arrivals.entry(direction).or_default();
                    *arrival = (*arrival).max(until);
                }
            }
        }
    }
}
