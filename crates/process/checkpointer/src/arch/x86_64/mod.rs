//! The registers, machine code and system call numbers of x86-64.

mod context;
mod cpu;
#[allow(unsafe_code)]
mod cpuid;
#[allow(unsafe_code)]
pub(crate) mod handler;
pub(crate) mod legacy_delegation;
mod registers;
pub(crate) mod signal_frame;
pub(crate) mod spin_loop;
#[allow(unsafe_code)]
pub(crate) mod stub;
pub(crate) mod thread_abi;
pub(crate) mod xsave;

pub(crate) use context::{Context, XSAVE_TILE_DATA};
pub use cpu::CpuFeatures;
pub(crate) use registers::{Registers, SYSCALL_BYTES};
