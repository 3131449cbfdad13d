//! The registers, machine code and system call numbers of x86-64.

pub(crate) mod call_site;
mod context;
mod cpu;
#[allow(unsafe_code)]
mod cpuid;
#[allow(unsafe_code)]
pub(crate) mod handler;
mod legacy_syscalls;
mod registers;
pub(crate) mod spin_loop;
#[allow(unsafe_code)]
pub(crate) mod stub;
pub(crate) mod syscall_table;
mod xsave;

pub(crate) use context::{Context, XSAVE_TILE_DATA};
pub use cpu::CpuFeatures;
pub(crate) use legacy_syscalls::{obstacle, to_portable};
pub(crate) use registers::{AUDIT_ARCH, RED_ZONE_BYTES, Registers, SYSCALL_BYTES};
pub(crate) use xsave::{HOST_LAYOUT, RegisterLayout, make_portable, return_from_handler};
