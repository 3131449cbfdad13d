//! Finds the *holes* of shared memory: the pages that no process has touched.
//!
//! Shared memory without a descriptor can be read only through a mapping, which would allocate its
//! holes. Programs reserve far more of it than they use, so a checkpoint must skip them.

use std::collections::BTreeSet;
use std::ops::Range;

use rustix::fs::{MemfdFlags, fstat, memfd_create};

use super::{PAGE_BYTES, shift};
use crate::RangeSet;
use crate::container::{Mount, Views};
use crate::error::{Context as _, Result, unsupported};
use crate::image::Mapping;
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::{Batch, Target};

/// A smaller mapping is read completely, which is faster than searching it.
pub(super) const SEARCHED_BYTES_MIN: u64 = 1 << 20;
/// Number of pages that one system call examines.
const PAGES_PER_CALL: usize = 64 << 10;
/// Maximum size of the holes that a checkpoint allocates if it cannot identify them.
const ALLOCATED_BYTES_MAX: u64 = 4 << 30;
const ACTION: &str = "find the used pages of shared memory";

/// Returns the devices of the file systems in which a page that is neither resident nor swapped out
/// is a hole: each tmpfs, and the kernel's own for anonymous memory, memfds and System V segments.
pub(super) fn memory_devices(views: &Views) -> Result<BTreeSet<u64>> {
    let memfd = memfd_create("probe", MemfdFlags::CLOEXEC).context(ACTION)?;
    let internal = fstat(memfd).context(ACTION)?.st_dev;
    let on_host = Mount::list("self");
    let in_containers = views.all.iter().flat_map(|view| view.mounts.iter());
    let mounted = on_host
        .iter()
        .chain(in_containers)
        .filter(|mount| mount.kind == "tmpfs");
    Ok(mounted.map(|it| it.device).chain([internal]).collect())
}

/// Returns the offsets of the holes in a shared `mapping` of the paused `process`. Its object must
/// be on one of the [`memory_devices`].
pub(super) fn find(process: &mut Target<'_>, mapping: &Mapping) -> Result<RangeSet> {
    let absent = absent_pages(process, &mapping.range)?;
    // This comes second, because the kernel may swap out pages at any time. The paused job does not
    // bring any back.
    if absent.is_empty() || !has_swapped_pages(process.pid, &mapping.range)? {
        let first_offset = mapping.offsets().start;
        return Ok(absent.iter().map(|it| shift(it, first_offset)).collect());
    }
    check_unknown_bytes(absent.len(), "is partly swapped out")?;
    Ok(RangeSet::default())
}

/// Refuses the checkpoint if it would have to read more than 4 GiB that may be holes. `reason`
/// describes the memory, and is phrased to follow "that".
pub(super) fn check_unknown_bytes(bytes: u64, reason: &str) -> Result<()> {
    if bytes > ALLOCATED_BYTES_MAX {
        return unsupported(format!(
            "maps more than 4 GiB of shared memory that {reason}"
        ));
    }
    Ok(())
}

/// Returns the pages at `addresses` that are not in the page cache, relative to the first one.
fn absent_pages(process: &mut Target<'_>, addresses: &Range<u64>) -> Result<RangeSet> {
    const CALL_BYTES: u64 = PAGES_PER_CALL as u64 * PAGE_BYTES;
    let mut absent = RangeSet::default();
    for start in addresses.clone().step_by(CALL_BYTES as usize) {
        let length = CALL_BYTES.min(addresses.end - start);
        let page_count = (length / PAGE_BYTES) as usize;
        let mut batch = Batch::default();
        let vector = batch.put(&vec![0_u8; page_count][..]);
        batch.call(ACTION, libc::SYS_mincore, &[start, length, vector]);
        process.run(&mut batch)?;

        // The lowest bit of each byte is set if its page is resident.
        let is_resident = |byte: &u8| byte & 1 != 0;
        let mut offset = start - addresses.start;
        let states = batch.bytes(vector, page_count);
        for extent in states.chunk_by(|left, right| is_resident(left) == is_resident(right)) {
            let end = offset + extent.len() as u64 * PAGE_BYTES;
            if !is_resident(&extent[0]) {
                absent.insert(offset..end);
            }
            offset = end;
        }
    }
    Ok(absent)
}

/// Returns whether a page of the mapping at `addresses` is swapped out. `mincore` does not
/// distinguish such a page from a hole.
fn has_swapped_pages(pid: Pid, addresses: &Range<u64>) -> Result<bool> {
    // Reading `smaps` walks all page tables of the process, so avoid it if possible.
    let host = rustix::system::sysinfo();
    if host.freeswap == host.totalswap {
        return Ok(false);
    }
    Ok(lists_swapped_pages(
        &procfs::read_text(pid, "smaps")?,
        addresses,
    ))
}

/// Returns whether the text of `/proc/PID/smaps` reports swapped pages at `addresses`.
fn lists_swapped_pages(smaps: &str, addresses: &Range<u64>) -> bool {
    let mut is_in_mapping = false;
    for line in smaps.lines() {
        match line.split_once(' ').unwrap_or_default() {
            ("Swap:", size) if is_in_mapping && size.trim() != "0 kB" => return true,
            (name, _) if name.ends_with(':') => {}
            _ => {
                let vma = procfs::Vma::parse(line.as_bytes());
                is_in_mapping = vma.is_some_and(|vma| vma.overlaps(addresses));
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_swapped_pages_of_the_mapping_count() {
        let smaps = "1000-2000 rw-s 00000000 00:01 7 /dev/zero (deleted)\nSwap:    0 kB\n\
                     2000-4000 rw-s 00000000 00:01 8 /dev/zero (deleted)\nSwap:    4 kB\n";
        assert!(!lists_swapped_pages(smaps, &(0x1000..0x2000)));
        assert!(lists_swapped_pages(smaps, &(0x2000..0x4000)));
    }
}
