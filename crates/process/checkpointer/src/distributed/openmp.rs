//! The memory through which the threads of an OpenMP team synchronize (`struct team` in
//! `preload/`).
//!
//! It is not kept coherent. Each node has its own copy, in which its threads store the phase that
//! they have arrived at. Once all of them have, the node takes part in a
//! [`Barrier`](plurix_coherence::Barrier), and then stores the released phase. The copies are
//! merged whenever the threads stop. At home, the threads release each other.
//!
//! A *node* runs some of the program's threads, and the *home* is the host of the original process.
//! A *phase* is a count of barriers. The *primary thread* is thread 0, which alone runs the serial
//! code between two parallel regions. The *companion* is the process that traces the program.
//!
//! **Invariant**: in every copy, a slot's phase is at most the true one, and the released phase is
//! at most the lowest true one. A thread can therefore continue with any other copy.

use std::ffi::OsString;
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;

use plurix_coherence::{NodeId, Phase};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes as _;

use super::HOME_NODE;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::{RESERVED, Tracee};

/// The addresses of the structure.
pub(super) const RANGE: Range<u64> = RESERVED.end..address_of(WORDS);
pub(super) const WORDS: usize = 8 << 10;

// The indices of the words.
/// The latest phase that all threads have arrived at.
pub(super) const RELEASED: usize = 0;
/// Nonzero if a release must wake threads from a futex wait.
const HAS_SLEEPERS: usize = 1;
/// The latest phase that the node knows its threads to be at.
pub(super) const REPORTED: usize = 2;
/// Nonzero if each thread has a core, so that it may spin before it sleeps.
pub(super) const MAY_SPIN: usize = 3;
/// Number of threads.
pub(super) const SIZE: usize = 4;
/// Nonzero while the primary thread runs serial code. If the value is `ELSEWHERE`, the thread asks
/// for a new round before it synchronizes.
pub(super) const SERIAL: usize = 5;
const AT_HOME: u64 = 1;
const ELSEWHERE: u64 = 2;
/// Number of CPUs of the home, once the threads have returned there.
const HOME_CPUS: usize = 6;
/// The description of the current region, which the primary thread writes before a fork.
pub(super) const REGION: Range<usize> = 8..24;

// The indices within the slot of a thread.
/// The phase that the thread has arrived at.
pub(super) const PHASE: usize = 0;
/// The call site of that barrier, or zero for a join.
pub(super) const SITE: usize = 1;
pub(super) const TID: usize = 2;
pub(super) const IS_REMOTE: usize = 3;
const SLOT_WORDS: usize = 8;

/// The library has the same descriptor in each companion, because restored processes remember it.
const LIBRARY_DESCRIPTOR: i32 = 999;

/// Returns the address of the word with this `index`.
pub(super) const fn address_of(index: usize) -> u64 {
    RESERVED.end + (index * size_of::<u64>()) as u64
}

/// Returns the index of the word that contains `address`, if the structure does.
pub(super) fn index_of(address: u64) -> Option<usize> {
    RANGE
        .contains(&address)
        .then(|| (address - RANGE.start) as usize / size_of::<u64>())
}

/// Returns the index of a `field` of the slot of thread number `id`.
pub(super) fn slot(id: usize, field: usize) -> usize {
    REGION.end + id * SLOT_WORDS + field
}

/// A copy of the structure. It has no threads unless the program uses `preload/`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Team(Vec<u64>);

impl Team {
    /// Takes the words of a copy. Trailing zeros are not stored.
    pub(super) fn new(mut words: Vec<u64>) -> Self {
        words.truncate(words.iter().rposition(|it| *it != 0).map_or(0, |it| it + 1));
        Self(words)
    }

    /// Reads the copy in process `pid`, which is empty if the program does not use the library.
    pub(super) fn read(pid: Pid) -> Self {
        let mut words = vec![0_u64; WORDS];
        let read = Tracee::main(pid).read_bytes(RANGE.start, words.as_mut_bytes());
        read.map_or_else(|_| Self::default(), |()| Self::new(words))
    }

    /// Returns whether the library has started a team in process `pid`.
    pub(super) fn exists(pid: Pid) -> bool {
        let size = Tracee::main(pid).read::<u64>(address_of(SIZE));
        size.is_ok_and(|size| size > 0)
    }

    /// Iterates over all words.
    pub(super) fn words(&self) -> impl Iterator<Item = u64> {
        (0..WORDS).map(|it| self.get(it))
    }

    fn get(&self, index: usize) -> u64 {
        self.0.get(index).copied().unwrap_or(0)
    }

    fn size(&self) -> usize {
        (self.get(SIZE) as usize).min((WORDS - REGION.end) / SLOT_WORDS)
    }

    /// Returns the ids of the threads, by their number in the team.
    pub(super) fn threads(&self) -> Vec<Pid> {
        Vec::from_iter((0..self.size()).map(|it| self.get(slot(it, TID)) as Pid))
    }

    pub(super) fn released(&self) -> Phase {
        self.get(RELEASED)
    }

    /// Returns the node on which the team's primary thread should start: `wanted` if the thread is
    /// in serial code, where it may follow its data, and otherwise the home node.
    ///
    /// In serial code, also stores in the team's `SERIAL` word whether the thread is away from
    /// home. If so, the preloaded library has the thread moved home before it next synchronizes.
    pub(super) fn place_primary(&mut self, wanted: NodeId) -> NodeId {
        let is_in_parallel_region = self.get(SERIAL) == 0;
        if is_in_parallel_region {
            return HOME_NODE;
        }

        // The index is in bounds: the vector omits only trailing zeros, and this word is nonzero.
        self.0[SERIAL] = if wanted == HOME_NODE {
            AT_HOME
        } else {
            ELSEWHERE
        };
        wanted
    }

    /// Merges the stopped nodes' `copies` of the OpenMP team's barrier state, and writes the result
    /// into the original process `pid`, so that the team can be checkpointed or continue on that
    /// host's `cpus` cores. The primary thread has run on node `primary`.
    ///
    /// Each thread has a *slot* of words, with its *phase* (the number of barriers that it has
    /// reached) and the call site of the latest one. Does nothing if there is no team.
    pub(super) fn merge(copies: &[Self], primary: NodeId, pid: Pid, cpus: usize) -> Result<()> {
        // Only the primary thread writes the words outside the slots, so its node's copy is the
        // base.
        let Some(base) = copies
            .get(usize::from(primary))
            .filter(|it| !it.0.is_empty())
        else {
            return Ok(());
        };
        let mut words = Vec::from_iter(base.words());
        for id in 0..base.size() {
            // A copy can only lag behind, so take the thread's phase and call site from the copy in
            // which its phase is highest.
            let latest = copies.iter().max_by_key(|copy| copy.get(slot(id, PHASE)));
            for index in [slot(id, PHASE), slot(id, SITE)] {
                words[index] = latest.unwrap_or(base).get(index);
            }

            // All threads are on the same host again.
            words[slot(id, IS_REMOTE)] = 0;
        }

        // The team has completed the barriers that its slowest thread has reached.
        let lowest_phase = (0..base.size()).map(|id| words[slot(id, PHASE)]).min();
        words[RELEASED] = lowest_phase.unwrap_or(base.released());

        configure_for_one_host(&mut words, cpus as u64);

        let written = Tracee::main(pid).write(RANGE.start, &words[..]);
        written.context("write the state of the OpenMP team")
    }
}

/// Sets the team's `words` so that its threads release each other, without a node, on a host with
/// `cpus` cores.
fn configure_for_one_host(words: &mut [u64], cpus: u64) {
    // Threads may be in futex waits, so the next release must wake them.
    words[HAS_SLEEPERS] = 1;

    // There is no node to which the threads must report their arrival, so every phase counts as
    // reported.
    words[REPORTED] = u64::MAX;

    // A thread may spin at a barrier only if that takes no core from another thread.
    words[MAY_SPIN] = (words[SIZE] <= cpus).into();
    words[HOME_CPUS] = cpus;
}

/// Adds the embedded library `preload/` to `LD_PRELOAD` in `environment`. It replaces OpenMP's
/// barriers with ones that work across hosts, by messages instead of shared pages.
///
/// The library is an in-memory file of this process, which programs load through `/proc`. Call this
/// once in each companion, also before a restore.
pub fn preload_library(environment: &mut Vec<OsString>) -> Result<()> {
    const ACTION: &str = "provide the OpenMP library";
    const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/preload.so"));
    let file = memfd_create("plurix-openmp.so", MemfdFlags::CLOEXEC).context(ACTION)?;

    // A restored program remembers the path, so the descriptor has the same number in each
    // companion.
    let file = rustix::io::fcntl_dupfd_cloexec(file, LIBRARY_DESCRIPTOR).context(ACTION)?;
    let mut file = File::from(file);
    file.write_all(LIBRARY).context(ACTION)?;
    let path = procfs::path_of(&file).display().to_string();

    // The path is valid only while the descriptor is open, so it is never closed.
    std::mem::forget(file);

    let is_preload = |it: &&mut OsString| it.as_encoded_bytes().starts_with(b"LD_PRELOAD=");
    match environment.iter_mut().find(is_preload) {
        Some(variable) => variable.push(format!(":{path}")),
        None => environment.push(format!("LD_PRELOAD={path}").into()),
    }
    Ok(())
}
