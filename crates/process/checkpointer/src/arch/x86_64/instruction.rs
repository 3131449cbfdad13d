//! Determines which memory an instruction accesses.

use iced_x86::{Decoder, DecoderOptions, InstructionInfoFactory, Mnemonic, OpAccess, OpKind};

use super::Registers;
use crate::distributed::syscall_buffers::{Buffer, reads, writes};

/// Maximum length of an instruction in bytes.
pub(crate) const BYTES_MAX: usize = 15;
/// Bounds the operands without a fixed size: those of `xsave`, and of one step of `rep movs`.
const VARIABLE_BYTES_MAX: u64 = 16 << 10;

/// What an instruction does.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It accesses at most this memory.
    Accesses(Vec<Buffer>),
    SystemCall,
    /// It is invalid, or its addresses do not follow from the general-purpose registers.
    Unknown,
}

/// Decodes the instruction at the start of `code`, which a thread with these `registers` is about
/// to execute.
pub(crate) fn effect(code: &[u8], registers: &Registers) -> Effect {
    let address = registers.instruction_pointer();
    let instruction = Decoder::with_ip(u64::BITS, code, address, DecoderOptions::NONE).decode();
    match instruction.mnemonic() {
        Mnemonic::Syscall => return Effect::SystemCall,
        // These enter the kernel, or access memory that their operands do not describe.
        Mnemonic::INVALID | Mnemonic::Int | Mnemonic::Sysenter | Mnemonic::Clzero => {
            return Effect::Unknown;
        }
        // A bit number in a register can exceed the operand.
        Mnemonic::Bt | Mnemonic::Btc | Mnemonic::Btr | Mnemonic::Bts
            if instruction.op0_kind() == OpKind::Memory
                && instruction.op1_kind() == OpKind::Register =>
        {
            return Effect::Unknown;
        }
        _ => {}
    }

    let mut buffers = Vec::new();
    for operand in InstructionInfoFactory::new()
        .info(&instruction)
        .used_memory()
    {
        let value_of = |register, _, _| registers.value_in_address(register);
        let Some(address) = operand.virtual_address(0, value_of) else {
            return Effect::Unknown;
        };
        let bytes = match operand.memory_size().size() as u64 {
            0 => VARIABLE_BYTES_MAX,
            bytes => bytes,
        };
        buffers.push(match operand.access() {
            OpAccess::Read | OpAccess::CondRead => reads(address, bytes),
            _ => writes(address, bytes),
        });
    }
    Effect::Accesses(buffers)
}

#[cfg(test)]
mod tests {
    use zerocopy::FromZeros as _;

    use super::*;

    #[test]
    fn explicit_and_implicit_operands_are_found() {
        let mut registers = Registers::new_zeroed();
        registers.set_instruction_pointer(0x1000);
        registers.set_arguments([0x2000, 0x3000, 0, 0, 0, 0]);
        let accesses = |buffers: &[Buffer]| Effect::Accesses(buffers.to_vec());
        let cases: [(&[u8], Effect); 6] = [
            // lock inc dword [rdi + 4]
            (&[0xf0, 0xff, 0x47, 4], accesses(&[writes(0x2004, 4)])),
            // mov eax, [rip + 0x10]
            (&[0x8b, 5, 0x10, 0, 0, 0], accesses(&[reads(0x1016, 4)])),
            // movsb
            (&[0xa4], accesses(&[writes(0x2000, 1), reads(0x3000, 1)])),
            (&[0x0f, 0x05], Effect::SystemCall),
            // bts [rdi], eax
            (&[0x0f, 0xab, 0x07], Effect::Unknown),
            // vpgatherdd xmm0, [rdi + xmm1], xmm2
            (&[0xc4, 0xe2, 0x69, 0x90, 0x04, 0x0f], Effect::Unknown),
        ];
        for (code, expected) in cases {
            assert_eq!(effect(code, &registers), expected, "{code:x?}");
        }
    }
}
