//! The buffers that a system call accesses in the program's memory, and their usual sizes in bytes.

use std::ops::Range;

use libc::{PATH_MAX, c_int, epoll_event, pollfd, stat, timespec};
use plurix_coherence::Claim;

pub(crate) const PATH: u64 = PATH_MAX as u64;
pub(crate) const INT: u64 = size_of::<c_int>() as u64;
pub(crate) const POLLFD: u64 = size_of::<pollfd>() as u64;
pub(crate) const EPOLL_EVENT: u64 = size_of::<epoll_event>() as u64;
/// This also suffices for `struct timeval`.
pub(crate) const TIMESPEC: u64 = size_of::<timespec>() as u64;
/// This also suffices for `struct statfs`.
pub(crate) const STAT: u64 = size_of::<stat>() as u64;

/// Memory that the kernel may access, so that the home must pin it during the call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Buffer {
    pub(super) range: Range<u64>,
    pub(super) claim: Claim,
}

/// Returns a buffer that the kernel only reads.
pub(crate) fn reads(address: u64, length: u64) -> Buffer {
    Buffer {
        range: address..address.saturating_add(length),
        claim: Claim::Read,
    }
}

/// Returns a buffer that the kernel may read and write.
pub(crate) fn writes(address: u64, length: u64) -> Buffer {
    Buffer {
        range: address..address.saturating_add(length),
        claim: Claim::Write,
    }
}

/// Returns the three descriptor sets and the timeout of a `select` call with these `arguments`.
pub(crate) fn of_select(arguments: [u64; 6]) -> Vec<Buffer> {
    let [count, readable, writable, exceptional, timeout, _] = arguments;
    // A set has one bit per descriptor, in whole words.
    let set_bytes = u64::from(count as u32).div_ceil(64) * 8;
    vec![
        writes(readable, set_bytes),
        writes(writable, set_bytes),
        writes(exceptional, set_bytes),
        writes(timeout, TIMESPEC),
    ]
}
