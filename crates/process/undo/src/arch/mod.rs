//! The code that depends on the CPU architecture.

mod x86_64;

pub(crate) use x86_64::{CYCLES_PER_MILLISECOND, cycles};
