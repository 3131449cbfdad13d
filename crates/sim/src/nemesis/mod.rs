//! What breaks: each fault strikes again and again until faults end, and picks its victim when its
//! time has come. Its strokes are beside, by what they hit.

mod disk;
mod network;
mod process;
mod silent;

use plurix_protocol::Time;

use crate::event_queue::Event;
use crate::named_enum::named;
use crate::oracle::Violation;
use crate::random::{Random, RandomStream};
use crate::server;
use crate::trace::{EntryKind, Lane};
use crate::world::World;
pub(crate) use network::ArmedFaults;
pub(crate) use process::Slowdown;

named! {
/// A kind of fault, by the name under which the trace shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Fault {
    /// What breaks between stations and the leader.
    NETWORK {
        /// A connection is lost with all that is under way.
        CutLink = "cut-link",
        /// Nothing arrives in one direction of a connection for a while.
        StallLink = "stall-link",
        /// Nothing passes between some stations and the leader in one direction for a while.
        PartitionLeaderOneWay = "part-one-way",
        /// Nothing passes between some stations and the leader for a while.
        PartitionLeader = "part-both-ways",
        /// A connection accepts what is sent and never delivers it.
        BlackHole = "black-hole",
        /// A connection is cut when the answer to a commit is under way.
        LoseReply = "lose-answer",
        /// A connection is cut when a request to commit is under way.
        LoseCommit = "lose-commit",
        /// The delays of all links vary widely for a while, so that they overtake each other.
        DelaySpike = "squall",
    }
    /// What breaks in stations, or at several machines.
    PROCESS {
        /// A station's process is killed; a successor takes its number.
        CrashStation = "crash-station",
        /// A station or the leader dies while a session is opened or resumed.
        CrashOpening = "crash-opening",
        /// A station crashes several times in short order.
        CrashLoop = "crash-loop",
        /// Several stations crash at once.
        CrashMany = "crash-many",
        /// The leader and some stations crash at once.
        CrashWithLeader = "crash-with-leader",
        /// A station stops for a while and knows nothing of it.
        FreezeStation = "freeze-station",
        /// Each event at a station takes some time for a while.
        SlowStation = "slow-station",
        /// A clock runs too fast or too slow from now on, and may leap ahead.
        SkewClock = "skew-clock",
    }
    /// What breaks in the leader, and who talks to it.
    LEADER {
        /// The leader's process is killed; what it appended is there for the next one.
        KillLeader = "kill-leader",
        /// The leader's process is killed in the middle of what it writes.
        KillLeaderWriting = "kill-leader-writing",
        /// The leader's machine loses power, and what was not synced.
        PowerCut = "power-cut",
        /// The leader stops for a while and knows nothing of it.
        FreezeLeader = "freeze-leader",
        /// Each event at the leader takes some time for a while.
        SlowLeader = "slow-leader",
        /// The leader is asked to end in order.
        StopLeader = "stop-leader",
        /// An operator ends the leader and takes the heap back to a checkpoint, be it one of what was
        /// abandoned before.
        RollBack = "go-back",
        /// Somebody who is no station says to the leader what no station would.
        RogueClient = "stranger",
    }
    /// What breaks on the leader's disk.
    DISK {
        /// There is little or no room for further segments of the log for a while.
        DiskFull = "disk-full",
        /// The leader is killed, and its successor finds the disk full.
        DiskFullAtStart = "disk-full-at-start",
        /// Syncs of the log fail for a while.
        SyncError = "sync-error",
        /// No file can be created or replaced for a while.
        WriteError = "write-error",
        /// The next sync of the log takes long.
        SlowSync = "slow-sync",
        /// Bits of the log flip while the leader is down.
        FlipBits = "flip-bits",
    }
    /// What breaks in teams alone.
    TEAM {
        /// A connection between stations of a team breaks. They live, and the team does not.
        CutTeamLink = "part-team",
        /// The connection breaks on which a station of a team hands over its part of a line.
        CutCheckpointLink = "break-line",
        /// A station gives up, and tells its team.
        GiveUp = "give-up",
        /// Somebody says to a station of his team what nobody may say.
        ForgeMessage = "forge-message",
    }
    /// Faults of teams that close no connection.
    SILENT {
        /// A station's host loses power.
        CrashHost = "silent-crash",
        /// The leader's host vanishes, and another leader takes over its disk.
        CrashLeaderHost = "silent-leader-crash",
        /// A station is paused, often for longer than the failure timeout.
        PauseHost = "pause",
        /// A station is paused for much less than the failure timeout.
        PauseBriefly = "brief-pause",
        /// All stations and the leader are paused for the same time.
        SuspendAll = "suspend-all",
        /// A session, checkpoint connection or team link stays open, but never delivers again in
        /// one or both directions.
        HalfOpen = "half-open",
        /// A station reaches neither the leader nor its peers for a while.
        IsolateHost = "isolate-host",
        /// Two stations reach the leader but not each other, for a while or for good.
        PartitionPeers = "partition-peers",
        /// Packets from one station to another are dropped, for a while or for good.
        PartitionOneWay = "partition-peers-one-way",
    }
}
}

impl Fault {
    /// Those that any stations may meet.
    pub(crate) fn cluster_faults() -> Vec<Self> {
        [Self::NETWORK, Self::PROCESS, Self::LEADER, Self::DISK].concat()
    }
}

impl World {
    /// Schedules the first fault of each kind.
    pub(crate) fn schedule_faults(&mut self) {
        for (fault, mean) in self.plan.faults.clone() {
            let span = self.fault_schedule_rng.around(mean);
            self.queue.push(self.now + span, Event::Fault(fault));
        }
    }

    /// A fault's time has come. When strokes come, and what each draws, does not depend on which
    /// of the others are masked out.
    pub(crate) fn on_fault_due(&mut self, fault: Fault) -> Result<(), Violation> {
        if !self.faults_enabled {
            return Ok(());
        }
        let mean = self.plan.faults.iter().find(|(kind, _)| *kind == fault);
        if let Some(&(_, mean)) = mean {
            let span = self.fault_schedule_rng.around(mean);
            self.queue.push(self.now + span, Event::Fault(fault));
        }
        let index = self.fault_count;
        self.fault_count += 1;
        if !self.mask.has_fault(index) || self.is_team_restarting() {
            return Ok(());
        }
        self.record(EntryKind::Fault { index }, format_args!("{}", fault.name()));
        self.stats.faults += 1;
        *self.stats.faults_by_kind.entry(fault.name()).or_default() += 1;
        let fault_rng = Random::new(self.seed, RandomStream::Fault(index));
        let shared_rng = std::mem::replace(&mut self.rng, fault_rng);
        let frozen = self.freeze_deadlines();
        let result = self.inject(fault);
        self.rng = shared_rng;
        for ((lane, before), (_, until)) in frozen.into_iter().zip(self.freeze_deadlines()) {
            if until > before {
                self.record(EntryKind::Frozen { lane, until }, format_args!(""));
            }
        }
        result
    }

    /// Until when each process is frozen.
    fn freeze_deadlines(&self) -> Vec<(Lane, Time)> {
        let members = self.members.iter().enumerate();
        members
            .map(|(index, member)| (Lane::Station(index), member.frozen_until))
            .chain([(Lane::Leader, self.server.frozen_until)])
            .collect()
    }

    fn inject(&mut self, fault: Fault) -> Result<(), Violation> {
        if Fault::SILENT.contains(&fault) {
            match self.inject_silent_fault(fault) {
                Some(end) => self.team.liveness.failure(end),
                None => {
                    let end = self
                        .freeze_deadlines()
                        .into_iter()
                        .map(|(_, until)| until)
                        .max();
                    self.team.liveness.delay(self.now, end.unwrap_or_default());
                }
            }
            return Ok(());
        }
        self.team.liveness.failure(self.now);
        match fault {
            Fault::KillLeader => self.end_leader(server::ExitCause::Kill),
            Fault::KillLeaderWriting => {
                let steps = self.rng.log_uniform(1..256);
                self.server.kill_after(steps);
            }
            Fault::PowerCut => {
                self.end_leader(server::ExitCause::PowerCut);
                // What its stations have seen of the heap may be gone.
                if !self.has_silent_faults() {
                    self.end_team();
                }
            }
            Fault::FreezeLeader => self.server.frozen_until = self.now + self.freeze_duration(),
            Fault::SlowLeader => self.server.slowdown = self.random_slowdown(500),
            Fault::StopLeader => return self.stop_leader(),
            Fault::RollBack => return self.request_rollback(),
            Fault::RogueClient => return self.connect_rogue_client(),
            _ if Fault::NETWORK.contains(&fault) => self.inject_network_fault(fault),
            _ if Fault::PROCESS.contains(&fault) => self.inject_process_fault(fault),
            _ if Fault::TEAM.contains(&fault) => return self.inject_team_fault(fault),
            _ => self.inject_disk_fault(fault),
        }
        Ok(())
    }

    /// Ends all faults: whatever is down comes back, whatever is slow is quick again.
    pub(crate) fn heal(&mut self) {
        self.faults_enabled = false;
        self.begin_liveness_phase();
        self.record(EntryKind::Healed, format_args!(""));
        for connection in self.network.heal() {
            self.break_connection(connection);
        }
        self.armed_faults = ArmedFaults::default();
        self.repair_disk();
        self.server.cancel_kill();
        self.restore_file();
        self.server.slow_sync = None;
        self.server.pending_bit_rot = false;
        self.server.pending_rollback = None;
        self.server.frozen_until = Time(0);
        self.server.slowdown = Slowdown::default();
        for member in &mut self.members {
            member.frozen_until = Time(0);
            member.slowdown = Slowdown::default();
        }
        self.restore_clock_rates();
        (0..self.members.len()).for_each(|member| self.wake_workers(member));
    }
}
