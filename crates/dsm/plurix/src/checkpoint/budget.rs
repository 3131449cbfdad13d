//! The memory that a checkpoint may use for copies of pages.

use plurix_sys::cgroup::{available_memory, memory_limit};

use super::CheckpointPolicy;

/// The reserve covers the upload's buffers, and what each core can allocate before it is paused.
const RESERVE_BYTES: u64 = 96 << 20;
const RESERVE_BYTES_PER_CORE: u64 = 16 << 20;

/// A division of the memory that is available to the host and to its cgroup.
#[derive(Debug, Clone, Copy)]
pub struct MemoryBudget {
    /// Maximum number of bytes for copies.
    pub bytes: u64,
    /// Number of bytes that remain available if the copies have that size.
    pub floor: u64,
    /// The minimum of `floor`, below which an OOM kill is near.
    pub reserve: u64,
}

impl MemoryBudget {
    /// Divides the memory that is available now to a job with `resident` bytes on this host.
    /// Room for its `peak` remains, because one system call can allocate any amount.
    #[must_use]
    pub fn measure(policy: CheckpointPolicy, resident: u64, peak: u64) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, |it| it.get() as u64);
        let reserve = RESERVE_BYTES + cores * RESERVE_BYTES_PER_CORE;
        let spare = available_memory().saturating_sub(reserve);
        let mut bytes = spare.saturating_sub(peak.saturating_sub(resident));
        bytes = bytes.min(u64::from(policy.buffer_kib) << 10);
        if let Some(allocation) = slurm_allocation()
            && memory_limit().is_none_or(|it| it > allocation)
        {
            // Slurm may kill the job for the sum of its resident sets, which a fork doubles.
            bytes = bytes.min(allocation.saturating_sub(resident + peak + reserve));
        }
        let floor = reserve + spare - bytes;
        Self {
            bytes,
            floor,
            reserve,
        }
    }
}

/// Returns the number of bytes that Slurm has assigned to the job on this host.
fn slurm_allocation() -> Option<u64> {
    let number = |name| std::env::var(name).ok()?.parse::<u32>().ok().map(u64::from);
    let by_cpu = || Some(number("SLURM_MEM_PER_CPU")? * number("SLURM_CPUS_ON_NODE")?);
    let mebibytes = number("SLURM_MEM_PER_NODE").or_else(by_cpu)?;
    // Zero stands for all memory.
    (mebibytes > 0).then_some(mebibytes << 20)
}
