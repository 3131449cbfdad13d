//! The part of each process's address space that belongs to the tracer. It is not part of a
//! checkpoint.
//!
//! ```text
//!   RESERVED.start   DATA                    OUTPUT          VDSO                 RESERVED.end
//!   │ stub, handler  │ arguments, call table │ shared memory │ the vDSO after a restore │
//! ```

use std::ops::Range;

use super::fast_path;
use crate::arch::handler;
use crate::memory::PAGE_BYTES;

/// Below the lowest address of a position-independent executable. No randomized layout has mappings
/// there, and the sanitizers leave the range to the application.
pub(crate) const RESERVED: Range<u64> = 0x5540_0000_0000..0x5540_0100_0000;
pub(crate) const DATA: u64 = RESERVED.start + PAGE_BYTES;
pub(crate) const VDSO: u64 = RESERVED.end - (1 << 20);
/// The code and the shared memory of the [`fast_path`].
pub(crate) const HANDLER: u64 = DATA - handler::BYTES as u64;
pub(crate) const OUTPUT: u64 = GRANTS - fast_path::output_buffer::BYTES;
pub(crate) const GRANTS: u64 = VDSO - plurix_undo::GrantTable::BYTES;
/// The part of the data area that is mapped only while a large batch runs, because it would count
/// against the program's limits on virtual and locked memory.
pub(crate) const OVERFLOW: Range<u64> = DATA + (128 << 10)..OUTPUT;

/// Buffers for the [translated](super::translation) arguments of running threads, and the size of
/// each. The end of the mapped data holds a `siginfo_t` for each thread.
pub(super) const ARGUMENTS: Range<u64> = DATA + (32 << 10)..DATA + (96 << 10);
pub(super) const ARGUMENT_BYTES: u64 = 256;
/// A word with which the companion finds out whether two processes share their memory.
pub(super) const MARKER: u64 = ARGUMENTS.start - 8;
