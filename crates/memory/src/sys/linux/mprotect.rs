//! Pages closed by `mprotect`, for kernels that refuse a userfaultfd. Each change of protection from
//! one page to the next costs the kernel an area, and a process may have some 65 000 of them.
//!
//! So a page may be shut here although the view has it open. When areas run short, a whole stretch of
//! pages is shut, which makes one area of it. Whoever touches such a page faults, and the view opens it
//! again without asking the protocol ([`AccessControl::remap`]).

#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::{Mutex, PoisonError};

use rustix::io::Errno;
use rustix::mm::{MprotectFlags, ProtFlags, mprotect};

use super::{AppMapping, Mapped, map_twice, read_write};
use crate::sys::{AccessControl, Memory};
use crate::view::{Access, FixedAddresses};

/// What is shut at once when areas run short.
const CHUNK_BYTES: usize = 128 << 20;
/// The areas that a process may have, unless the kernel says otherwise.
const DEFAULT_MAX_MAP_COUNT: usize = 65_530;

/// See the module's text.
pub(super) struct Mprotect {
    app: AppMapping,
    alias: Mapped,
    bytes: usize,
    vmas: Mutex<VmaBudget>,
}

/// How many areas each stretch of the program's mapping may have. Neighbours that became alike again are
/// counted twice: then a stretch is shut for nothing, which costs one fault.
struct VmaBudget {
    chunks: Vec<usize>,
    total: usize,
    /// The rest is for other views, and for whatever else the process maps.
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

    /// All of `range` gets one protection.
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

    /// The stretch that has the most of them.
    fn most_fragmented(&self) -> Range<usize> {
        let chunks = self.chunks.iter().enumerate();
        let most_fragmented = chunks.max_by_key(|(_, vmas)| **vmas);
        let index = most_fragmented.map_or(0, |(index, _)| index);
        index * CHUNK_BYTES..(index + 1) * CHUNK_BYTES
    }
}

impl Mprotect {
    pub(super) fn new(bytes: usize, placement: Option<&FixedAddresses>) -> io::Result<Self> {
        let (app, alias) = map_twice(bytes, ProtFlags::empty(), placement)?;
        Ok(Self {
            app,
            alias,
            bytes,
            vmas: Mutex::new(VmaBudget::new(bytes)),
        })
    }

    /// Changes the protection of `range`; shuts others first if there would be too many areas. Returns
    /// the number of system calls.
    fn set(&self, range: Range<usize>, access: Access) -> Result<u64, Errno> {
        let mut vmas = self.vmas.lock().unwrap_or_else(PoisonError::into_inner);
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
            // Others of the process need as many.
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
        for mapped in self.app.mapped_ranges(range) {
            let start = self.app.pointer(mapped.start);
            // SAFETY: the range lies in this mapping; protection changes no byte, and who touches what
            // is closed is made to wait by the fault's handler.
            unsafe { mprotect(start, mapped.len(), flags) }?;
        }
        Ok(())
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

    fn attach(&self, memory: &OwnedFd) -> io::Result<()> {
        self.app.replace(memory, ProtFlags::empty())?;
        self.alias.replace(memory, 0, read_write())
    }

    fn unprotect_all(&self) -> io::Result<()> {
        Ok(self.set(0..self.bytes, Access::Write).map(drop)?)
    }

    fn discard(&self, range: Range<usize>) -> bool {
        // SAFETY: the range lies in the mapping, and the caller gives its contents up.
        unsafe { self.alias.remove(range) }.is_ok()
    }
}
