//! Fault injection. Each kind of fault in the plan recurs at random intervals until the chaos phase
//! ends, and chooses its victim when it is due. The submodules implement the faults, grouped by the
//! component that they affect.

mod disk;
mod network;
mod process;
mod silent;

use plurix_protocol::Span;

use crate::event_queue::Event;
use crate::grouped_enum::grouped;
use crate::oracle::Result;
use crate::random::{Random, RandomStream};
use crate::server;
use crate::trace::Lane;
use crate::world::World;
pub(crate) use process::Cpu;

grouped! {
/// A kind of fault in a cluster or a team.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// Faults of the network between the stations and the leader.
    NETWORK {
        /// A connection breaks, and the frames in flight are lost.
        BreakLink,
        /// One direction of a connection stalls temporarily.
        StallLink,
        /// Some stations are temporarily partitioned from the leader in one direction.
        PartitionLeaderOneWay,
        /// Some stations are temporarily partitioned from the leader in both directions.
        PartitionLeader,
        /// A connection accepts frames but never delivers them.
        BlackHole,
        /// A connection breaks while a commit reply is in flight.
        LoseReply,
        /// A connection breaks while a commit request is in flight.
        LoseCommit,
        /// Latency temporarily varies widely, which reorders frames across connections.
        DelaySpike,
    }
    /// Faults of station processes, or of several machines together.
    PROCESS {
        /// A station's process is killed, and a successor takes over its station ID.
        CrashStation,
        /// A station or the leader crashes while a session is being opened or resumed.
        CrashOpening,
        /// A station crashes several times in quick succession.
        CrashLoop,
        /// Several stations crash simultaneously.
        CrashMany,
        /// The leader and some stations crash simultaneously.
        CrashWithLeader,
        /// A station is paused temporarily without being aware of it.
        FreezeStation,
        /// A station temporarily handles every event slowly.
        SlowStation,
        /// A clock changes its rate and may jump forward.
        SkewClock,
    }
    /// Faults of the leader's process and of its clients.
    LEADER {
        /// The leader's process is killed. The records that it appended survive.
        KillLeader,
        /// The leader's process is killed in the middle of a disk write.
        KillLeaderWriting,
        /// The leader's machine loses power, and with it any unsynced data.
        PowerFailure,
        /// The leader is paused temporarily without being aware of it.
        FreezeLeader,
        /// The leader temporarily handles every event slowly.
        SlowLeader,
        /// The leader is shut down gracefully.
        StopLeader,
        /// An operator stops the leader and rolls the heap back to a checkpoint, possibly one on a
        /// previously abandoned timeline.
        RollBack,
        /// A rogue client sends invalid messages to the leader.
        RogueClient,
    }
    /// Faults of the leader's disk.
    DISK {
        /// The disk temporarily has little or no space for new log segments.
        DiskFull,
        /// The leader is killed, and its successor finds the disk full.
        DiskFullAtStart,
        /// Log syncs fail temporarily.
        SyncError,
        /// No file can be created or replaced for a while.
        WriteError,
        /// The next log sync is slow.
        SlowSync,
        /// Bits of the log flip while the leader is down.
        FlipBits,
    }
    /// Faults that apply only to teams.
    TEAM {
        /// A connection between two stations of a team breaks. Both survive, but the team must
        /// re-form.
        BreakTeamLink,
        /// The connection on which a station uploads its checkpoint shard breaks.
        BreakCheckpointLink,
        /// A station aborts and notifies its team.
        GiveUp,
        /// A station receives a message from a peer that violates the protocol.
        ForgeMessage,
    }
    /// Faults of the shard stores, which may also occur while a team recovers.
    STORE {
        /// A store's process is killed, or its host loses power. It restarts with its disk.
        CrashStore,
        /// A host of stores vanishes with its disks, and may be replaced with an empty one.
        LoseStoreHost,
        /// A store is paused, often for longer than the failure timeout.
        PauseStore,
        /// A store's disk blocks all requests for a while, but the store keeps reporting.
        StallStore,
        /// A store's disk temporarily has little or no space.
        FillStore,
        /// A store temporarily cannot sync its shards.
        FailStoreSync,
        /// A bit of a shard file flips.
        CorruptShard,
        /// All copies of the newest shard are lost, and a station crashes.
        LoseShard,
        /// One of a store's connections breaks.
        BreakStoreLink,
        /// An operator drains a store.
        DrainStore,
    }
    /// Faults of teams that close no connection.
    SILENT {
        /// A station's host loses power.
        CrashHost,
        /// The leader's host vanishes, and another leader takes over its disk.
        CrashLeaderHost,
        /// A station is paused, often for longer than the failure timeout.
        PauseHost,
        /// A station is paused for much less than the failure timeout.
        PauseBriefly,
        /// All stations and the leader are paused for the same time.
        SuspendAll,
        /// A session, checkpoint connection or team link stays open, but never delivers again in
        /// one or both directions.
        HalfOpen,
        /// A station reaches neither the leader nor its peers for a while.
        IsolateHost,
        /// Two stations reach the leader but not each other, temporarily or permanently.
        PartitionPeers,
        /// Packets from one station to another are dropped, temporarily or permanently.
        PartitionOneWay,
    }
}
}

impl Fault {
    /// Returns the faults that apply to every cluster, whether or not its stations form a team.
    pub(crate) fn cluster_faults() -> Vec<Self> {
        [Self::NETWORK, Self::PROCESS, Self::LEADER, Self::DISK].concat()
    }
}

/// Pending faults that trigger at a critical point of the protocol.
#[derive(Debug, Default)]
pub(crate) struct ArmedFaults {
    /// Number of upcoming commit replies to drop by breaking their connection.
    replies: u32,
    /// Number of upcoming commit requests to drop by breaking their connection.
    commits: u32,
    /// Number of upcoming session handshakes during which one side crashes.
    openings: u32,
    /// The duration of the next sync.
    pub(crate) slow_sync: Option<Span>,
    /// The next leader rolls the heap back to the checkpoint that this random number selects.
    pub(crate) rollback: Option<u64>,
    /// Whether bits flip on the disk before the next leader starts.
    pub(crate) bit_rot: bool,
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
        if !self.faults_enabled() {
            return Ok(());
        }
        let mean = self.plan.faults.iter().find(|(kind, _)| *kind == fault);
        if let Some(&(_, mean)) = mean {
            let span = self.fault_schedule_rng.around(mean);
            self.queue.push(self.now + span, Event::Fault(fault));
        }
        let index = self.stats.next_fault(&self.mask);
        let Some(index) = index.filter(|_| self.team_allows(fault)) else {
            return Ok(());
        };
        self.note(format_args!("FAULT {index}: {fault:?}"));
        self.stats.count_fault(fault);
        let fault_rng = Random::nth(self.seed, RandomStream::Fault, index);
        let shared_rng = std::mem::replace(&mut self.rng, fault_rng);
        let result = self.inject(fault);
        self.rng = shared_rng;
        result
    }

    fn inject(&mut self, fault: Fault) -> Result<()> {
        if Fault::SILENT.contains(&fault) {
            match self.inject_silent_fault(fault) {
                Some(end) => self.team.liveness.failure(end),
                None => {
                    let ends = self.members.iter().map(|member| member.cpu.frozen_until);
                    let end = ends.fold(self.server.cpu.frozen_until, Ord::max);
                    self.team.liveness.delay(self.now, end);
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
            Fault::FreezeLeader => self.server.cpu.frozen_until = self.freeze_end(Lane::Leader),
            Fault::SlowLeader => self.server.cpu.slowdown = self.random_slowdown(500),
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
        self.begin_liveness_phase();
        self.note("FAULTS END");
        for connection in self.network.heal() {
            self.break_connection(connection);
        }
        self.armed_faults = ArmedFaults::default();
        self.repair_disk();
        self.server.cancel_kill();
        self.restore_file();
        self.server.cpu.heal();
        self.members.iter_mut().for_each(|it| it.cpu.heal());
        self.restore_clock_rates();
        (0..self.members.len()).for_each(|member| self.wake_workers(member));
    }
}
