//! Recognizes spin loops in the program's code, and makes them yield.
//!
//! Threads that wait by spinning need a core each. With fewer cores, every hand-over costs a time
//! slice. One instruction of such a loop is therefore replaced with a jump to a *trampoline*, which
//! calls `sched_yield`, executes the instruction, and jumps back.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use iced_x86::{
    Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory, Mnemonic, OpAccess,
    Register,
};

/// Maximum distance of a loop's instructions from the one at which it is found, in bytes.
pub(crate) const RADIUS: u64 = 256;
/// The opcode and the length of `jmp rel32`.
const JUMP: u8 = 0xe9;
const JUMP_BYTES: usize = 5;
const PAUSE: [u8; 2] = [0xf3, 0x90];
/// Maximum distance of a spin loop's instructions from its `pause`, in bytes.
const PAUSE_DISTANCE: usize = 24;
/// Calls `sched_yield` below the red zone, and preserves all registers and flags.
#[rustfmt::skip]
const YIELD: &[&[u8]] = &[
    &[0x48, 0x8d, 0x64, 0x24, 0x80],             // lea rsp, [rsp - 128]
    &[0x50, 0x51, 0x41, 0x53],                   // push rax; push rcx; push r11
    &[0xb8, 24, 0, 0, 0, 0x0f, 0x05, 0xf3, 0x90], // mov eax, 24; syscall; pause
    &[0x41, 0x5b, 0x59, 0x58],                   // pop r11; pop rcx; pop rax
    &[0x48, 0x8d, 0xa4, 0x24, 0x80, 0, 0, 0],    // lea rsp, [rsp + 128]
];

/// The code from [`RADIUS`] bytes in front of an instruction on.
pub(crate) type Code = [u8; 2 * RADIUS as usize];

/// A loop that only another thread can end.
#[derive(Debug)]
pub(crate) struct SpinLoop {
    /// An instruction that each iteration executes and that is long enough to be replaced.
    site: Option<Site>,
}

/// The instruction that a trampoline takes over.
#[derive(Debug)]
struct Site {
    instruction: Instruction,
    bytes: Vec<u8>,
    /// The offset of the memory operand's displacement in `bytes`.
    displacement_offset: usize,
}

/// The code that makes a [`SpinLoop`] yield.
#[derive(Debug)]
pub(crate) struct Patch {
    pub(crate) trampoline: Vec<u8>,
    /// The jump to the trampoline, which is written to the loop's [site](SpinLoop::site).
    pub(crate) jump: Vec<u8>,
}

impl SpinLoop {
    /// Returns the innermost spin loop (one that only polls memory) that contains the instruction
    /// at `address`, so that it can be patched to yield the CPU. `code` is the machine code from
    /// `RADIUS` bytes before `address` to `RADIUS` bytes after it.
    pub(crate) fn find(code: &Code, address: u64) -> Option<Self> {
        let start = address.checked_sub(RADIUS)?;
        let bytes_from = |at: u64| &code[(at - start) as usize..];

        // A loop around `address` ends with a later jump back to `address` or before it.
        let mut jumps_back = jumps_to(start..=address, bytes_from(address), address);
        let (body, jump) = jumps_back.find_map(|jump| {
            let body = spin_loop_body(bytes_from(jump.near_branch_target()), &jump)?;
            Some((body, jump))
        })?;

        // Choose the instruction that the patch will overwrite with a jump (the *site*). A loop
        // without a suitable one is still returned, but cannot be patched.
        let replaceable = body.iter().find(|it| is_replaceable(it, &body, &jump));
        let site = replaceable.map(|it| Site::new(bytes_from(it.ip()), it.ip()));
        Some(Self { site })
    }

    /// Returns the address of the instruction to replace, if the loop has one.
    pub(crate) fn site(&self) -> Option<u64> {
        self.site.as_ref().map(|it| it.instruction.ip())
    }

    /// Builds the code that makes this spin loop yield the CPU: a trampoline to be stored at
    /// `address`, and a jump to it that overwrites one instruction of the loop (the `site`). The
    /// trampoline calls `sched_yield`, executes the overwritten instruction, and jumps back.
    ///
    /// Returns `None` if no instruction can be overwritten, or `address` is beyond 32-bit reach.
    pub(crate) fn patch(&self, address: u64) -> Option<Patch> {
        let site = self.site.as_ref()?;
        let mut trampoline = YIELD.concat();
        let displacement_at = trampoline.len() + site.displacement_offset;
        trampoline.extend(&site.bytes);
        let moved_end = address + trampoline.len() as u64;

        // A RIP-relative operand counts from the end of its instruction. The instruction has moved,
        // so recompute the displacement to reach the same memory.
        if site.instruction.is_ip_rel_memory_operand() {
            let relocated = distance(moved_end, site.instruction.ip_rel_memory_address())?;
            trampoline[displacement_at..][..relocated.len()].copy_from_slice(&relocated);
        }
        trampoline.extend(encode_jump(moved_end, site.instruction.next_ip())?);
        let jump = encode_jump(site.instruction.ip(), address)?;
        Some(Patch { trampoline, jump })
    }
}

impl Site {
    /// Decodes the instruction at the start of `bytes`, which are at `address` in the program, and
    /// records what is needed to move it to a trampoline: its bytes, and the position of its memory
    /// displacement, which must be adjusted if it is RIP-relative.
    fn new(bytes: &[u8], address: u64) -> Self {
        let mut decoder = Decoder::with_ip(64, bytes, address, DecoderOptions::NONE);
        let instruction = decoder.decode();
        Self {
            instruction,
            bytes: bytes[..instruction.len()].to_vec(),
            displacement_offset: decoder
                .get_constant_offsets(&instruction)
                .displacement_offset(),
        }
    }
}

/// Returns whether the middle of `code` is near the instruction that marks a spin loop for the CPU.
pub(crate) fn has_spin_hint(code: &Code) -> bool {
    let near = &code[RADIUS as usize - PAUSE_DISTANCE..][..2 * PAUSE_DISTANCE];
    near.windows(PAUSE.len()).any(|it| it == PAUSE)
}

/// Iterates over the instructions in `bytes`, which are at `address`, up to the first invalid one.
fn decode(bytes: &[u8], address: u64) -> impl Iterator<Item = Instruction> {
    let mut decoder = Decoder::with_ip(64, bytes, address, DecoderOptions::NONE);
    std::iter::repeat_with(move || decoder.decode()).take_while(|it| !it.is_invalid())
}

/// Iterates over the jumps to `targets` in `bytes`, which are at `address`, up to the first call or
/// return.
fn jumps_to(
    targets: RangeInclusive<u64>,
    bytes: &[u8],
    address: u64,
) -> impl Iterator<Item = Instruction> {
    // The branch target of any other instruction is 0.
    decode(bytes, address)
        .take_while(|it| !matches!(it.mnemonic(), Mnemonic::Call | Mnemonic::Ret))
        .filter(move |it| targets.contains(&it.near_branch_target()))
}

/// Encodes the distance between two addresses, if it fits into 32 bits.
fn distance(from: u64, to: u64) -> Option<[u8; 4]> {
    let distance = i32::try_from(to.wrapping_sub(from) as i64).ok()?;
    Some(distance.to_le_bytes())
}

fn encode_jump(from: u64, to: u64) -> Option<Vec<u8>> {
    let mut code = vec![JUMP];
    code.extend(distance(from + JUMP_BYTES as u64, to)?);
    Some(code)
}

/// Returns whether `instruction` can be overwritten with a jump to a trampoline, and runs in every
/// iteration of the loop. `body` is the loop, and `jump` its final branch back.
fn is_replaceable(instruction: &Instruction, body: &[Instruction], jump: &Instruction) -> bool {
    let rest_of_loop = instruction.next_ip()..=jump.ip();
    let skips = |branch: &Instruction| {
        branch.ip() < instruction.ip() && rest_of_loop.contains(&branch.near_branch_target())
    };
    instruction.len() >= JUMP_BYTES
        && instruction.flow_control() == FlowControl::Next
        && !body.iter().any(skips)
}

/// Returns whether `instruction` is GCC's memory fence, `lock or [rsp], 0`, or the same with `add`.
fn is_fence(instruction: &Instruction) -> bool {
    matches!(instruction.mnemonic(), Mnemonic::Or | Mnemonic::Add)
        && instruction.memory_base() == Register::RSP
        && instruction.try_immediate(1).is_ok_and(|it| it == 0)
}

/// Decodes the loop that ends with the backward `jump`, and returns its instructions if it is a
/// spin loop. `bytes` is the machine code from the loop's head, which is the jump's target, on.
fn spin_loop_body(bytes: &[u8], jump: &Instruction) -> Option<Vec<Instruction>> {
    let head = jump.near_branch_target();
    let body = Vec::from_iter(decode(bytes, head).take_while(|it| it.ip() <= jump.ip()));

    // x86 instructions vary in length. If decoding from the loop's head does not arrive exactly at
    // the jump, the bytes were misread.
    let is_aligned = body.last().is_some_and(|it| it.ip() == jump.ip());
    (is_aligned && only_polls(&body, jump)).then_some(body)
}

/// Returns whether a loop is a spin loop, which only another thread can end. `body` are its
/// instructions, and `jump` is the final branch back to its head.
///
/// Such a loop reads memory, never writes it, and carries no register value from one iteration to
/// the next, as a counter would. All iterations are then identical until the memory changes.
fn only_polls(body: &[Instruction], jump: &Instruction) -> bool {
    // Calls, returns and unconditional jumps out of the loop disqualify it.
    let loop_range = jump.near_branch_target()..=jump.ip();
    let can_continue_loop = |instruction: &Instruction| match instruction.flow_control() {
        FlowControl::Next | FlowControl::ConditionalBranch => true,
        FlowControl::UnconditionalBranch => loop_range.contains(&instruction.near_branch_target()),
        _ => false,
    };
    body.iter().all(can_continue_loop) && only_reads_memory(body) && !carries_register_value(body)
}

/// Returns whether the instructions in `body` read memory at least once, and never write it.
fn only_reads_memory(body: &[Instruction]) -> bool {
    let mut factory = InstructionInfoFactory::new();
    let mut has_read = false;

    // A fence may be encoded as a write that changes nothing, so ignore its accesses.
    for instruction in body.iter().filter(|it| !is_fence(it)) {
        for used in factory.info(instruction).used_memory() {
            if !is_read_only(used.access()) {
                return false;
            }
            has_read = true;
        }
    }
    has_read
}

/// Returns whether the loop with the instructions `body` passes a register's value from one
/// iteration to the next, as a counter does. Such a register is first read and then written.
fn carries_register_value(body: &[Instruction]) -> bool {
    let mut factory = InstructionInfoFactory::new();
    let mut read_before_written = BTreeSet::new();
    let mut written = BTreeSet::new();
    for instruction in body {
        let used_registers = factory.info(instruction).used_registers();

        // An instruction reads before it writes. Any access but an unconditional write depends on
        // the register's old value. `full_register` counts `eax` as `rax`.
        for used in used_registers {
            let register = used.register().full_register();
            if used.access() != OpAccess::Write && !written.contains(&register) {
                read_before_written.insert(register);
            }
        }
        for used in used_registers {
            if !is_read_only(used.access()) {
                written.insert(used.register().full_register());
            }
        }
    }
    !read_before_written.is_disjoint(&written)
}

fn is_read_only(access: OpAccess) -> bool {
    matches!(access, OpAccess::Read | OpAccess::CondRead)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 0x1000;

    fn find(bytes: &[u8], position: usize) -> Option<SpinLoop> {
        let mut code = [0xcc; _];
        code[RADIUS as usize - position..][..bytes.len()].copy_from_slice(bytes);
        SpinLoop::find(&code, START + position as u64)
    }

    #[test]
    fn only_a_loop_without_other_work_spins() {
        // mov eax, [rip + 1]; cmp eax, edx; je start
        let polling = [0x8b, 0x05, 1, 0, 0, 0, 0x39, 0xd0, 0x74, 0xf6];
        let site = |position| find(&polling, position).and_then(|it| it.site());
        assert_eq!([0, 6, 8].map(site), [Some(START); 3]);
        // cmp [rax], edx; jne start
        assert_eq!(find(&[0x39, 0x10, 0x75, 0xfc], 2).unwrap().site(), None);
        // add rax, 4; cmp [rax], edx; jne start
        let search = [0x48, 0x83, 0xc0, 4, 0x39, 0x10, 0x75, 0xf8];
        assert!([0, 4, 6].iter().all(|it| find(&search, *it).is_none()));
        // mov rax, [rax]; test rax, rax; jne start
        assert!(find(&[0x48, 0x8b, 0x00, 0x48, 0x85, 0xc0, 0x75, 0xf8], 3).is_none());
        // dec dword [rsp + 8]; jne start
        assert!(find(&[0xff, 0x4c, 0x24, 8, 0x75, 0xfa], 4).is_none());
    }
}
