//! The registers, machine code and system call numbers of x86-64.

mod address_space;
mod context;
mod cpu;
#[allow(unsafe_code)]
mod cpuid;
#[allow(unsafe_code)]
pub(crate) mod handler;
pub(crate) mod kernel_interfaces;
pub(crate) mod optional_registers;
mod registers;
pub(crate) mod spin_loop;
#[allow(unsafe_code)]
pub(crate) mod stub;
pub(crate) mod vdso;
pub(crate) mod xsave;

pub(crate) use address_space::{ADDRESS_BITS, ADDRESS_END, TABLE_BYTES};
pub(crate) use context::Context;
pub use cpu::CpuFeatures;
pub(crate) use registers::{Registers, SYSCALL_BYTES};
