//! The processor time that a machine spends outside the program, in picoseconds.
//!
//! Except for the page fault, the values were fitted to runs of the paper's `simulator` study, on a
//! virtual machine with two AMD EPYC cores. Its `held-out` study was not used for fitting.

/// Cost of sending or receiving one message over TCP.
pub(super) const MESSAGE: u64 = 10_000_000;
/// Cost of each byte that a machine sends, or that a station receives and installs.
pub(super) const TRANSFERRED_BYTE: u64 = 1000;
/// Cost of each byte that the page server receives, applies and logs.
pub(super) const STORED_BYTE: u64 = 5000;
/// Cost of a page fault that is handled on the faulting thread, measured with userfaultfd.
pub(super) const PAGE_FAULT: u64 = 3_300_000;
/// Cost of the before-image of each byte that a transaction borrows mutably.
pub(super) const BORROWED_BYTE: u64 = 150;
/// Cost of encoding each byte of a commit.
pub(super) const COMMITTED_BYTE: u64 = 2000;
/// Cost of passing a shared processor to a waiting machine. It is far more than a context switch,
/// because stations without work spin before they sleep.
pub(super) const HANDOVER: u64 = 120_000_000;
