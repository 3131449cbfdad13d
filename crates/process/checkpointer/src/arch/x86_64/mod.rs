//! The registers, machine code and system call numbers of x86-64.

mod address_space;
pub(crate) mod call_site;
mod context;
mod cpu;
pub(crate) mod cpu_level;
#[allow(unsafe_code)]
mod cpuid;
#[allow(unsafe_code)]
pub(crate) mod handler;
pub(crate) mod instruction;
pub(crate) mod kernel_interfaces;
pub(crate) mod legacy_syscalls;
pub(crate) mod optional_registers;
mod registers;
pub(crate) mod signal_frame;
pub(crate) mod spin_loop;
#[allow(unsafe_code)]
pub(crate) mod stub;
pub(crate) mod syscall_memory;
pub(crate) mod syscall_table;
pub(crate) mod thread_abi;
pub(crate) mod vdso;
mod xsave;

pub(crate) use address_space::{ADDRESS_BITS, ADDRESS_END, TABLE_BYTES};
pub(crate) use context::Context;
pub use cpu::CpuFeatures;
pub use cpu_level::CpuLevel;
pub(crate) use legacy_syscalls::{obstacle, to_portable};
pub(crate) use registers::{AUDIT_ARCH, RED_ZONE_BYTES, Registers, SYSCALL_BYTES, SYSCALL_CODE};
pub(crate) use xsave::{
    HOST_LAYOUT, RegisterLayout, reserve_signal_stack, restrict_trampolines, return_from_handler,
};
