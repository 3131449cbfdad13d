//! Divides the CPUs of an allocation among its concurrent steps.
//!
//! Scripts start many steps in the background, and rely on Slurm to delay each until enough CPUs
//! are free. A step *claims* a CPU by binding an abstract Unix socket, which ends with its process
//! and is visible to all jobs of the allocation, also in other PID namespaces.
//!
//! Each name has a random suffix, so that a restore can always bind it again. Binding therefore
//! excludes no other step. Instead, a step lists all claims after making its own, and withdraws
//! them if another step has claimed the same CPU.

use std::collections::BTreeMap;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};
use std::{fs, io};

use rustix::thread::{CpuSet, sched_getaffinity};

use crate::plan::{Allocation, Resources};
use crate::print_message;

/// The first and the longest pause between two attempts to claim CPUs.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time after which a step explains that it is waiting.
const NOTICE_AFTER: Duration = Duration::from_secs(60);

/// The CPUs of a step. Dropping this releases them.
pub(crate) struct Reservation {
    /// The positions of the CPUs among those of the allocation.
    indexes: Vec<usize>,
    _claims: Vec<UnixDatagram>,
}

impl Reservation {
    /// Waits until the CPUs that `resources` reserves are free, and claims them.
    pub(crate) fn acquire(allocation: &Allocation, resources: Resources) -> io::Result<Self> {
        if resources.reserved_cpus == 0 {
            return Ok(Self {
                indexes: Vec::from_iter(0..allocation.cpus),
                _claims: Vec::new(),
            });
        }
        let mut notice_at = Some(Instant::now() + NOTICE_AFTER);
        let mut pause = PAUSE_MIN;
        loop {
            if let Some(reservation) = Self::try_acquire(allocation, resources.reserved_cpus)? {
                return Ok(reservation);
            }
            if notice_at.take_if(|at| Instant::now() >= *at).is_some() {
                print_message("waiting for CPUs that other steps of this allocation are using");
            }
            // Steps that have collided must not retry at the same time.
            std::thread::sleep(pause * u32::from(getrandom::u32()? as u8) / 256);
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    fn try_acquire(allocation: &Allocation, count: usize) -> io::Result<Option<Self>> {
        let prefix = format!("plurix-srun/{}/", allocation.job_id);
        let claimed = count_claims(&prefix)?;
        let free = (0..allocation.cpus).filter(|index| !claimed.contains_key(index));
        let indexes = Vec::from_iter(free.take(count));
        if indexes.len() < count {
            return Ok(None);
        }

        let suffix = getrandom::u64()?;
        let claim = |index| {
            let address = SocketAddr::from_abstract_name(format!("{prefix}{index}/{suffix:x}"))?;
            UnixDatagram::bind_addr(&address)
        };
        let _claims = indexes.iter().map(claim).collect::<io::Result<_>>()?;
        let claimed = count_claims(&prefix)?;
        let has_collided = indexes.iter().any(|it| claimed.get(it) > Some(&1));
        Ok((!has_collided).then_some(Self { indexes, _claims }))
    }

    /// Returns for each task the CPUs on which it may run. Returns `None` if Slurm has not confined
    /// this process to the CPUs of its allocation, in which case they are unknown.
    pub(crate) fn affinities(
        &self,
        allocation: &Allocation,
        resources: Resources,
    ) -> Option<Vec<Vec<usize>>> {
        let allowed = sched_getaffinity(None).ok()?;
        let allowed = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|it| allowed.is_set(*it)));
        if allowed.len() != allocation.cpus {
            return None;
        }
        // The lowest numbers are usually on separate cores. A task with several CPUs then gets the
        // hardware threads of the same cores.
        let mut cpus = Vec::from_iter(self.indexes[..resources.cpus].iter().map(|it| allowed[*it]));
        cpus.sort_by_cached_key(|cpu| first_sibling(*cpu).unwrap_or(*cpu));
        Some(match resources.cpus_per_task {
            Some(count) => cpus.chunks(count).map(<[usize]>::to_vec).collect(),
            None => vec![cpus; resources.tasks],
        })
    }
}

/// Returns the number of claims for each claimed CPU, from the sockets whose names have `prefix`.
fn count_claims(prefix: &str) -> io::Result<BTreeMap<usize, usize>> {
    let table = fs::read("/proc/net/unix")?;
    let marker = format!(" @{prefix}");
    let mut counts = BTreeMap::new();
    for line in String::from_utf8_lossy(&table).lines() {
        if let Some((_, name)) = line.split_once(&marker)
            && let Some((index, _suffix)) = name.split_once('/')
            && let Ok(index) = index.parse()
        {
            *counts.entry(index).or_default() += 1;
        }
    }
    Ok(counts)
}

/// Returns the lowest number among the hardware threads on the core of `cpu`.
fn first_sibling(cpu: usize) -> Option<usize> {
    let path = format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list");
    let list = fs::read_to_string(path).ok()?;
    list.split([',', '-', '\n']).next()?.parse().ok()
}
