//! The general-purpose registers, by their roles in a system call.

use std::mem::offset_of;

use iced_x86::Register;
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::sys::ptrace::{ERESTART_RESTARTBLOCK, ERESTARTSYS};

/// The `syscall` instruction.
pub(crate) const SYSCALL_CODE: [u8; SYSCALL_BYTES as usize] = [0x0f, 0x05];
/// Length of the `syscall` instruction.
pub(crate) const SYSCALL_BYTES: u64 = 2;
/// Number of bytes below the stack pointer that a function may use.
pub(crate) const RED_ZONE_BYTES: u64 = 128;
/// The value by which the kernel distinguishes 64-bit from 32-bit system calls.
pub(crate) const AUDIT_ARCH: u32 = 0xc000_003e;
/// The value of `orig_rax` outside a system call. The kernel then restarts nothing.
const NO_SYSCALL: i64 = -1;

/// The general-purpose registers, in the layout of `struct user_regs_struct`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Registers {
    r15: u64,
    r14: u64,
    r13: u64,
    r12: u64,
    pub(super) rbp: u64,
    pub(super) rbx: u64,
    r11: u64,
    r10: u64,
    r9: u64,
    r8: u64,
    rax: i64,
    pub(super) rcx: u64,
    rdx: u64,
    rsi: u64,
    rdi: u64,
    orig_rax: i64,
    rip: u64,
    cs: u64,
    eflags: u64,
    rsp: u64,
    ss: u64,
    fs_base: u64,
    segments: [u64; 5],
}

impl Registers {
    /// The offsets in bytes at which `PTRACE_POKEUSER` finds the parts of a system call.
    pub(crate) const SYSCALL_NUMBER_OFFSET: usize = offset_of!(Self, orig_rax);
    pub(crate) const RESULT_OFFSET: usize = offset_of!(Self, rax);
    pub(crate) const ARGUMENT_OFFSETS: [usize; 6] = [
        offset_of!(Self, rdi),
        offset_of!(Self, rsi),
        offset_of!(Self, rdx),
        offset_of!(Self, r10),
        offset_of!(Self, r8),
        offset_of!(Self, r9),
    ];

    pub(crate) fn instruction_pointer(&self) -> u64 {
        self.rip
    }

    /// Moves the instruction pointer. The kernel still restarts an interrupted system call, unlike
    /// after [`jump_to`](Self::jump_to).
    pub(crate) fn set_instruction_pointer(&mut self, address: u64) {
        self.rip = address;
    }

    /// Returns the leaf and the subleaf for a `cpuid` instruction.
    pub(super) fn cpuid_query(&self) -> [u32; 2] {
        [self.rax as u32, self.rcx as u32]
    }

    pub(super) fn set_cpuid_result(&mut self, [eax, ebx, ecx, edx]: [u32; 4]) {
        self.rax = eax.into();
        [self.rbx, self.rcx, self.rdx] = [ebx, ecx, edx].map(u64::from);
    }

    pub(crate) fn stack_pointer(&self) -> u64 {
        self.rsp
    }

    pub(crate) fn frame_pointer(&self) -> u64 {
        self.rbp
    }

    /// Adopts the stack and the thread-local storage of `other`.
    pub(crate) fn set_stack_and_tls(&mut self, other: &Self) {
        self.rsp = other.rsp;
        self.fs_base = other.fs_base;
    }

    /// Returns the number of the current system call, or -1 if there is none.
    pub(crate) fn syscall_number(&self) -> i64 {
        self.orig_rax
    }

    /// Replaces the system call that the thread is entering, or that the kernel will restart.
    pub(crate) fn set_syscall_number(&mut self, number: i64) {
        self.orig_rax = number;
    }

    /// Returns the result of the current system call, which is a negated error number on failure.
    pub(crate) fn result(&self) -> i64 {
        self.rax
    }

    /// Replaces the result. A value such as `-ERESTARTSYS` makes the kernel restart the call.
    pub(crate) fn set_result(&mut self, result: i64) {
        self.rax = result;
    }

    /// Returns the arguments of the current system call.
    pub(crate) fn arguments(&self) -> [u64; 6] {
        [self.rdi, self.rsi, self.rdx, self.r10, self.r8, self.r9]
    }

    /// Returns argument `index` of the current system call, counting from zero.
    pub(crate) fn argument(&self, index: usize) -> u64 {
        self.arguments()[index]
    }

    pub(crate) fn set_arguments(&mut self, arguments: [u64; 6]) {
        [self.rdi, self.rsi, self.rdx, self.r10, self.r8, self.r9] = arguments;
    }

    pub(crate) fn set_argument(&mut self, index: usize, value: u64) {
        let mut arguments = self.arguments();
        arguments[index] = value;
        self.set_arguments(arguments);
    }

    /// Makes the kernel neither execute nor restart the current system call.
    pub(crate) fn cancel_syscall(&mut self) {
        self.orig_rax = NO_SYSCALL;
    }

    /// Ends the current system call with `result`.
    pub(crate) fn finish_syscall(&mut self, result: i64) {
        self.cancel_syscall();
        self.rax = result;
    }

    /// Abandons the current system call, and continues at `address`.
    pub(crate) fn jump_to(&mut self, address: u64) {
        self.cancel_syscall();
        self.rip = address;
    }

    /// Continues with system call `number`, using the `syscall` instruction at `address`.
    pub(crate) fn jump_to_syscall(&mut self, address: u64, number: i64) {
        self.jump_to(address);
        self.rax = number;
    }

    /// Abandons the current system call, and executes its instruction again for call `number`.
    pub(crate) fn repeat_syscall(&mut self, number: i64) {
        self.jump_to_syscall(self.rip - SYSCALL_BYTES, number);
    }

    /// Returns what `register` contributes to an address: the value of a general-purpose register,
    /// or the base of a segment. Returns `None` for a vector register.
    pub(super) fn value_in_address(&self, register: Register) -> Option<u64> {
        let [gs_base, ..] = self.segments;
        let value = match register.full_register() {
            Register::RAX => self.rax as u64,
            Register::RBX => self.rbx,
            Register::RCX => self.rcx,
            Register::RDX => self.rdx,
            Register::RSI => self.rsi,
            Register::RDI => self.rdi,
            Register::RBP => self.rbp,
            Register::RSP => self.rsp,
            Register::R8 => self.r8,
            Register::R9 => self.r9,
            Register::R10 => self.r10,
            Register::R11 => self.r11,
            Register::R12 => self.r12,
            Register::R13 => self.r13,
            Register::R14 => self.r14,
            Register::R15 => self.r15,
            Register::FS => return Some(self.fs_base),
            Register::GS => return Some(gs_base),
            Register::CS | Register::DS | Register::ES | Register::SS => return Some(0),
            _ => return None,
        };
        Some(value & (u64::MAX >> (u64::BITS as usize - 8 * register.size())))
    }

    /// Returns the call that the thread makes if its next instruction is `syscall`.
    pub(crate) fn next_syscall_number(&self) -> i64 {
        self.rax
    }

    /// Returns whether the thread is still at the return address of its latest system call, and
    /// has not been moved back for a restart. `syscall` stores that address in `rcx`.
    pub(crate) fn is_at_syscall_return(&self) -> bool {
        self.rcx == self.rip
    }

    pub(crate) fn is_64_bit(&self) -> bool {
        const USER_CS: u64 = 0x33;
        self.cs == USER_CS
    }

    /// Returns whether the current system call, which the thread has made with `instruction`, uses
    /// the 64-bit numbers. A 64-bit process makes a 32-bit call with `int 0x80`.
    pub(crate) fn is_64_bit_syscall(&self, instruction: [u8; SYSCALL_BYTES as usize]) -> bool {
        self.is_64_bit() && instruction != [0xcd, 0x80]
    }

    /// Returns whether the integer registers equal those of `other`, apart from the instruction
    /// pointer and the flags.
    pub(crate) fn has_same_values(&self, other: &Self) -> bool {
        let values = ..offset_of!(Self, orig_rax);
        self.as_bytes()[values] == other.as_bytes()[values]
    }

    /// Returns whether the thread is in a system call that the kernel would restart.
    pub(crate) fn is_restarting(&self) -> bool {
        self.orig_rax >= 0 && (-ERESTART_RESTARTBLOCK..=-ERESTARTSYS).contains(&self.rax)
    }

    /// Returns whether the interrupted system call continues from state that only the kernel has.
    pub(crate) fn needs_restart_block(&self) -> bool {
        self.orig_rax >= 0 && self.rax == -ERESTART_RESTARTBLOCK
    }
}
