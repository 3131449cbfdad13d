//! Recognizes spin loops in the program's code, and makes them yield.
//!
//! Threads that wait by spinning need a core each. With fewer cores, every hand-over costs a time
//! slice. One instruction of such a loop is therefore replaced with a jump to a *trampoline*, which
//! calls `sched_yield`, executes the instruction, and jumps back.

use std::collections::BTreeSet;

use iced_x86::{
    ConstantOffsets, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory,
    Mnemonic, OpAccess, Register,
};

/// Maximum distance of a loop's instructions from the one at which it is found, in bytes.
pub(crate) const RADIUS: u64 = 256;
const JUMP_BYTES: usize = 5;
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
    /// An instruction that each iteration executes and that is long enough to be replaced,
    /// with its bytes.
    site: Option<(Instruction, ConstantOffsets, Vec<u8>)>,
}

impl SpinLoop {
    /// Returns the innermost spin loop that contains the instruction at `address`.
    pub(crate) fn find(code: &Code, address: u64) -> Option<Self> {
        let start = address.checked_sub(RADIUS)?;
        let bytes_from = |at: u64| &code[(at - start) as usize..];
        let decode = |at| {
            let mut decoder = Decoder::with_ip(64, bytes_from(at), at, DecoderOptions::NONE);
            std::iter::from_fn(move || {
                let it = decoder.decode();
                (!it.is_invalid()).then(|| (it, decoder.get_constant_offsets(&it)))
            })
        };
        let is_backward = |it: &Instruction| (start..=address).contains(&it.near_branch_target());
        let is_local = |it: &Instruction| !matches!(it.mnemonic(), Mnemonic::Call | Mnemonic::Ret);
        let following = decode(address).map(|it| it.0).take_while(is_local);
        following.filter(is_backward).find_map(|jump| {
            let body = decode(jump.near_branch_target()).take_while(|it| it.0.ip() <= jump.ip());
            let body = Vec::from_iter(body);
            let is_movable = |(it, _): &&(Instruction, _)| {
                let skips = |(other, _): &(Instruction, _)| {
                    other.ip() < it.ip()
                        && (it.next_ip()..=jump.ip()).contains(&other.near_branch_target())
                };
                it.len() >= JUMP_BYTES
                    && it.flow_control() == FlowControl::Next
                    && !body.iter().any(skips)
            };
            let site = body
                .iter()
                .find(is_movable)
                .map(|&(it, offsets)| (it, offsets, bytes_from(it.ip())[..it.len()].to_vec()));
            let is_aligned = body.last().is_some_and(|it| it.0.ip() == jump.ip());
            (is_aligned && only_polls(body.iter().map(|it| &it.0), &jump)).then_some(Self { site })
        })
    }

    /// Returns the address of the instruction to replace, if the loop has one.
    pub(crate) fn site(&self) -> Option<u64> {
        self.site.as_ref().map(|it| it.0.ip())
    }

    /// Returns the code of a trampoline at `address`, and the code that replaces the instruction.
    /// Returns `None` if the trampoline is too far away.
    pub(crate) fn trampoline(&self, address: u64) -> Option<[Vec<u8>; 2]> {
        let (instruction, offsets, bytes) = self.site.as_ref()?;
        let distance = |from: u64, to: u64| {
            let distance = i32::try_from(to.wrapping_sub(from) as i64);
            distance.ok().map(i32::to_le_bytes)
        };
        let mut code = YIELD.concat();
        let displacement = code.len() + offsets.displacement_offset();
        code.extend(bytes);
        let end = address + code.len() as u64;
        if instruction.is_ip_rel_memory_operand() {
            let moved = distance(end, instruction.ip_rel_memory_address())?;
            code[displacement..][..moved.len()].copy_from_slice(&moved);
        }
        let jump = |from: u64, to| Some([&[0xe9][..], &distance(from + 5, to)?].concat());
        code.extend(jump(end, instruction.next_ip())?);
        Some([code, jump(instruction.ip(), address)?])
    }
}

/// Returns whether the `body` of a loop that ends with `jump` loads from memory, and leaves nothing
/// behind that its next iteration reads.
fn only_polls<'a>(body: impl Iterator<Item = &'a Instruction>, jump: &Instruction) -> bool {
    let (mut factory, mut loads) = (InstructionInfoFactory::new(), false);
    let (mut inputs, mut outputs) = (BTreeSet::new(), BTreeSet::new());
    let is_read = |access| matches!(access, OpAccess::Read | OpAccess::CondRead);
    for instruction in body {
        let info = factory.info(instruction);
        // GCC's memory fence is `lock or [rsp], 0`.
        let is_fence = matches!(instruction.mnemonic(), Mnemonic::Or | Mnemonic::Add)
            && instruction.memory_base() == Register::RSP
            && instruction.try_immediate(1).is_ok_and(|it| it == 0);
        let stays = match instruction.flow_control() {
            FlowControl::Next | FlowControl::ConditionalBranch => true,
            FlowControl::UnconditionalBranch => {
                (jump.near_branch_target()..=jump.ip()).contains(&instruction.near_branch_target())
            }
            _ => false,
        };
        if !stays || !is_fence && !info.used_memory().iter().all(|it| is_read(it.access())) {
            return false;
        }
        loads |= !is_fence && !info.used_memory().is_empty();
        let registers = info.used_registers().iter();
        let read = registers
            .clone()
            .filter(|it| it.access() != OpAccess::Write);
        let read = read.map(|it| it.register().full_register());
        inputs.extend(read.filter(|it| !outputs.contains(it)));
        let written = registers.filter(|it| !is_read(it.access()));
        outputs.extend(written.map(|it| it.register().full_register()));
    }
    loads && inputs.is_disjoint(&outputs)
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
