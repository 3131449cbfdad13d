//! The memory of a view: one run of pages that the program reaches by one range of addresses, whose
//! pages open and close, and the protocol by another, which is always open.

#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES};

use super::{HostPages, native};
use crate::view::{Access, FixedAddresses, Mechanism};

/// Words in a line.
const LINE_WORDS: usize = CACHE_LINE_BYTES / size_of::<AtomicU64>();

/// Opens and closes pages to the program; owns both mappings. All ranges are whole pages, in bytes
/// from the beginning.
pub(crate) trait AccessControl: Send + Sync {
    /// The program's first byte, and the protocol's: of the same memory, and never closed.
    fn bases(&self) -> [NonNull<u8>; 2];

    /// Whether [`set_access`](Self::set_access) takes pages of different access to one at once.
    fn supports_mixed_access(&self) -> bool;

    /// Takes pages from one access to another; returns how many system calls that took. To take
    /// access away, `from` does not matter.
    fn set_access(&self, range: Range<usize>, from: Access, to: Access) -> io::Result<u64>;

    /// Gives bytes, or zeros if there are none, to closed pages that have no memory yet, and opens them, from
    /// the first one on; returns how many bytes of `range` that was done with, and how many system calls
    /// it took. Stops where it cannot: the rest is as it was.
    fn fill_and_map(&self, _range: Range<usize>, _bytes: &[u8], _access: Access) -> (usize, u64) {
        (0, 0)
    }

    /// Puts pages back that should be open to `access`, in case that the kernel took them from the
    /// mapping, or that the gate shut them for want of something.
    fn remap(&self, _range: Range<usize>, _access: Access) -> io::Result<()> {
        Ok(())
    }

    /// Has other memory from now on, which others have as well; all pages are closed, and none was ever filled.
    fn attach(&self, _memory: &OwnedFd) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Opens all pages, for ever.
    fn unprotect_all(&self) -> io::Result<()>;

    /// Returns the memory of closed pages to the system; returns whether that was done, and the
    /// pages are zero now.
    fn discard(&self, range: Range<usize>) -> bool;
}

/// A view's memory.
pub(crate) struct ViewMemory {
    app_base: NonNull<u8>,
    alias_base: NonNull<u8>,
    bytes: usize,
    /// What of it the program can touch; all if `None`.
    placement: Option<FixedAddresses>,
    access_control: Box<dyn AccessControl>,
}

// SAFETY: the pointers lead into memory that the gate owns, which is Send and bound to no thread.
unsafe impl Send for ViewMemory {}

// SAFETY: a shared reference lends atomic words, and pointers whose users argue for themselves.
unsafe impl Sync for ViewMemory {}

impl ViewMemory {
    /// Zeroed memory of `bytes`, whole pages, closed to the program.
    pub(crate) fn new(
        bytes: usize,
        mechanism: Mechanism,
        placement: Option<&FixedAddresses>,
    ) -> io::Result<Self> {
        let access_control = native::view(bytes, mechanism, placement)?;
        Ok(Self::from_parts(access_control, bytes, placement))
    }

    fn from_parts(
        access_control: Box<dyn AccessControl>,
        bytes: usize,
        placement: Option<&FixedAddresses>,
    ) -> Self {
        let [app_base, alias_base] = access_control.bases();
        Self {
            app_base,
            alias_base,
            bytes,
            placement: placement.cloned(),
            access_control,
        }
    }

    /// An emulated view of pages that others have as well.
    pub(crate) fn emulated_on(pages: &HostPages, bytes: usize) -> io::Result<Self> {
        Ok(Self::from_parts(pages.emulated_view()?, bytes, None))
    }

    /// The addresses between which the program finds it.
    pub(crate) fn addresses(&self) -> Range<usize> {
        let ranges = self
            .placement
            .as_ref()
            .map(|placement| &placement.segments[..]);
        let bounds = ranges.and_then(|ranges| Some(ranges.first()?.start..ranges.last()?.end));
        let bounds = bounds.unwrap_or(0..self.bytes);
        self.app_pointer(bounds.start).addr()..self.app_pointer(bounds.end).addr()
    }

    /// The place of an address of the program, if it is one of this memory.
    pub(crate) fn offset_of(&self, address: usize) -> Option<usize> {
        let at = address.wrapping_sub(self.app_base.as_ptr().addr());
        let is_mapped = match &self.placement {
            Some(placement) => placement.segments.iter().any(|range| range.contains(&at)),
            None => at < self.bytes,
        };
        is_mapped.then_some(at)
    }

    /// Length in bytes.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    /// What opens and closes pages.
    #[inline]
    pub(crate) fn access_control(&self) -> &dyn AccessControl {
        &*self.access_control
    }

    /// The program's address of byte `at`; to be dereferenced only below [`len`](Self::len).
    #[inline]
    pub(crate) fn app_pointer(&self, at: usize) -> *mut u8 {
        self.app_base.as_ptr().wrapping_add(at)
    }

    /// The words of the line at byte `at`, by the alias.
    ///
    /// # Panics
    /// If it is no line of the view.
    #[inline]
    pub(crate) fn cache_line(&self, at: usize) -> &[AtomicU64; LINE_WORDS] {
        self.words(at)
    }

    /// The words of the page at byte `at`, by the alias.
    ///
    /// # Panics
    /// If it is no page of the view.
    #[inline]
    pub(crate) fn page(&self, at: usize) -> &[AtomicU64; PAGE_BYTES / size_of::<AtomicU64>()] {
        self.words(at)
    }

    #[inline]
    fn words<const N: usize>(&self, at: usize) -> &[AtomicU64; N] {
        let length = N * size_of::<AtomicU64>();
        assert!(
            at.is_multiple_of(length) && length <= self.bytes && at <= self.bytes - length,
            "byte {at} begins no part of a view of {} bytes",
            self.bytes
        );
        // SAFETY: the words lie in the alias, aligned, initialised, and mapped while `self` lives;
        // whoever reaches them by the alias does so by atomic words, or argues why nobody else does.
        unsafe { &*self.alias_base.as_ptr().wrapping_add(at).cast() }
    }
}
