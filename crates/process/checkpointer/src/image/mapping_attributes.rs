//! The attributes of memory mappings: advice, locks, seals, guard regions, protection keys and NUMA
//! policies. A flag in `/proc/PID/smaps` that is not listed here prevents a checkpoint.
//!
//! A `Batch` collects system calls, which `process.run` injects into the stopped process. A failure
//! of a `try_call` is ignored, whereas that of a `call` is an error.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use libc::*;
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes as _;

use super::Mapping;
use super::settings::{NODE_BITS, NodeMask};
use crate::error::{Context as _, Error, Result};
use crate::sys::{Pid, abi};
use crate::tracer::{Batch, Target};
use crate::{PAGE_BYTES, RangeSet, procfs};

/// Flags that follow from a mapping's protection and backing, or from write tracking.
const IMPLIED: [&str; 14] = [
    "rd", "wr", "ex", "sh", "mr", "mw", "me", "ms", "ac", "sd", "uw", "dw", "de", "mm",
];
/// Flags that do not affect results, with the advice that sets them. Hugetlb memory becomes
/// transparent huge pages, because another host may have none reserved.
const HINTS: [(&str, c_int); 7] = [
    ("hg", MADV_HUGEPAGE),
    ("ht", MADV_HUGEPAGE),
    ("nh", MADV_NOHUGEPAGE),
    ("sr", MADV_SEQUENTIAL),
    ("rr", MADV_RANDOM),
    ("dd", MADV_DONTDUMP),
    ("mg", MADV_MERGEABLE),
];
/// A larger mapping is restored with `MAP_NORESERVE`. It may have been merged from several, and
/// exceed what the kernel grants in one request.
const RESERVED_BYTES_MAX: u64 = 1 << 30;
/// The protection key of memory for which the program has set none.
const DEFAULT_KEY: u64 = 0;
/// Number of mappings whose calls share a [`Batch`].
pub(super) const MAPPINGS_PER_BATCH: usize = 512;

/// The attributes of one mapping.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Attributes {
    /// Flags of `mmap(2)`.
    pub(super) flags: c_int,
    advice: Vec<c_int>,
    /// The flags of `mlock2(2)`, if the mapping is locked.
    lock: Option<c_uint>,
    is_sealed: bool,
    /// Whether the mapping has `MAP_DROPPABLE`.
    is_droppable: bool,
    /// The memory protection key, or [`DEFAULT_KEY`].
    key: u64,
    /// The pages with `MADV_GUARD_INSTALL`.
    guards: RangeSet,
    policy: Option<Box<NumaPolicy>>,
}

/// The arguments of `mbind(2)`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct NumaPolicy {
    mode: u64,
    nodes: NodeMask,
}

impl Attributes {
    /// Converts the two-letter `VmFlags` of a mapping in `/proc/PID/smaps` to the attributes that a
    /// restore must set. Skips the flags that follow from the mapping's protection and backing. The
    /// error is the first flag that cannot be restored.
    fn parse(flags: &str) -> Result<Self, &str> {
        let mut attributes = Self::default();
        for flag in flags.split_whitespace().filter(|it| !IMPLIED.contains(it)) {
            match flag {
                "nr" => attributes.flags |= MAP_NORESERVE,
                "gd" => attributes.flags |= MAP_GROWSDOWN,
                "dc" => attributes.advice.push(MADV_DONTFORK),
                "wf" => attributes.advice.push(MADV_WIPEONFORK),
                // "lo" means locked, and an additional "lf" that pages are locked only on a fault.
                "lo" => attributes.lock = attributes.lock.or(Some(0)),
                "lf" => attributes.lock = Some(MLOCK_ONFAULT),
                "dp" => attributes.is_droppable = true,
                "sl" => attributes.is_sealed = true,
                // This only means that guard regions may exist. `find_guards` locates them.
                "gu" => {}
                _ => {
                    // The remaining known flags are performance hints, such as huge pages.
                    let (_, advice) = HINTS.iter().find(|(name, _)| *name == flag).ok_or(flag)?;
                    attributes.advice.push(*advice);
                }
            }
        }
        Ok(attributes)
    }

    /// Returns whether the mapping's pages may be loaded after its attributes are restored. A fork
    /// must inherit the mapping, because the pages are installed there too.
    pub(super) fn allows_lazy_loading(&self) -> bool {
        self.lock.is_none()
            && self.is_inherited()
            && self.guards.is_empty()
            && self.flags & MAP_GROWSDOWN == 0
    }

    /// Returns whether a child process gets the mapping's pages.
    pub(super) fn is_inherited(&self) -> bool {
        let is_excluded = |it: &c_int| matches!(*it, MADV_DONTFORK | MADV_WIPEONFORK);
        !self.is_droppable && !self.advice.iter().any(is_excluded)
    }

    /// Adds the calls that affect how pages are allocated. This host may reject any of them.
    pub(super) fn restore_placement(&self, batch: &mut Batch, [start, length]: [u64; 2]) {
        for advice in &self.advice {
            batch.try_call(SYS_madvise, &[start, length, *advice as u64]);
        }
        if let Some(NumaPolicy { mode, nodes }) = self.policy.as_deref() {
            let nodes = batch.put(nodes);
            batch.try_call(SYS_mbind, &[start, length, *mode, nodes, NODE_BITS]);
        }
    }

    /// Adds the system calls to `batch` that restore those attributes of a mapping that must wait
    /// until its pages are loaded: `MAP_DROPPABLE`, guard regions, the memory lock, the protection
    /// key and the seal. The seal is last, because it forbids further changes to the mapping.
    pub(super) fn restore_after_loading(
        &self,
        batch: &mut Batch,
        [start, length]: [u64; 2],
        protection: u64,
    ) {
        if self.is_droppable {
            // Only `mmap` sets this flag, so replace the mapping. That loses its contents, which
            // the program must expect of droppable memory anyway. Before Linux 6.11, the call
            // fails, and leaves ordinary memory with the loaded pages.
            let no_descriptor = u64::MAX;
            let flags = (abi::MAP_DROPPABLE | MAP_ANONYMOUS | MAP_FIXED) as u64;
            batch.try_call(SYS_mmap, &[start, length, protection, flags, no_descriptor]);
        }
        for guard in self.guards.iter() {
            let arguments = [
                guard.start,
                guard.end - guard.start,
                abi::MADV_GUARD_INSTALL as u64,
            ];
            let action = "restore a guard region, which needs Linux 6.13";
            batch.call(action, SYS_madvise, &arguments);
        }
        if let Some(flags) = self.lock {
            // The program can run without the lock. The call fails for inaccessible memory, and if
            // this host's limit on locked memory is lower.
            batch.try_call(SYS_mlock2, &[start, length, flags.into()]);
        }
        if self.key != DEFAULT_KEY {
            let arguments = [start, length, protection, self.key];
            batch.call("restore a protection key", SYS_pkey_mprotect, &arguments);
        }
        if self.is_sealed {
            let action = "seal a mapping, which needs Linux 6.10";
            batch.call(action, SYS_mseal, &[start, length]);
        }
    }
}

/// The flags of a process's mappings. Reading them walks all page tables, so it should be done
/// [before the pause](crate::ProcessTree::set_mapping_flags).
#[derive(Debug)]
pub struct MappingFlags(Vec<SmapsEntry>);

#[derive(Debug, Default)]
struct SmapsEntry {
    range: Range<u64>,
    key: u64,
    flags: String,
}

impl MappingFlags {
    /// Reads the address range, the protection key and the `VmFlags` of each mapping of process
    /// `pid` from `/proc/PID/smaps`. The process may be running.
    pub fn read(pid: Pid) -> Result<Self> {
        let mut entries = Vec::new();
        let mut entry = SmapsEntry::default();
        // An entry starts with a line as in `maps`. Its other lines have the form `Name: value`.
        for line in procfs::read_text(pid, "smaps")?.lines() {
            match line.split_once(' ').unwrap_or_default() {
                ("ProtectionKey:", key) => entry.key = key.trim().parse().unwrap_or(0),
                // This is the last line of an entry.
                ("VmFlags:", flags) => {
                    flags.clone_into(&mut entry.flags);
                    entries.push(std::mem::take(&mut entry));
                }
                (name, _) if name.ends_with(':') => {}
                // This is the first line of an entry.
                _ => entry.range = procfs::Vma::parse(line.as_bytes()).map_or(0..0, |it| it.range),
            }
        }
        Ok(Self(entries))
    }

    /// Returns the first entry that overlaps `range`.
    fn find(&self, range: &Range<u64>) -> Option<&SmapsEntry> {
        let index = self.0.partition_point(|it| it.range.end <= range.start);
        self.0.get(index).filter(|it| it.range.start < range.end)
    }
}

/// Returns the pages among `candidates` that process `pid` has made guard pages with
/// `MADV_GUARD_INSTALL`. Depending on the kernel, `pagemap` shows such a page only as swapped out,
/// so a read confirms it: a swapped page can be read, but a guard page cannot.
fn find_guards(pid: Pid, candidates: &RangeSet) -> io::Result<RangeSet> {
    /// Limits the size of the buffer for the entries.
    const CHUNK_BYTES: u64 = 1 << 30;

    let mut guards = RangeSet::default();
    for chunk in candidates.chunks(CHUNK_BYTES) {
        let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
        let memory = File::open(format!("/proc/{pid}/mem"))?;
        for range in chunk.iter() {
            for page in swapped_or_guard_pages(&pagemap, range)? {
                let is_readable = memory.read_at(&mut [0], page).is_ok();
                if !is_readable {
                    guards.insert(page..page + PAGE_BYTES);
                }
            }
        }
    }
    Ok(guards)
}

/// Returns the addresses of the pages in `range` that `pagemap` shows as swapped out or as guards.
fn swapped_or_guard_pages(
    pagemap: &File,
    range: Range<u64>,
) -> io::Result<impl Iterator<Item = u64> + use<>> {
    const SWAPPED: u64 = 1 << 62;
    const GUARD: u64 = 1 << 58;
    const ENTRY_BYTES: u64 = 8;

    let page_count = (range.end - range.start) / PAGE_BYTES;
    let mut entries = vec![0_u64; page_count as usize];
    let offset = range.start / PAGE_BYTES * ENTRY_BYTES;
    pagemap.read_exact_at(entries.as_mut_slice().as_mut_bytes(), offset)?;
    let pages = range.step_by(PAGE_BYTES as usize).zip(entries);
    Ok(pages.filter_map(|(page, entry)| (entry & (SWAPPED | GUARD) != 0).then_some(page)))
}

/// Fills in the attributes of the `mappings` of a paused process, such as advice, locks, guard
/// regions and NUMA policies. Refuses the checkpoint for an attribute that cannot be restored.
pub(super) fn capture(process: &mut Target<'_>, mappings: &mut [Mapping]) -> Result<()> {
    let smaps = take_or_read_flags(process)?;
    // A mapping that is newer than `smaps` has no entry, and gets default attributes.
    let no_entry = SmapsEntry::default();
    for mapping in mappings.iter_mut() {
        // The kernel sets the attributes of its vDSO itself.
        let is_vdso = mapping.range == process.state.vdso_code;
        if !is_vdso {
            let entry = smaps.find(&mapping.range).unwrap_or(&no_entry);
            mapping.attributes = capture_mapping(process, mapping, entry)?;
        }
    }

    // NUMA policies take a system call per mapping, so they are read only if the program set any.
    if process.state.observed.memory.has_policies {
        for chunk in mappings.chunks_mut(MAPPINGS_PER_BATCH) {
            capture_policies(process, chunk)?;
        }
    }
    Ok(())
}

/// Returns the flags of the mappings of a paused process. Reading them is slow, so it may have been
/// done before the pause. That copy can be out of date, which is harmless if the tracer has seen
/// the program set nothing but performance hints.
fn take_or_read_flags(process: &mut Target<'_>) -> Result<MappingFlags> {
    let has_set_only_hints = !process.state.observed.memory.has_flags;
    match process.state.mapping_flags.take() {
        Some(read_before_pause) if has_set_only_hints => Ok(read_before_pause),
        _ => MappingFlags::read(process.pid),
    }
}

/// Returns the attributes of `mapping`, apart from its NUMA policy, given its `entry` in `smaps`.
/// Refuses the checkpoint for an attribute that cannot be restored.
fn capture_mapping(
    process: &Target<'_>,
    mapping: &Mapping,
    entry: &SmapsEntry,
) -> Result<Attributes> {
    let observed = &process.state.observed.memory;
    let range = mapping.range.clone();
    let refuse =
        |what: &str| Error::Unsupported(format!("has a mapping at {:#x} with {what}", range.start));
    let mut attributes = Attributes::parse(&entry.flags)
        .map_err(|flag| refuse(&format!("the VmFlags entry '{flag}'")))?;

    // A huge mapping may have been merged from several, and exceed what the kernel's overcommit
    // check grants in one request.
    if range.end - range.start > RESERVED_BYTES_MAX {
        attributes.flags |= MAP_NORESERVE;
    }

    // A restore allocates only the protection keys that the program still has. The kernel assigns
    // the default key, and a key of its own for execute-only memory.
    let has_key_from_kernel = entry.key == DEFAULT_KEY || mapping.protection == PROT_EXEC;
    if observed.keys.contains(&entry.key) {
        attributes.key = entry.key;
    } else if !has_key_from_kernel {
        return Err(refuse("a protection key that it has freed"));
    }

    // Search for guard pages where the tracer saw the program install them. If there is no such
    // range, but the kernel's flag "gu" reports guards, search the whole mapping.
    let mut candidates: RangeSet = observed.guards.within(range.clone()).collect();
    if candidates.is_empty() && entry.flags.contains("gu") {
        candidates = range.into();
    }
    attributes.guards = find_guards(process.pid, &candidates).context("find guard regions")?;
    Ok(attributes)
}

/// Makes the paused `process` call `get_mempolicy(2)` for each of `mappings`, and records each NUMA
/// policy other than the default one.
fn capture_policies(process: &mut Target<'_>, mappings: &mut [Mapping]) -> Result<()> {
    let mut batch = Batch::default();
    let mut outputs = Vec::new();
    for mapping in mappings.iter() {
        // `put` reserves an output buffer in the process, and returns its address.
        let mode = batch.put(&0_u64);
        let nodes = batch.put(&NodeMask::default());
        let flags = abi::MPOL_F_ADDR as u64;
        let arguments = [mode, nodes, NODE_BITS, mapping.range.start, flags];
        // A failed call leaves the mode at zero, which is `MPOL_DEFAULT`.
        batch.try_call(SYS_get_mempolicy, &arguments);
        outputs.push((mode, nodes));
    }
    process.run(&mut batch)?;

    for (mapping, (mode, nodes)) in mappings.iter_mut().zip(outputs) {
        let policy = NumaPolicy {
            mode: batch.get(mode),
            nodes: batch.get(nodes),
        };
        if policy.mode != MPOL_DEFAULT as u64 {
            mapping.attributes.policy = Some(Box::new(policy));
        }
    }
    Ok(())
}

/// Adds the calls to `batch` that repeat what the program has registered with the kernel for its
/// whole process: its memory protection keys, the tracer that it has permitted with
/// `PR_SET_PTRACER`, and its `membarrier(2)` commands. `process` must not have any keys yet.
pub(super) fn restore_registrations(process: &Target<'_>, batch: &mut Batch) {
    const ACTION: &str = "allocate the program's protection keys, which need a CPU with PKU";
    let memory = &process.state.observed.memory;
    // The kernel assigns the lowest free key. To get the same numbers, allocate all keys up to the
    // program's highest, and then free those that it did not have.
    let keys = 1..=memory.keys.last().copied().unwrap_or(0);
    for _ in keys.clone() {
        batch.call(ACTION, SYS_pkey_alloc, &[]);
    }
    for key in keys.filter(|it| !memory.keys.contains(it)) {
        batch.call(ACTION, SYS_pkey_free, &[key]);
    }

    if let Some(tracer) = process.state.observed.permitted_tracer {
        // This fails on a host without Yama, which needs no permission.
        batch.try_call(SYS_prctl, &[PR_SET_PTRACER as u64, tracer]);
    }
    for command in &memory.barriers {
        batch.call("register for membarrier", SYS_membarrier, &[*command]);
    }
}

/// Locks future mappings if the program has asked for that.
pub(super) fn restore_future_locks(process: &mut Target<'_>) -> Result<()> {
    let flags = process.state.observed.memory.lock_flags;
    let mut batch = Batch::default();
    if flags & MCL_FUTURE != 0 {
        batch.try_call(SYS_mlockall, &[(flags & !MCL_CURRENT) as u64]);
    }
    process.run(&mut batch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_flags_are_refused_by_name() {
        let attributes = Attributes::parse("rd wr hg").unwrap();
        assert_eq!(attributes.advice, [MADV_HUGEPAGE]);
        assert_eq!(Attributes::parse("rd zz hg").unwrap_err(), "zz");
    }
}
