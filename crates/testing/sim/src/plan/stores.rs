//! The shard stores of a team run: their hosts, their timing and their faults.

use std::ops::Range;

use plurix_wire::{Compression, HostId};

use super::Plan;
use crate::nemesis::Fault;
use crate::random::Random;

/// The shard stores of one seed. There are none if the team takes no checkpoints.
#[derive(Debug, Clone, Default)]
pub(crate) struct StorePlan {
    /// The host of each store. Station `n` runs on host `n`.
    pub(crate) hosts: Vec<HostId>,
    pub(crate) compression: Compression,
    /// Time between two reports of a busy store, in microseconds.
    pub(crate) report_us: Range<u64>,
    /// Whether the first store runs in the leader's process and therefore ends with it.
    pub(crate) shares_leader_process: bool,
    /// Whether faults may destroy the last copy of a shard.
    pub(crate) may_lose_shards: bool,
    /// The remaining faults, in reverse order.
    pub(crate) faults: Vec<Fault>,
    /// Percentage of the starts and ends of uploads that trigger the next fault.
    pub(crate) upload_fault_percent: u64,
    /// Percentage of team failures and shard reads that trigger the next fault.
    pub(crate) recovery_fault_percent: u64,
    /// Percentage of shard copies that trigger the next fault.
    pub(crate) copy_fault_percent: u64,
}

impl Plan {
    /// Draws the shard stores and the published pages of a team that takes checkpoints.
    pub(super) fn draw_stores(&mut self, random: &mut Random) {
        if self.team.checkpoints.phase_ends.is_empty() {
            return;
        }
        self.leader.replicas = random.pick(&[1, 2, 2, 2, 3]);
        let count = random.pick(&[1, 2, 3, 3, 4, 5]);
        let shared_percent = random.pick(&[0, 0, 50]);
        let host = |index| match random.chance(shared_percent) {
            true => HostId(random.below(index + 1)),
            false => HostId(index),
        };
        let hosts = (0..count).map(host).collect();
        let regions = self.team.regions.iter().map(|region| region.range);
        self.team.checkpoints.published = regions.filter(|_| random.chance(30)).collect();

        let is_silent = self.team.silent.is_some();
        let may_lose_shards = is_silent && random.chance(20);
        let mut kinds = Fault::STORE.to_vec();
        kinds.retain(|fault| *fault != Fault::LoseShard || may_lose_shards);
        kinds.extend([Fault::LoseStoreHost, Fault::KillLeader, Fault::PowerFailure]);
        if random.chance(30) {
            kinds = vec![random.pick(&kinds)];
        }
        if may_lose_shards {
            kinds.extend(vec![Fault::LoseShard; kinds.len() / 2]);
        }
        let faults = random.pick(&[0, 1, 2, 4, 8]);
        self.team.stores = StorePlan {
            hosts,
            compression: random.pick(&[Compression::None, Compression::Lz4]),
            report_us: random.pick(&[100..1_000, 1_000..10_000, 10_000..50_000]),
            shares_leader_process: random.chance(50),
            may_lose_shards,
            faults: (0..faults).map(|_| random.pick(&kinds)).collect(),
            upload_fault_percent: random.pick(&[0, 3, 15]),
            recovery_fault_percent: random.pick(&[0, 10, 50]),
            copy_fault_percent: random.pick(&[0, 20, 60]),
        };
    }
}
