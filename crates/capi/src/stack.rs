//! The stacks that the program runs on. They are this process's own memory, so that the kernel and the library find them
//! open at any time, and have the same addresses in each process: what is saved of one can go on in another.
//!
//! A worker also has what the first one's stack was like when it began: `main` may have left something there that others
//! read.

#![allow(unsafe_code)]

use std::io;
use std::ops::Range;

use plurix_programs::STACK_BYTES;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

/// Where the first worker's stack begins; nothing else is mapped there.
const STACKS_BASE: usize = 0x2000_0000_0000;
/// Between two stacks nothing is mapped, so that too deep a program ends and damages nothing.
const GUARD_BYTES: usize = 1 << 20;

/// The addresses of a worker's stack.
pub(crate) fn addresses(slot: usize) -> Range<usize> {
    let begin = STACKS_BASE + slot * (STACK_BYTES + GUARD_BYTES);
    begin..begin + STACK_BYTES
}

/// Maps a worker's stack. To be called once for each in a process.
pub(crate) fn map(slot: usize) -> io::Result<()> {
    let addresses = addresses(slot);
    let start = std::ptr::without_provenance_mut(addresses.start);
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED_NOREPLACE;
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel refuses if anything is there.
    let mapped = unsafe { mmap_anonymous(start, addresses.len(), protection, flags) }?;
    if mapped.expose_provenance() != addresses.start {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    Ok(())
}
