//! Reads the flags and the contents of a process's pages through `/proc`.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;

use procfs_core::process::MemoryPageFlags as Page;

use super::{PAGE_BYTES, read_pages};
use crate::sys::Pid;
use crate::sys::pagemap::PageState;
use crate::tracer::RESERVED;
use crate::{RangeSet, procfs};

/// Size of an entry in `/proc/PID/pagemap`.
pub(super) const ENTRY_BYTES: u64 = 8;

/// Returns whether the soft-dirty bits of a process cover all writes since the tracer cleared them.
///
/// After clearing them, the tracer rewrites the *stub*, its own page of code at `RESERVED.start` in
/// the process. That page's bit is therefore missing only if the kernel has no such bits, or if the
/// program clears them too, as some garbage collectors do.
pub(crate) fn has_soft_dirty_bits(pid: Pid) -> bool {
    let mut entry = [0; ENTRY_BYTES as usize];
    let offset = RESERVED.start / PAGE_BYTES * ENTRY_BYTES;
    let pagemap = File::open(format!("/proc/{pid}/pagemap"));
    let is_stub_dirty = pagemap.is_ok_and(|it| it.read_exact_at(&mut entry, offset).is_ok())
        && Page::from_bits_retain(u64::from_ne_bytes(entry)).contains(Page::SOFT_DIRTY);
    // A program that has `/proc/PID/clear_refs` open can clear the bits at any time.
    let mut open_files = procfs::descriptors(pid).filter_map(|it| fs::read_link(it.path()).ok());
    is_stub_dirty && !open_files.any(|path| path.ends_with("clear_refs"))
}

/// Returns whether process `pid` has a private page at any of the `addresses`.
pub(super) fn is_any_present(pid: Pid, addresses: impl Iterator<Item = u64>) -> io::Result<bool> {
    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
    for address in addresses {
        let mut entry = [0; ENTRY_BYTES as usize];
        pagemap.read_exact_at(&mut entry, address / PAGE_BYTES * ENTRY_BYTES)?;
        if is_private(Page::from_bits_retain(u64::from_ne_bytes(entry))) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a page exists, and belongs to the process rather than to a file.
pub(super) fn is_private(flags: Page) -> bool {
    flags.intersects(Page::PRESENT | Page::SWAP) && !flags.contains(Page::FILE)
}

/// Returns whether a page may have changed since the soft-dirty bits were cleared. That includes
/// any shared page, because a discarded page that was read again is the shared zero page.
pub(super) fn page_state(flags: Page) -> PageState {
    if flags.contains(Page::SOFT_DIRTY) || !flags.intersects(Page::MMAP_EXCLUSIVE | Page::SWAP) {
        PageState::Written
    } else {
        PageState::Clean
    }
}

/// Fills `buffer` from `/proc/PID/mem`, which also reads inaccessible pages, and leaves shared
/// pages shared. Returns the unreadable pages.
pub(super) fn read_proc_mem(memory: &File, address: u64, buffer: &mut [u8]) -> RangeSet {
    let mut unreadable = RangeSet::default();
    let read = |at, it: &mut _| Ok::<_, Infallible>(memory.read_at(it, at).unwrap_or(0));
    let Ok(()) = read_pages(address, buffer, &mut unreadable, read);
    unreadable
}
