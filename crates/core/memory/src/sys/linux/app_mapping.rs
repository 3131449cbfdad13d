//! The application mapping of a view: either one mapping at a kernel-chosen address, or several
//! segments at fixed addresses. In both cases, a byte's address is the base address plus its
//! offset.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::{self, NonNull};

use rustix::io::Errno;
use rustix::mm::ProtFlags;

use super::{Mapped, map_pages};
use crate::view::FixedAddresses;

/// The mapped segments through which the application accesses a view.
pub(super) struct AppMapping {
    base: NonNull<c_void>,
    bytes: usize,
    placement: Option<FixedAddresses>,
    _segments: Vec<Mapped>,
}

// SAFETY: mappings are not tied to a thread, and `base` is only used for address arithmetic.
unsafe impl Send for AppMapping {}

// SAFETY: a shared reference only exposes addresses.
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
                base: mapped.base().cast(),
                bytes,
                placement: None,
                _segments: vec![mapped],
            });
        };
        let base = ptr::with_exposed_provenance_mut::<c_void>(placement.base);
        let base = NonNull::new(base).ok_or(Errno::INVAL)?;
        if placement.segments.last().is_none_or(|it| it.end > bytes) {
            return Err(Errno::INVAL.into());
        }
        let map = |segment: &Range<usize>| {
            let address = base.as_ptr().wrapping_byte_add(segment.start);
            // SAFETY: the caller of `FixedAddresses::new` guaranteed that this range may be
            // replaced.
            unsafe { Mapped::fixed(address, segment.len(), protection, memory, segment.start) }
        };
        let mapped = placement.segments.iter().map(map);
        Ok(Self {
            base,
            bytes,
            _segments: mapped.collect::<io::Result<_>>()?,
            placement: Some(placement.clone()),
        })
    }

    /// Returns the address of byte `at`.
    pub(super) fn pointer(&self, at: usize) -> *mut c_void {
        self.base.as_ptr().wrapping_byte_add(at)
    }

    pub(super) fn base(&self) -> NonNull<u8> {
        self.base.cast()
    }

    /// Returns the subranges of `range` that are mapped.
    pub(super) fn mapped_ranges(&self, range: Range<usize>) -> Vec<Range<usize>> {
        match &self.placement {
            Some(placement) => placement.intersect(range).collect(),
            None => std::iter::once(range.start..range.end.min(self.bytes)).collect(),
        }
    }
}
