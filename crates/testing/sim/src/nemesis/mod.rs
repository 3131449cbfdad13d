//! Fault injection. Each kind of fault in the plan recurs at random intervals until the chaos phase
//! ends, and chooses its victim when it is due. The submodules implement the faults, grouped by the
//! component that they affect.

mod disk;
mod network;
mod process;
mod silent;

use plurix_protocol::Time;

use crate::event_queue::Event;
use crate::named_enum::named;
use crate::oracle::Result;
use crate::random::{Random, RandomStream};
use crate::server;
use crate::trace::{EntryKind, Lane};
use crate::world::World;
pub(crate) use network::ArmedFaults;
pub(crate) use process::Slowdown;

named! {
/// A kind of fault. Its name appears in the trace and the summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Fault {
    /// Faults of the network between the stations and the leader.
    NETWORK {
        /// A connection breaks, and the frames in flight are lost.
        BreakLink = "cut-link",
        /// One direction of a connection stalls temporarily.
        StallLink = "stall-link",
        /// Some stations are temporarily partitioned from the leader in one direction.
        PartitionLeaderOneWay = "partition-leader-one-way",
        /// Some stations are temporarily partitioned from the leader in both directions.
        PartitionLeader = "partition-leader",
        /// A connection accepts frames but never delivers them.
        BlackHole = "black-hole",
        /// A connection breaks while a commit reply is in flight.
        LoseReply = "lose-reply",
        /// A connection breaks while a commit request is in flight.
        LoseCommit = "lose-commit",
        /// Latency temporarily varies widely, which reorders frames across connections.
        DelaySpike = "delay-spike",
    }
    /// Faults of station processes, or of several machines together.
    PROCESS {
        /// A station's process is killed, and a successor takes over its station ID.
        CrashStation = "crash-station",
        /// A station or the leader crashes while a session is being opened or resumed.
        CrashOpening = "crash-opening",
        /// A station crashes several times in quick succession.
        CrashLoop = "crash-loop",
        /// Several stations crash simultaneously.
        CrashMany = "crash-many",
        /// The leader and some stations crash simultaneously.
        CrashWithLeader = "crash-with-leader",
        /// A station is paused temporarily without being aware of it.
        FreezeStation = "freeze-station",
        /// A station temporarily handles every event slowly.
        SlowStation = "slow-station",
        /// A clock changes its rate and may jump forward.
        SkewClock = "skew-clock",
    }
    /// Faults of the leader's process and of its clients.
    LEADER {
        /// The leader's process is killed. The records that it appended survive.
        KillLeader = "kill-leader",
        /// The leader's process is killed in the middle of a disk write.
        KillLeaderWriting = "kill-leader-writing",
        /// The leader's machine loses power, and with it any unsynced data.
        PowerFailure = "power-cut",
        /// The leader is paused temporarily without being aware of it.
        FreezeLeader = "freeze-leader",
        /// The leader temporarily handles every event slowly.
        SlowLeader = "slow-leader",
        /// The leader is shut down gracefully.
        StopLeader = "stop-leader",
        /// An operator stops the leader and rolls the heap back to a checkpoint, possibly one on a
        /// previously abandoned timeline.
        RollBack = "roll-back",
        /// A rogue client sends invalid messages to the leader.
        RogueClient = "rogue-client",
    }
    /// Faults of the leader's disk.
    DISK {
        /// The disk temporarily has little or no space for new log segments.
        DiskFull = "disk-full",
        /// The leader is killed, and its successor finds the disk full.
        DiskFullAtStart = "disk-full-at-start",
        /// Log syncs fail temporarily.
        SyncError = "sync-error",
        /// No file can be created or replaced for a while.
        WriteError = "write-error",
        /// The next log sync is slow.
        SlowSync = "slow-sync",
        /// Bits of the log flip while the leader is down.
        FlipBits = "flip-bits",
    }
    /// Faults that apply only to teams.
    TEAM {
        /// A connection between two stations of a team breaks. Both survive, but the team must
        /// re-form.
        BreakTeamLink = "cut-team-link",
        /// The connection on which a station uploads its checkpoint shard breaks.
        BreakCheckpointLink = "cut-checkpoint-link",
        /// A station aborts and notifies its team.
        GiveUp = "give-up",
        /// A station receives a message from a peer that violates the protocol.
        ForgeMessage = "forge-message",
    }
    /// Faults of the shard stores, which may also occur while a team recovers.
    STORE {
        /// A store's process is killed, or its host loses power. It restarts with its disk.
        CrashStore = "crash-store",
        /// A host of stores vanishes with its disks, and may be replaced with an empty one.
        LoseStoreHost = "lose-store-host",
        /// A store is paused, often for longer than the failure timeout.
        PauseStore = "pause-store",
        /// A store's disk blocks all requests for a while, but the store keeps reporting.
        StallStore = "stall-store",
        /// A store's disk temporarily has little or no space.
        FillStore = "store-full",
        /// A store temporarily cannot sync its shards.
        FailStoreSync = "store-sync-error",
        /// A bit of a shard file flips.
        CorruptShard = "corrupt-shard",
        /// All copies of the newest shard are lost, and a station crashes.
        LoseShard = "lose-shard",
        /// One of a store's connections breaks.
        BreakStoreLink = "cut-store-link",
        /// An operator drains a store.
        DrainStore = "drain-store",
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
        /// Two stations reach the leader but not each other, temporarily or permanently.
        PartitionPeers = "partition-peers",
        /// Packets from one station to another are dropped, temporarily or permanently.
        PartitionOneWay = "partition-peers-one-way",
    }
}
}

impl Fault {
    /// Returns the faults that apply to every cluster, whether or not its stations form a team.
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

    /// Injects a fault unless it is masked, and schedules the next one of its kind. The time and
    /// the random parameters of a fault do not depend on which other faults are masked.
    pub(crate) fn on_fault_due(&mut self, fault: Fault) -> Result<()> {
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
        if !self.mask.has_fault(index) || !self.team_allows(fault) {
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
                self.record(EntryKind::Frozen { lane, until }, "");
            }
        }
        result
    }

    /// Returns the time until which each process is frozen.
    fn freeze_deadlines(&self) -> Vec<(Lane, Time)> {
        let members = self.members.iter().enumerate();
        members
            .map(|(index, member)| (Lane::Station(index), member.frozen_until))
            .chain([(Lane::Leader, self.server.frozen_until)])
            .collect()
    }

    fn inject(&mut self, fault: Fault) -> Result<()> {
        if Fault::SILENT.contains(&fault) {
            match self.inject_silent_fault(fault) {
                Some(end) => self.team.liveness.failure(end),
                None => {
                    let deadlines = self.freeze_deadlines().into_iter();
                    let end = deadlines.map(|(_, until)| until).max();
                    self.team.liveness.delay(self.now, end.unwrap_or_default());
                }
            }
            return Ok(());
        }
        if Fault::STORE.contains(&fault) {
            self.inject_store_fault(fault);
            return Ok(());
        }
        self.team.liveness.failure(self.now);
        match fault {
            Fault::KillLeader => self.end_leader(server::ExitCause::Kill),
            Fault::KillLeaderWriting => {
                let steps = self.rng.log_uniform(1..256);
                self.server.kill_after(steps);
            }
            Fault::PowerFailure => {
                self.end_leader(server::ExitCause::PowerFailure);
                // End the team's epoch, because heap state that its stations observed may be lost.
                // In seeds with silent faults, the stations must detect this themselves.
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

    /// Ends fault injection and repairs the network, the disk, the clocks, and frozen or slow
    /// processes.
    pub(crate) fn heal(&mut self) {
        self.faults_enabled = false;
        self.begin_liveness_phase();
        self.record(EntryKind::Healed, "");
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
