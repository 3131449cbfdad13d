//! The machine code that redirects a call site to the [`handler`](super::handler).
//!
//! The five-byte instruction in front of `syscall` is replaced with a jump of the same length, so
//! no branch target and no stopped thread is affected. The jump leads to a *trampoline* within
//! 2 GiB, which executes the replaced instruction and enters the handler. A *site* is the address
//! of the `syscall` instruction.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::Registers;
use crate::sys::ptrace;
use crate::tracer::{HANDLER, Tracee};

/// Maximum distance between a site and its trampoline.
pub(crate) const REACH: u64 = 0x7f00_0000;
/// The size and the alignment of a trampoline.
pub(crate) const TRAMPOLINE_BYTES: usize = 32;
const JUMP_BYTES: usize = 5;
const JUMP_OPCODE: u8 = 0xe9;

/// An instruction that a jump can replace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Instruction([u8; JUMP_BYTES]);

/// The code around a site, from six bytes in front of it on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Surroundings {
    site: u64,
    code: [u8; 14],
}

impl Surroundings {
    /// Reads the code around `site`. Unreadable code is neither replaceable nor patched.
    pub(crate) fn read(tracee: Tracee, site: u64) -> Self {
        let code = tracee
            .read(site - JUMP_BYTES as u64 - 1)
            .unwrap_or_default();
        Self { site, code }
    }

    /// Returns the five-byte instruction before a `syscall`, if it may be replaced with a jump to
    /// the handler that Plurix injects to serve frequent calls without a ptrace stop.
    ///
    /// Only the known system call wrappers of C libraries qualify. Other code, such as that of Go,
    /// may run on a stack that is too small for the handler.
    pub(crate) fn replaceable(&self) -> Option<Instruction> {
        if !self.is_known_wrapper() {
            return None;
        }
        let [_preceding_byte, rest @ ..] = self.code;
        rest.first_chunk().copied().map(Instruction)
    }

    /// Returns whether the code is that of a system call wrapper in glibc or musl.
    fn is_known_wrapper(&self) -> bool {
        // `code` is one preceding byte, the five bytes, `syscall` (0f 05), and the six bytes after.
        match self.code {
            // With a REX prefix, the `b8` below would be part of another instruction.
            [0x40..=0x4f, 0xb8, ..] => false,
            // mov eax, NUMBER; syscall; cmp rax, -4096 or -4095 (the check for an error)
            [_, 0xb8, _, _, 0, 0, 0x0f, 0x05, 0x48, 0x3d, 0 | 1, 0xf0, 0xff, 0xff]
            // mov rax, [rsp + 16]; syscall (a single thread in glibc 2.41)
            | [_, 0x48, 0x8b, 0x44, 0x24, 0x10, 0x0f, 0x05, 0x5b, 0xc3, ..]
            // mov r9, [rsp + 16]; mov [rsp + 8], r11; syscall (a cancellation point, as in musl)
            | [0x10, 0x4c, 0x89, 0x5c, 0x24, 0x08, 0x0f, 0x05, 0xc3, ..] => true,
            _ => false,
        }
    }

    /// Returns whether the code already jumps to a trampoline for its site.
    pub(crate) fn is_patched(&self, tracee: Tracee) -> bool {
        let [_, opcode, a, b, c, d, ..] = self.code;
        let distance = i32::from_le_bytes([a, b, c, d]);
        let target = self.site.wrapping_add_signed(distance.into());
        opcode == JUMP_OPCODE && site_of(tracee, target) == Some(self.site)
    }
}

/// Returns the machine code to which a patched system call jumps. It executes the `instruction`
/// that the jump has replaced, and enters Plurix's injected handler with `site`, the address of the
/// original `syscall`, in `rcx`.
///
/// It may overwrite `rcx` and `r11`, because `syscall` destroys both anyway.
fn trampoline(instruction: Instruction, site: u64) -> Vec<u8> {
    [
        &instruction.0[..],
        // mov rcx, site
        &[0x48, 0xb9],
        &site.to_le_bytes(),
        // mov r11, HANDLER
        &[0x49, 0xbb],
        &HANDLER.to_le_bytes(),
        // jmp r11
        &[0x41, 0xff, 0xe3],
    ]
    .concat()
}

/// Returns the site of the trampoline at `address`, if there is one.
pub(crate) fn site_of(tracee: Tracee, address: u64) -> Option<u64> {
    let code: [u8; TRAMPOLINE_BYTES] = tracee.read(address).ok()?;
    let instruction = Instruction(*code.first_chunk()?);
    // The site follows the two opcode bytes of the first `mov`.
    let site = u64::from_le_bytes(*code[JUMP_BYTES + 2..].first_chunk()?);
    code.starts_with(&trampoline(instruction, site))
        .then_some(site)
}

/// Writes a trampoline to `address`, and replaces the `instruction` in front of `site` with a jump
/// to it. `memory` is the address space of a process whose threads are all stopped.
pub(crate) fn redirect(
    memory: &File,
    site: u64,
    instruction: Instruction,
    address: u64,
) -> io::Result<()> {
    // The distance counts from the end of the jump, which is `site`.
    let distance = (address.wrapping_sub(site) as u32).to_le_bytes();
    let jump = [&[JUMP_OPCODE][..], &distance].concat();
    memory.write_all_at(&trampoline(instruction, site), address)?;
    memory.write_all_at(&jump, site - JUMP_BYTES as u64)
}

/// Moves a thread that has stopped in a trampoline back to the program's own code, because a signal
/// handler could not unwind the stack from there. Does nothing for a thread that is elsewhere.
///
/// A trampoline is injected code that executes the instruction that a patch has replaced with a
/// jump, and then enters Plurix's system call handler. Its *site* is the `syscall` after that jump.
pub(crate) fn leave_trampoline(tracee: Tracee, mut registers: Registers) -> io::Result<()> {
    // Trampolines are aligned to their size, so rounding down gives the start of one.
    let offset = registers.instruction_pointer() % TRAMPOLINE_BYTES as u64;
    // `site_of` returns `None` if the code there is not a trampoline.
    let Some(site) = site_of(tracee, registers.instruction_pointer() - offset) else {
        return Ok(());
    };
    if offset == 0 {
        // The replaced instruction has not been executed yet, so repeat the jump.
        registers.set_instruction_pointer(site - JUMP_BYTES as u64);
    } else {
        // The replaced instruction is done, so the thread can make the ordinary system call.
        registers.set_instruction_pointer(site);
    }
    ptrace::set_registers(tracee.tid, registers)
}
