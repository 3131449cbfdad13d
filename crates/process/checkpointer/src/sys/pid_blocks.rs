//! Chooses the ids of new processes and threads in the job's own PID namespace.
//!
//! Programs name temporary files after their ids, and share `/tmp` with other jobs. The kernel
//! keeps ids unique only within a namespace, so a job takes them from *blocks* that it reserves.
//! A reservation is a name in the abstract socket namespace. All users share those names, and the
//! kernel releases them however the job ends.
//!
//! Processes outside Plurix do not respect reservations. A job therefore also avoids the blocks in
//! which the host has processes, and those near the ids that the host is assigning.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::process::{PidfdFlags, pidfd_open};

use super::Pid;
use super::namespaces::set_last_pid;
use crate::procfs;

const BLOCK_IDS: Pid = 512;
/// Number of ids at the end of a block that are left for threads which fork concurrently.
const SPARE_IDS: Pid = 128;
/// The companion's own threads have the ids below this block.
const FIRST_BLOCK: Pid = 2;

/// The blocks of one job. Block `n` starts at the id `n * BLOCK_IDS`.
#[derive(Debug)]
pub(crate) struct PidBlocks {
    /// The `/proc` of the host's PID namespace.
    host_proc: File,
    block_count: Pid,
    /// The block from which the host has most recently been seen to assign an id.
    host_block: Pid,
    /// The block from which the job's namespace assigns ids.
    current: Pid,
    reservations: BTreeMap<Pid, UnixDatagram>,
}

impl PidBlocks {
    /// Examines the host. Call this before leaving its PID namespace.
    pub(super) fn new() -> io::Result<Self> {
        let pid_max = fs::read_to_string("/proc/sys/kernel/pid_max")?;
        let pid_max: Pid = pid_max.trim().parse().map_err(io::Error::other)?;
        Ok(Self {
            host_proc: File::open("/proc")?,
            block_count: pid_max / BLOCK_IDS,
            host_block: std::process::id() as Pid / BLOCK_IDS,
            current: FIRST_BLOCK,
            reservations: BTreeMap::new(),
        })
    }

    /// Returns whether the job must [`advance`](Self::advance) after it has created `child`,
    /// because its block is used up, or because the host's ids are approaching it.
    pub(crate) fn must_advance_after(&mut self, child: Pid) -> bool {
        if let Some(id) = self.id_on_host(child) {
            self.host_block = id / BLOCK_IDS;
        }
        let is_used_up = (child + SPARE_IDS) / BLOCK_IDS != self.current;
        is_used_up || self.is_near_host(self.current)
    }

    /// Makes the kernel assign ids from another block, and returns the first of them. Only that
    /// block and those with the job's `live_ids` stay reserved.
    pub(crate) fn advance(&mut self, live_ids: impl Iterator<Item = Pid>) -> io::Result<Pid> {
        self.reserve_only_blocks_of(live_ids);
        self.current = self.reserve_new_block();
        let first_id = self.current * BLOCK_IDS;
        set_last_pid(first_id - 1)?;
        Ok(first_id)
    }

    /// Reserves the blocks that contain `ids`, if possible, and releases all others.
    fn reserve_only_blocks_of(&mut self, ids: impl Iterator<Item = Pid>) {
        let occupied = BTreeSet::from_iter(ids.map(|id| id / BLOCK_IDS));
        self.reservations
            .retain(|block, _| occupied.contains(block));
        for block in occupied {
            // A failure is tolerated: another job may have reserved the block of a restored id.
            self.try_reserve(block);
        }
    }

    /// Reserves the best free block, and returns it. If the host has more jobs than blocks, some
    /// must share one, so the result is then a block that another job may be using.
    fn reserve_new_block(&mut self) -> Pid {
        let candidates = self.blocks_by_preference();
        for &block in &candidates {
            if self.try_reserve(block) {
                return block;
            }
        }
        candidates.first().copied().unwrap_or(FIRST_BLOCK)
    }

    /// Returns the blocks that the host is not approaching, starting with those in which it has the
    /// fewest processes. Among equals, the first is random, so that ids are not soon used again.
    fn blocks_by_preference(&self) -> Vec<Pid> {
        let mut process_counts = BTreeMap::new();
        for id in procfs::ids_in(procfs::path_of(&self.host_proc)) {
            *process_counts.entry(id / BLOCK_IDS).or_insert(0_u32) += 1;
        }
        let mut blocks = Vec::from_iter(FIRST_BLOCK..self.block_count);
        blocks.retain(|block| !self.is_near_host(*block));
        let random_number = RandomState::new().hash_one(()) as usize;
        let rotation = random_number % blocks.len().max(1);
        blocks.rotate_left(rotation);
        // The sort is stable, so it preserves the rotation. `None` (no processes) sorts first.
        blocks.sort_by_key(|block| process_counts.get(block));
        blocks
    }

    /// Returns whether `block` is within a sixteenth of all ids from the host's latest. Ids wrap
    /// around.
    fn is_near_host(&self, block: Pid) -> bool {
        let distance = (block - self.host_block).abs();
        distance.min(self.block_count - distance) <= self.block_count / 16
    }

    /// Reserves `block`. Returns `false` if any job has it already, including this one.
    fn try_reserve(&mut self, block: Pid) -> bool {
        let name = SocketAddr::from_abstract_name(format!("plurix-pids-{block}"));
        let Ok(socket) = name.and_then(|name| UnixDatagram::bind_addr(&name)) else {
            return false;
        };
        self.reservations.insert(block, socket);
        true
    }

    /// Returns the id that the job's process `pid` has on the host, or `None` for a thread.
    fn id_on_host(&self, pid: Pid) -> Option<Pid> {
        let pidfd = pidfd_open(rustix::process::Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        // Each instance of `/proc` describes a pidfd with the id in its own namespace.
        let info = format!("self/fdinfo/{}", pidfd.as_raw_fd());
        let info = fs::read_to_string(procfs::path_of(&self.host_proc).join(info)).ok()?;
        Some(procfs::field(&info, "Pid", 10)? as Pid)
    }
}
