//! Error types. [`AccessError`] is handled by the caller, for example by fetching a page. [`Error`]
//! usually needs an operator, for example to raise a resource limit.

use std::io;

use plurix_wire::PageNumber;

use crate::borrows::BorrowedRange;
use crate::view::{Mechanism, PageRange};

/// Failure to reserve or protect memory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The kernel refused to reserve address space for even the minimum heap size.
    #[error(
        "cannot reserve {bytes} bytes of address space for the heap; \
         check `ulimit -v`, `ulimit -f` and vm.overcommit_memory"
    )]
    Reserve {
        /// The last size tried, in bytes.
        bytes: u64,
        /// The underlying OS error.
        source: io::Error,
    },
    /// A view could not be created with the given protection mechanism.
    #[error(
        "cannot reserve {bytes} bytes for a view of shared pages using {mechanism}; \
         check `ulimit -v`, `ulimit -f` and the sandbox policy of this process"
    )]
    View {
        /// The requested size in bytes.
        bytes: u64,
        /// The page protection mechanism that was tried.
        mechanism: Mechanism,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The kernel refused to change the protection of pages in a view.
    #[error("cannot change the protection of {range} in a view")]
    Access {
        /// The affected pages.
        range: PageRange,
        /// The underlying OS error.
        source: io::Error,
    },
    /// Page protection in a view is so fragmented that the process exceeded the kernel's limit on
    /// memory mappings.
    #[error(
        "cannot change the protection of {range} in a view: the process has too many mappings; \
         raise vm.max_map_count, or permit userfaultfd, which needs no extra mappings"
    )]
    TooManyMappings {
        /// The affected pages.
        range: PageRange,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The process already has the maximum number of views registered for fault handling.
    #[error("{max} views of shared pages are in use in this process; drop one first")]
    TooManyViews {
        /// The maximum number of views per process.
        max: usize,
    },
    /// The page fault signal handler or its alternate stack could not be installed.
    #[error("cannot set up page fault handling in this process")]
    FaultSetup {
        /// The underlying OS error.
        source: io::Error,
    },
}

/// The reason an access failed. A failed access leaves the heap unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AccessError {
    /// The page is not cached locally. Fetch and install it, then retry the access.
    #[error("page {page} is not present; fetch and install it, then retry the access")]
    Missing {
        /// The first missing page in the accessed range.
        page: PageNumber,
    },
    /// The access extends past the end of the heap, so the pointer is forged or corrupt.
    #[error("invalid pointer: {length} bytes at heap offset {offset:#x} are out of bounds")]
    OutOfBounds {
        /// Heap offset of the access.
        offset: u64,
        /// Length of the access in bytes, saturated at `u64::MAX`.
        length: u64,
    },
    /// The offset is misaligned for the type, so the pointer is forged or corrupt.
    #[error("invalid pointer: heap offset {offset:#x} is not aligned to {align} bytes")]
    Misaligned {
        /// Heap offset of the access.
        offset: u64,
        /// The required alignment in bytes.
        align: usize,
    },
    /// Two values that were requested for simultaneous mutable access overlap.
    #[error("values at heap offsets {first:#x} and {second:#x} overlap; open one at a time")]
    Overlap {
        /// Heap offset of the first value.
        first: u64,
        /// Heap offset of the second value.
        second: u64,
    },
    /// The requested range conflicts with a live borrow.
    #[error("cannot borrow {requested}: already borrowed {existing}; drop that borrow first")]
    AlreadyBorrowed {
        /// The requested borrow.
        requested: BorrowedRange,
        /// The live borrow that overlaps the requested range.
        existing: BorrowedRange,
    },
    /// The page's protection forbids the access. Emulated views return this instead of faulting.
    #[error("page {page} of an emulated view is protected; grant access to it, then retry")]
    Protected {
        /// The first protected page in the accessed range.
        page: PageNumber,
    },
}
