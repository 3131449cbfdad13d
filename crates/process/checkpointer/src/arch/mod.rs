//! Everything that depends on the processor architecture.
//!
//! A port is a directory beside [`x86_64`] with the same interface. `cargo xtask tidy` rejects
//! register names, machine code and architecture-specific system calls anywhere else.

mod x86_64;

pub(crate) use x86_64::*;
pub use x86_64::{CpuFeatures, CpuLevel};
