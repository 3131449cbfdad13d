//! Unwinds stack frames with the registers and the calling convention of x86-64.

use addr2line::gimli::{CfaRule, RegisterRule, UnwindTableRow, X86_64};

/// A `call` pushes the return address, which is therefore the last word of the callee's frame.
const RETURN_ADDRESS_BYTES: u64 = 8;

/// How to find the caller of a function.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameRule {
    /// Whether `size` is relative to the frame pointer instead of the stack pointer.
    uses_frame_pointer: bool,
    /// The distance to the end of the frame, which DWARF calls the canonical frame address.
    size: i64,
    /// Where the caller's frame pointer is saved, relative to the end of the frame.
    saved_frame_pointer: Option<i64>,
}

impl FrameRule {
    /// Extracts from a row of the `.eh_frame` unwind table how to find a function's caller.
    ///
    /// Returns `None` unless the row locates the end of the frame (DWARF's CFA) relative to `rsp`
    /// or `rbp`, because the unwinder knows no other registers.
    pub(crate) fn from_row(row: &UnwindTableRow<usize>) -> Option<Self> {
        let CfaRule::RegisterAndOffset { register, offset } = *row.cfa() else {
            return None;
        };
        let uses_frame_pointer = match register {
            X86_64::RBP => true,
            X86_64::RSP => false,
            _ => return None,
        };
        let saved_frame_pointer = match row.register(X86_64::RBP) {
            Some(RegisterRule::Offset(offset)) => Some(offset),
            // Assume that the function has left the caller's `rbp` in the register.
            _ => None,
        };
        Some(Self {
            uses_frame_pointer,
            size: offset,
            saved_frame_pointer,
        })
    }
}

/// The registers that identify a stack frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame {
    /// The instruction at which the function continues.
    pub(crate) next_instruction: u64,
    pub(crate) stack_pointer: u64,
    frame_pointer: u64,
}

impl Frame {
    /// Takes the values of `rip`, `rsp` and `rbp`.
    pub(crate) fn new([rip, rsp, rbp]: [u64; 3]) -> Self {
        Self {
            next_instruction: rip,
            stack_pointer: rsp,
            frame_pointer: rbp,
        }
    }

    /// Unwinds one stack frame: returns the caller's registers, as the `rule` for the current
    /// instruction locates them. `read` returns the word at an address of the stack. Returns `None`
    /// if a needed word cannot be read.
    pub(crate) fn caller(self, rule: FrameRule, read: impl Fn(u64) -> Option<u64>) -> Option<Self> {
        let base = if rule.uses_frame_pointer {
            self.frame_pointer
        } else {
            self.stack_pointer
        };
        let frame_end = base.checked_add_signed(rule.size)?;
        // The return address is the last word of the frame, and the caller's stack follows it.
        Some(Self {
            next_instruction: read(frame_end.checked_sub(RETURN_ADDRESS_BYTES)?)?,
            stack_pointer: frame_end,
            frame_pointer: match rule.saved_frame_pointer {
                Some(offset) => read(frame_end.checked_add_signed(offset)?)?,
                None => self.frame_pointer,
            },
        })
    }
}
