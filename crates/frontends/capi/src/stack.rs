//! The stacks that the program runs on.
//!
//! Stacks are private memory of the process, so the kernel and the runtime can always access them
//! without a coherence fault. Each has the same address in every process, so a saved stack can be
//! resumed in another process.
//!
//! Every worker also maps a copy of worker 0's stack as of the worker's start, because `main` may
//! pass pointers to its local variables.

#![allow(unsafe_code)]

use std::io;
use std::ops::Range;

use plurix_jobs::STACK_BYTES;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

/// Lowest address of worker 0's stack, in an otherwise unused part of the address space.
const STACKS_BASE: usize = 0x2000_0000_0000;
/// Size of the unmapped gap between stacks. A stack overflow faults there instead of corrupting
/// memory.
const GUARD_BYTES: usize = 1 << 20;

/// Returns the address range of a worker's stack.
pub(crate) fn addresses(slot: usize) -> Range<usize> {
    let begin = STACKS_BASE + slot * (STACK_BYTES + GUARD_BYTES);
    begin..begin + STACK_BYTES
}

/// Maps a worker's stack. Must be called at most once per slot in a process.
pub(crate) fn map(slot: usize) -> io::Result<()> {
    let addresses = addresses(slot);
    let start = std::ptr::without_provenance_mut(addresses.start);
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED_NOREPLACE;
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: with `FIXED_NOREPLACE`, the kernel does not replace an existing mapping.
    let mapped = unsafe { mmap_anonymous(start, addresses.len(), protection, flags) }?;
    if mapped.expose_provenance() != addresses.start {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    Ok(())
}
