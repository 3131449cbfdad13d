//! Keeps the frames of pages that a node has lost, because most of them return.
//!
//! Freeing a frame and allocating it again costs more than sending its contents. A long run of lost
//! pages is therefore only unmapped from the [shadow process](super::shadow), where an access causes
//! a minor fault. When a page returns, its frame is overwritten and mapped again.
//!
//! **Invariant**: no retained page is mapped, so no thread can read its outdated contents.

use std::fs::File;
use std::ops::Range;

use plurix_sys::userfault::{Fill, Userfault};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::RESERVE_BYTES;
use crate::error::{Context as _, Error, Result};
use crate::sys::ptrace::{self, Stop};
use crate::sys::{Pid, stub};
use crate::tracer::RESERVED;
use crate::{PAGE_BYTES, RangeSet};

/// A shorter run is freed, because that is faster than a system call in another process.
const RUN_BYTES_MIN: u64 = 8 * PAGE_BYTES;
/// Retained frames take at most one part in this many of the host's spare memory.
const SHARE: u64 = 4;
const ACTION: &str = "evict a page";

#[derive(Debug, Default)]
pub(super) struct Retained {
    /// The stopped thread of the shadow process that unmaps pages. Without it, none is retained.
    pub(super) thread: Option<Pid>,
    pages: RangeSet,
    /// The size of `pages`, and its limit.
    bytes: u64,
    bytes_max: u64,
}

/// Returns whether the kernel can map an existing page write-protected (Linux 6.4).
pub(super) fn is_supported(userfault: &Userfault) -> bool {
    // The kernel checks the flags before it finds that the range is not registered.
    let range = RESERVED.start..RESERVED.start + PAGE_BYTES;
    userfault.fill(&range, Fill::Existing, true) != Err(Errno::INVAL)
}

/// Frees the frames of `range`.
pub(super) fn free(memory: &File, range: Range<u64>) -> Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(memory, flags, range.start, range.end - range.start).context(ACTION)
}

impl Retained {
    /// Makes the pages in `range` inaccessible.
    pub(super) fn evict(&mut self, memory: &File, range: Range<u64>) -> Result<()> {
        let length = range.end - range.start;
        let is_worthwhile = length >= RUN_BYTES_MIN && self.bytes + length <= self.bytes_max;
        match self.thread.filter(|_| is_worthwhile) {
            Some(thread) => {
                unmap(thread, &range)?;
                self.bytes += length;
                self.pages.insert(range);
                Ok(())
            }
            None => free(memory, range),
        }
    }

    /// Returns the retained parts of `range`, which the caller must overwrite and map.
    pub(super) fn take(&mut self, range: Range<u64>) -> RangeSet {
        let taken = RangeSet::from_iter(self.pages.within(range.clone()));
        if !taken.is_empty() {
            self.bytes -= taken.len();
            self.pages.remove(range);
        }
        taken
    }

    /// Adapts the limit to the host's `available` bytes. Returns the number of bytes freed.
    pub(super) fn limit(&mut self, memory: &File, available: u64) -> Result<u64> {
        self.bytes_max = (available + self.bytes).saturating_sub(4 * RESERVE_BYTES) / SHARE;
        if self.bytes <= 2 * self.bytes_max {
            return Ok(0);
        }
        (std::mem::take(&mut self.pages).iter()).try_for_each(|it| free(memory, it))?;
        Ok(std::mem::take(&mut self.bytes))
    }

    /// Notes that all frames have been freed.
    pub(super) fn clear(&mut self) {
        (self.pages, self.bytes) = Default::default();
    }
}

/// Removes the page table entries of `range`, which only the process itself can do.
fn unmap(thread: Pid, range: &Range<u64>) -> Result<()> {
    let killed = |_| Error::NodeLost("its threads were killed".to_owned());
    let (mut registers, call) = (
        ptrace::registers(thread).map_err(killed)?,
        RESERVED.start + stub::CALL,
    );
    (registers.rip, registers.rax, registers.orig_rax) = (call, libc::SYS_madvise, -1);
    (registers.rdi, registers.rsi) = (range.start, range.end - range.start);
    registers.rdx = libc::MADV_DONTNEED as u64;
    ptrace::set_registers(thread, registers).map_err(killed)?;
    // A signal can stop the thread before the call.
    while registers.rip == call {
        ptrace::step(thread).map_err(killed)?;
        let stop = ptrace::wait_for(thread, true).map_err(killed)?;
        if let Some((_, Stop::Exited(_) | Stop::Killed(_))) = stop {
            return Err(killed(Errno::SRCH.into()));
        }
        registers = ptrace::registers(thread).map_err(killed)?;
    }
    match registers.rax {
        0 => Ok(()),
        error => Err(Errno::from_raw_os_error(-error as i32)).context(ACTION),
    }
}
