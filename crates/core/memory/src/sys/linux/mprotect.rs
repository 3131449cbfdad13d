//! Page protection with `mprotect`, the fallback where userfaultfd is unavailable. Each protection
//! boundary between adjacent pages needs another virtual memory area (VMA), and a process may have
//! about 65,000 of them.
//!
//! When VMAs run short, a whole chunk of pages is made inaccessible, which merges it into one VMA.
//! The hardware protection can therefore be stricter than the view's access table. The next access
//! to such a page faults, and the view restores it without calling the protocol
//! ([`AccessControl::remap`]).

#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Mutex;

use rustix::io::Errno;
use rustix::mm::{MprotectFlags, ProtFlags, mprotect};

use super::{Mapped, map_twice};
use crate::sys::AccessControl;
use crate::view::Access;

/// Size of the chunk that is made inaccessible when VMAs run short.
const CHUNK_BYTES: usize = 128 << 20;
/// The default of `vm.max_map_count`, used if the actual value cannot be read.
const DEFAULT_MAX_MAP_COUNT: usize = 65_530;

/// The `mprotect` page protection backend.
pub(super) struct Mprotect {
    app: Mapped,
    alias: Mapped,
    bytes: usize,
    vmas: Mutex<VmaBudget>,
}

/// Upper bound on the number of virtual memory areas (VMAs) in each chunk of the application
/// mapping. VMAs that the kernel has merged again are still counted, so a chunk may be made
/// inaccessible needlessly, at the cost of one fault.
struct VmaBudget {
    chunks: Vec<usize>,
    total: usize,
    /// This view's share of the VMA limit. The rest is left for other views and mappings.
    max_total: usize,
}

impl VmaBudget {
    fn new(bytes: usize) -> Self {
        let limit = std::fs::read_to_string("/proc/sys/vm/max_map_count");
        let limit = limit.ok().and_then(|limit| limit.trim().parse().ok());
        Self {
            chunks: vec![0; bytes.div_ceil(CHUNK_BYTES)],
            total: 0,
            max_total: limit.unwrap_or(DEFAULT_MAX_MAP_COUNT) / 4,
        }
    }

    /// Updates the estimates after all of `range` was given the same protection.
    fn record_change(&mut self, range: &Range<usize>) {
        let first = range.start / CHUNK_BYTES;
        for (index, vmas) in self.chunks.iter_mut().enumerate().skip(first) {
            let chunk = index * CHUNK_BYTES..(index + 1) * CHUNK_BYTES;
            if chunk.start >= range.end {
                return;
            }
            let is_whole = range.start <= chunk.start && chunk.end <= range.end;
            let estimate = if is_whole { 0 } else { *vmas + 2 };
            self.total = self.total - *vmas + estimate;
            *vmas = estimate;
        }
    }

    /// Returns the byte range of the chunk with the most VMAs.
    fn most_fragmented(&self) -> Range<usize> {
        let chunks = self.chunks.iter().enumerate();
        let most_fragmented = chunks.max_by_key(|(_, vmas)| **vmas);
        let index = most_fragmented.map_or(0, |(index, _)| index);
        index * CHUNK_BYTES..(index + 1) * CHUNK_BYTES
    }
}

impl Mprotect {
    pub(super) fn new(bytes: usize) -> io::Result<Self> {
        let (app, alias) = map_twice(bytes, ProtFlags::empty())?;
        Ok(Self {
            app,
            alias,
            bytes,
            vmas: Mutex::new(VmaBudget::new(bytes)),
        })
    }

    /// Changes the protection of `range`. If that would exceed the VMA budget, first makes
    /// fragmented chunks inaccessible to merge their VMAs. Returns the number of system calls.
    fn set(&self, range: Range<usize>, access: Access) -> Result<u64, Errno> {
        let mut vmas = crate::lock(&self.vmas);
        let mut calls = 1;
        while vmas.total + 2 > vmas.max_total && vmas.total > 0 {
            let Range { start, end } = vmas.most_fragmented();
            let revoked = self.protect(start..end.min(self.bytes), Access::None);
            vmas.record_change(&(start..end));
            if revoked.is_err() {
                break;
            }
            calls += 1;
        }
        let mut result = self.protect(range.clone(), access);
        if result == Err(Errno::NOMEM) && vmas.total > 0 {
            // Other mappings have used up the VMA limit. Make the whole view inaccessible, which
            // merges its VMAs, and retry.
            self.protect(0..self.bytes, Access::None)?;
            vmas.record_change(&(0..usize::MAX));
            result = self.protect(range.clone(), access);
            calls += 2;
        }
        vmas.record_change(&range);
        result.map(|()| calls)
    }

    fn protect(&self, range: Range<usize>, access: Access) -> Result<(), Errno> {
        let flags = match access {
            Access::None => MprotectFlags::empty(),
            Access::Read => MprotectFlags::READ,
            Access::Write => MprotectFlags::READ | MprotectFlags::WRITE,
        };
        let start = self.app.pointer(range.start);
        // SAFETY: the range is within this mapping, and `mprotect` changes no data. A thread that
        // accesses a protected page blocks in the fault handler.
        unsafe { mprotect(start, range.len(), flags) }
    }
}

impl AccessControl for Mprotect {
    fn bases(&self) -> [NonNull<u8>; 2] {
        [self.app.base(), self.alias.base()]
    }

    fn supports_mixed_access(&self) -> bool {
        true
    }

    fn set_access(&self, range: Range<usize>, _from: Access, to: Access) -> io::Result<u64> {
        Ok(self.set(range, to)?)
    }

    fn remap(&self, range: Range<usize>, access: Access) -> io::Result<()> {
        Ok(self.set(range, access).map(drop)?)
    }

    fn unprotect_all(&self) -> io::Result<()> {
        Ok(self.set(0..self.bytes, Access::Write).map(drop)?)
    }

    fn protect_all(&self) -> io::Result<()> {
        Ok(self.set(0..self.bytes, Access::None).map(drop)?)
    }

    fn discard(&self, range: Range<usize>) -> bool {
        // SAFETY: the range is within the mapping, and the caller no longer needs its contents.
        unsafe { self.alias.remove(range) }.is_ok()
    }
}
