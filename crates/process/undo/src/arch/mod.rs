//! The code that depends on the CPU architecture.

mod x86_64;

pub use x86_64::PAGE_BYTES;
pub(crate) use x86_64::{CYCLES_PER_MILLISECOND, cycles};
