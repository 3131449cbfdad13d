//! Records the call stacks at which a profiled program gets memory from the kernel. An allocator
//! does that for each large block, so the program needs no instrumentation.

use std::ops::Range;

use libc::*;
use rangemap::RangeMap;

use super::{RESERVED, Tracee};
use crate::arch::Registers;
use crate::sys::ptrace::{self, Syscall};
use crate::{PAGE_BYTES, sys};

/// Number of bytes of the caller's stack that are copied.
const STACK_BYTES: u64 = 2048;
/// Maximum number of recorded allocations.
const COUNT_MAX: usize = 1 << 16;
/// By this much glibc extends the heap beyond the requested block, for later small blocks.
const TOP_PAD: u64 = (128 << 10) + PAGE_BYTES;

/// Why a range of memory was allocated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// It is the stack of the thread with this number. Stacks are numbered from 1, in the order of
    /// their allocation.
    Stack(usize),
    /// It is one block, which was allocated in this state.
    Block {
        /// The instruction pointer, the stack pointer and the frame pointer.
        registers: [u64; 3],
        /// The memory from the stack pointer on.
        stack: Vec<u8>,
    },
}

/// The most recent allocation at each address.
#[derive(Debug, Default)]
pub struct Allocations {
    ranges: RangeMap<u64, Origin>,
    stack_count: usize,
    /// The end of the heap, once it is known.
    program_break: Option<u64>,
}

impl Allocations {
    /// The system calls that allocate memory.
    pub(crate) const CALLS: [c_long; 3] = [SYS_mmap, SYS_mremap, SYS_brk];

    /// Returns the memory that is copied for a thread with the given stack pointer.
    pub(crate) fn stack_range(pointer: u64) -> Range<u64> {
        pointer..pointer.saturating_add(STACK_BYTES)
    }

    /// Returns the origin of the allocation that contains `address`.
    #[must_use]
    pub fn find(&self, address: u64) -> Option<&Origin> {
        self.ranges.get(&address)
    }

    /// Records the origin of the memory that a successful `mmap`, `mremap` or `brk` has allocated,
    /// so that a profile can attribute an address to a thread's stack or to the allocating call
    /// stack. `result` is the call's return value.
    pub(super) fn record(&mut self, tracee: Tracee, call: &Syscall, result: u64) {
        let range = self.allocated_range(call, result);
        if call.number == SYS_brk {
            self.program_break = Some(result);
        }
        if range.is_empty() {
            return;
        }

        // An earlier allocation at these addresses is obsolete, even if no new one is recorded.
        self.ranges.remove(range.clone());

        let Some(origin) = self.new_origin(tracee, call) else {
            return;
        };
        let end = match call.number {
            // glibc extends the heap by `TOP_PAD` extra bytes, which belong to later allocations.
            SYS_brk => range.end.saturating_sub(TOP_PAD),
            _ => range.end,
        };
        if end > range.start && self.ranges.len() < COUNT_MAX {
            self.ranges.insert(range.start..end, origin);
        }
    }

    /// Describes the allocation that `tracee` has made with `call`. A stack gets the next number.
    /// Returns `None` if the memory is neither a stack nor a block, or if the thread is unreadable.
    fn new_origin(&mut self, tracee: Tracee, call: &Syscall) -> Option<Origin> {
        if call.number == SYS_mmap {
            let [_, _, protection, flags, ..] = call.arguments;
            if flags as c_int & MAP_STACK != 0 {
                self.stack_count += 1;
                return Some(Origin::Stack(self.stack_count));
            }
            // An inaccessible mapping only reserves an allocator's arena, and is not a block.
            if protection as c_int == PROT_NONE {
                return None;
            }
        }
        capture_call_stack(tracee)
    }

    /// Returns the addresses that an `mmap`, `mremap` or `brk` with `result` has allocated. For
    /// `brk`, they start at `program_break`, the end of the heap before the call.
    fn allocated_range(&self, call: &Syscall, result: u64) -> Range<u64> {
        match (call.number, call.arguments) {
            // The first `brk` only reveals the end of the heap, so its range is empty.
            (SYS_brk, _) => {
                let previous_break = self.program_break.unwrap_or(result);
                previous_break..result
            }
            (SYS_mremap, [_, _, new_length, ..]) => result..result + new_length,
            (_, [_, mmap_length, ..]) => result..result + mmap_length,
        }
    }

    /// Corrects the profile's record of the allocation that has returned `result` to a thread on
    /// another host, whose registers are `caller`.
    ///
    /// A local *deputy* thread has made the call in that thread's place, from the tracer's injected
    /// code at the addresses `RESERVED`. `record` has therefore saved the deputy's registers, from
    /// which the program's stack cannot be unwound. This replaces them, and keeps the stack bytes.
    pub(crate) fn set_caller(&mut self, result: u64, caller: Registers) {
        // `brk` returns the end of the new memory, and the other calls return its start.
        let address = match caller.syscall_number() {
            SYS_brk => result.saturating_sub(1),
            _ => result,
        };
        // Take the nearest range at or below the address, because the range of a `brk` ends before
        // the new break. If the call was not recorded, that range belongs to an older allocation,
        // which the check for a deputy's registers leaves alone.
        let below = 0..address.saturating_add(1);
        let found = self.ranges.overlapping(below).next_back();
        let Some((range, Origin::Block { registers, stack })) = found else {
            return;
        };
        let [instruction_pointer, ..] = registers;
        let was_made_by_deputy = RESERVED.contains(instruction_pointer);
        if was_made_by_deputy {
            let origin = Origin::Block {
                registers: unwind_registers(&caller),
                stack: stack.clone(),
            };
            self.ranges.insert(range.clone(), origin);
        }
    }
}

/// Records the call stack of a thread that has just allocated memory.
fn capture_call_stack(tracee: Tracee) -> Option<Origin> {
    let registers = ptrace::registers(tracee.tid).ok()?;
    let mut stack = vec![0; STACK_BYTES as usize];
    let ranges = [Allocations::stack_range(registers.stack_pointer())];
    let length = sys::read_memory(tracee.tid, &ranges, &mut stack).ok()?;
    stack.truncate(length);
    let registers = unwind_registers(&registers);
    Some(Origin::Block { registers, stack })
}

/// Returns the registers from which a stack is unwound.
fn unwind_registers(registers: &Registers) -> [u64; 3] {
    [
        registers.instruction_pointer(),
        registers.stack_pointer(),
        registers.frame_pointer(),
    ]
}
