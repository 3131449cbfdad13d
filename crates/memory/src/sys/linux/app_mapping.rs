//! The program's side of a view: one mapping where the kernel likes it, or several at addresses that the program has
//! chosen. Its bytes have addresses that follow from the first one's in both cases.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::{self, NonNull};

use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags, mmap};

use super::{Mapped, map_pages, with_page_advice};
use crate::view::FixedAddresses;

/// See the module's text.
pub(super) struct AppMapping {
    base: NonNull<c_void>,
    bytes: usize,
    placement: Option<FixedAddresses>,
    segments: Vec<Mapped>,
}

// SAFETY: mappings belong to the process, not to a thread; `base` is only a number to reckon with.
unsafe impl Send for AppMapping {}

// SAFETY: a shared reference only tells where bytes are.
unsafe impl Sync for AppMapping {}

impl AppMapping {
    pub(super) fn map(
        memory: &OwnedFd,
        bytes: usize,
        protection: ProtFlags,
        placement: Option<&FixedAddresses>,
    ) -> io::Result<Self> {
        let Some(placement) = placement else {
            let mapped = map_pages(memory, bytes, protection)?;
            return Ok(Self {
                base: mapped.base,
                bytes,
                placement: None,
                segments: vec![mapped],
            });
        };
        let base = ptr::with_exposed_provenance_mut::<c_void>(placement.base);
        let base = NonNull::new(base).ok_or(Errno::INVAL)?;
        if placement
            .segments
            .last()
            .is_none_or(|segment| segment.end > bytes)
        {
            return Err(Errno::INVAL.into());
        }
        let flags = MapFlags::SHARED | MapFlags::NORESERVE | MapFlags::FIXED;
        let map = |segment: &Range<usize>| {
            let address = base.as_ptr().wrapping_byte_add(segment.start);
            // SAFETY: who made the wanted has promised that nobody relies on what is there.
            let mapped = unsafe {
                mmap(
                    address,
                    segment.len(),
                    protection,
                    flags,
                    memory,
                    segment.start as u64,
                )
            };
            with_page_advice(Mapped::new(mapped?, segment.len()))
        };
        let mapped = placement.segments.iter().map(map);
        Ok(Self {
            base,
            bytes,
            segments: mapped.collect::<io::Result<_>>()?,
            placement: Some(placement.clone()),
        })
    }

    /// Has other memory from now on, of the same length.
    pub(super) fn replace(&self, memory: &OwnedFd, protection: ProtFlags) -> io::Result<()> {
        let offset_of = |segment: &Mapped| {
            segment
                .base
                .addr()
                .get()
                .wrapping_sub(self.base.addr().get())
        };
        let mut segments = self.segments.iter();
        segments.try_for_each(|segment| segment.replace(memory, offset_of(segment), protection))
    }

    /// Address of byte `at`.
    pub(super) fn pointer(&self, at: usize) -> *mut c_void {
        self.base.as_ptr().wrapping_byte_add(at)
    }

    pub(super) fn base(&self) -> NonNull<u8> {
        self.base.cast()
    }

    /// What of `range` is mapped.
    pub(super) fn mapped_ranges(&self, range: Range<usize>) -> Vec<Range<usize>> {
        match &self.placement {
            Some(placement) => placement.intersect(range).collect(),
            None => std::iter::once(range.start..range.end.min(self.bytes)).collect(),
        }
    }
}
