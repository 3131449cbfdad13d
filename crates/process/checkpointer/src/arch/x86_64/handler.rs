//! The machine code of the [fast path](crate::tracer::fast_path), which runs inside the program.
//!
//! It is entered with the registers of a system call, and with the address of the `syscall`
//! instruction in `rcx`. It either performs the call and continues after that instruction, or jumps
//! to it. Its variables are below the red zone, because no signal handler runs on top of it.

use std::io;
use std::mem::offset_of;

use plurix_undo::slot;

use super::{Registers, SYSCALL_BYTES};
use crate::sys::ptrace::Syscall;
use crate::tracer::fast_path::mailbox::{self, state, word};
use crate::tracer::fast_path::output_buffer as buffer;
use crate::tracer::{GRANTS, HANDLER, OUTPUT, Tracee};

/// Size of the code in bytes.
pub(crate) const BYTES: usize = 3584;
/// Offset from which on `rax`, `rcx`, `rdi`, `rsi`, `rdx`, `r10`, `r8` and `r9` are saved, in that
/// order, at [`FRAME`] bytes below the stack pointer. The thread's [`slot::LOCK`] value follows.
pub(crate) const SAVED: u64 = 368;
pub(crate) const FRAME: u64 = 200;
/// At the first of these offsets, and from the second on, the call has been made.
pub(crate) const BUFFERED: u64 = DONE - 4;
pub(crate) const DONE: u64 = 3008;
/// Distance below the stack pointer of the call's result, which is saved at [`DONE`]. The number of
/// bytes to write follows it.
pub(crate) const RESULT: u64 = FRAME + 16;
/// Distance below the stack pointer of the address of the thread's lock, from [`SAVED`] on.
pub(crate) const LOCK: u64 = RESULT + 24;
/// Offset of a byte that is 1 if the process has mapped [`GRANTS`] and [`OUTPUT`].
pub(crate) const STATE: u64 = BYTES as u64 - 1;
/// Offset of the 32-bit id of the process, which saves a system call. It is zero if it is unknown.
pub(crate) const PID: u64 = BYTES as u64 - 8;
/// Offset of the table of pinned descriptors. Each entry has three words: the descriptor or -1, and
/// the [key](plurix_undo::FileId::key) of its file. The index is the descriptor modulo the count.
pub(crate) const PINS: u64 = PID - PIN_COUNT * PIN_BYTES;
pub(crate) const PIN_COUNT: u64 = 4;
pub(crate) const PIN_BYTES: u64 = 24;
/// Number of times that a thread yields while it waits for a lock.
const LOCK_TRIES: u32 = 256;
/// Number of cycles for which a thread polls the mailbox before it sleeps.
const REPLY_CYCLES: u32 = 200_000;

/// The system call of a thread that has stopped inside the handler.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame {
    pub(crate) number: i64,
    /// The address of the program's `syscall` instruction.
    pub(crate) site: u64,
    /// The value with which the thread takes locks, or zero.
    pub(crate) owner: u64,
    /// The address of the lock that the thread holds or waits for, or zero.
    pub(crate) lock: u64,
}

/// Returns whether the handler uses the shared memory and its locks for system call `number`.
pub(crate) fn needs_shared_memory(number: i64) -> bool {
    number != libc::SYS_readlink
}

/// Returns the descriptor that the handler asks to have pinned with `call`, one of its own calls.
/// The handler makes `pwritev` only to stop, and does so before [`DONE`] only for this request.
pub(crate) fn pin_request(call: &Syscall) -> Option<i32> {
    let is_request = call.number == libc::SYS_pwritev && call.instruction < HANDLER + DONE;
    is_request.then_some(call.arguments[0] as i32)
}

/// Prepares `registers` to enter the handler, as the trampoline of the call at `site` does.
pub(crate) fn enter(registers: &mut Registers, site: u64) {
    registers.set_instruction_pointer(HANDLER);
    registers.rcx = site;
}

/// Resets `registers` of a thread that has stopped inside the handler (the code that Plurix injects
/// to serve system calls without a ptrace stop) to their values at its entry, apart from the
/// instruction pointer.
///
/// Returns the system call that the thread was making, and the lock in shared memory that it may
/// hold, so that the caller can finish or restart the call.
pub(crate) fn unwind(tracee: Tracee, registers: &mut Registers) -> io::Result<Frame> {
    let offset_in_handler = registers.instruction_pointer() - HANDLER;
    if offset_in_handler < SAVED {
        // The registers are still intact, and the handler has not taken a lock.
        return Ok(Frame {
            number: registers.next_syscall_number(),
            site: registers.rcx,
            owner: 0,
            lock: 0,
        });
    }

    // The handler has saved the entry registers below the stack pointer, and may have changed them.
    let stack = registers.stack_pointer();
    let saved_words: [u64; 9] = tracee.read(stack - FRAME)?;
    let [rax, rcx, arguments @ .., owner] = saved_words;
    registers.set_result(rax as i64);
    registers.rcx = rcx;
    registers.set_arguments(arguments);
    Ok(Frame {
        number: rax as i64,
        site: rcx,
        owner,
        lock: tracee.read(stack - LOCK)?,
    })
}

/// Sets `registers` as if the program's own call at `site` had returned `result`.
pub(crate) fn return_from_call(registers: &mut Registers, site: u64, result: i64) {
    registers.set_result(result);
    registers.rcx = site + SYSCALL_BYTES;
    registers.set_instruction_pointer(site + SYSCALL_BYTES);
}

std::arch::global_asm!(
    include_str!("handler.s"),
    bytes = const BYTES,
    saved = const SAVED,
    frame = const FRAME,
    pid = const PID,
    pins = const PINS,
    pin_count = const PIN_COUNT,
    pin_bytes = const PIN_BYTES,
    may_pin = const slot::MAY_PIN,
    pin_countdown = const 8 * slot::PIN_COUNTDOWN,
    pid_bits = const slot::PID_BITS,
    result = const RESULT,
    lock = const LOCK,
    hints = const GRANTS + 8 * slot::HINTS as u64,
    has_protected_mapping = const GRANTS + 8 * slot::HAS_PROTECTED_MAPPING as u64,
    done = const DONE,
    lock_tries = const LOCK_TRIES,
    grants = const GRANTS,
    output = const OUTPUT,
    slots = const GRANTS + 8 * slot::START as u64,
    slot_bytes = const 8 * slot::WORDS,
    usage = const 8 * slot::USE,
    key = const 8 * slot::KEY,
    flags = const 8 * slot::FLAGS,
    size = const 8 * slot::SIZE,
    next_size = const 8 * slot::NEXT_SIZE,
    modified = const 8 * slot::MODIFIED,
    head_offset = const 8 * slot::HEAD_OFFSET,
    head_length = const 8 * slot::HEAD_LENGTH,
    head = const 8 * slot::HEAD,
    head_bytes = const 8 * (slot::RANGES - slot::HEAD),
    written = const 8 * slot::WRITTEN,
    ranges = const 8 * slot::RANGES,
    hash = const slot::HASH,
    hash_bits = const slot::HASH_BITS,
    probes = const slot::PROBES,
    used = const slot::USED,
    is_enabled = const slot::IS_ENABLED,
    is_new = const slot::IS_NEW,
    may_seek = const slot::MAY_SEEK,
    is_timed = const slot::IS_TIMED,
    is_untracked = const slot::IS_UNTRACKED,
    appends = const slot::APPENDS,
    mailbox = const OUTPUT + mailbox::OFFSET,
    reply_cycles = const REPLY_CYCLES,
    abandoned = const mailbox::ABANDONED as i64,
    mail_state = const 8 * word::STATE,
    mail_is_sleeping = const 8 * word::IS_SLEEPING,
    mail_result = const 8 * word::RESULT,
    mail_call = const 8 * word::CALL,
    mail_paths = const 8 * word::PATHS,
    mail_path_bytes = const 8 * word::PATH_WORDS,
    state_idle = const state::IDLE,
    state_posted = const state::POSTED,
    state_failed = const state::FAILED,
    state_execute = const state::EXECUTE,
    state_proceed = const state::PROCEED,
    state_return = const state::RETURN,
    streams = const 8 * buffer::STREAMS,
    end = const 8 * buffer::END,
    limit = const 8 * buffer::LIMIT,
    stx_mask = const offset_of!(linux_raw_sys::general::statx, stx_mask),
    stx_mode = const offset_of!(linux_raw_sys::general::statx, stx_mode),
    stx_mtime = const offset_of!(linux_raw_sys::general::statx, stx_mtime),
    stx_ino = const offset_of!(linux_raw_sys::general::statx, stx_ino),
    stx_size = const offset_of!(linux_raw_sys::general::statx, stx_size),
    stx_dev = const offset_of!(linux_raw_sys::general::statx, stx_dev_major),
);

const _: () = assert!(slot::LOCK == 0 && buffer::LOCK == 0 && word::LOCK == 0);

unsafe extern "C" {
    /// The handler's machine code.
    #[link_name = "plurix_handler"]
    pub(crate) safe static CODE: [u8; BYTES];
}
