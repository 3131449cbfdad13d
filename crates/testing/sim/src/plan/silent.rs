//! The team seeds with silent faults: hosts and links that fail without closing a connection.
//!
//! These seeds have a realistic failure timeout, and their stations learn of failures only through
//! the protocol. Everything here is drawn from its own random stream, after the rest of the plan.

use plurix_protocol::Span;

use super::Plan;
use crate::library;
use crate::nemesis::Fault;
use crate::random::{Random, RandomStream};

/// One seed in this many has silent faults, unless its stations share a host.
const SILENT_EVERY: u64 = 3;
/// Slowest link, in nanoseconds per byte. The simulator delivers whole frames only, so the longest
/// frame must take much less than the failure timeout.
const SLOW_NS_MAX: u64 = 200;

/// The silent faults of one seed.
#[derive(Debug, Clone)]
pub(crate) struct SilentPlan {
    pub(crate) failure_timeout: Span,
    /// Mean time that workers compute after each barrier. If it is not zero, the job lasts several
    /// failure timeouts, so that it is still running while a fault is being detected.
    pub(crate) phase: Span,
    /// The remaining faults, in reverse order. Each is injected after its delay, which counts from
    /// the previous fault or from the start of the team's epoch.
    pub(crate) faults: Vec<(Span, Fault)>,
}

impl Plan {
    /// Adds silent crashes to a cluster whose stations claim and run tasks. The ordinary fault mix
    /// already has the other silent faults: pauses, half-open connections and one-way partitions.
    pub(super) fn add_silent_crashes(&mut self, seed: u64) {
        let runs_tasks = self.library == Some(library::Kind::Tasks);
        if runs_tasks && seed.is_multiple_of(SILENT_EVERY) {
            self.set_fault(Fault::CrashHost, Span(2 * self.leader.failure_timeout.0));
        }
    }

    /// Decides whether the team of this seed suffers silent faults, and draws those faults.
    pub(super) fn draw_silent_faults(&mut self, seed: u64) {
        if !seed.is_multiple_of(SILENT_EVERY) {
            return;
        }
        let random = &mut Random::nth(seed, RandomStream::Team, 14);
        let timeout = Span::from_millis(random.within(200..400));
        let heartbeat = Span(timeout.0 / 8);
        (self.leader.failure_timeout, self.leader.resume_timeout) = (timeout, timeout);
        self.leader.heartbeat_interval = heartbeat;
        self.station.heartbeat_interval = heartbeat;
        self.station.leader_timeout = timeout;
        self.network.slow_ns_per_byte = self.network.slow_ns_per_byte.min(SLOW_NS_MAX);
        if let Some(buffer) = &mut self.team.checkpoints.buffer {
            // As in the library, only a fault stalls an upload for this long.
            buffer.stall_timeout = Span(timeout.0 * 3 / 2);
        }

        // Swarm testing: some seeds have a single kind of fault.
        let mut kinds = Fault::SILENT.to_vec();
        kinds.extend([Fault::PartitionLeaderOneWay, Fault::PartitionLeader]);
        let is_single = random.chance(40);
        if is_single {
            kinds = vec![random.pick(&kinds)];
        }
        let phase = Span(timeout.0 / 4 * random.pick(&[0, 0, 1, 4]));
        let delay_us_max = 20_000 + 2 * phase.0 / 1_000;
        let count = random.pick(&[1, 2, 4, 8]);
        let fault = |_| {
            let min_us = random.pick(&[5, delay_us_max / 8]);
            let delay = Span::from_micros(random.log_uniform(min_us..delay_us_max));
            (delay, random.pick(&kinds))
        };
        let faults = (0..count).map(fault).collect();

        // Keep only these ordinary faults. The others end the team's epoch without any station
        // detecting a failure, or stall the team for a time that the liveness oracles cannot bound.
        let compatible = [
            Fault::BreakCheckpointLink,
            Fault::BreakTeamLink,
            Fault::CrashStation,
            Fault::KillLeader,
            Fault::PowerFailure,
        ];
        let is_compatible = |fault: Fault| !is_single && compatible.contains(&fault);
        let timed_faults = &mut self.team.timed_faults;
        timed_faults.retain(|(_, fault)| is_compatible(*fault));
        for (_, fault) in &mut self.team.checkpoints.triggers {
            if !is_compatible(*fault) || random.chance(50) {
                *fault = random.pick(&kinds);
            }
        }
        self.team.silent = Some(SilentPlan {
            failure_timeout: timeout,
            phase,
            faults,
        });
    }
}
