//! The machine code of the [fast path](crate::tracer::fast_path), which runs inside the program.
//!
//! It is entered with the registers of a system call, and with the address of the `syscall`
//! instruction in `rcx`. It either performs the call and continues after that instruction, or jumps
//! to it. Its variables are below the red zone, because no signal handler runs on top of it.

use std::mem::offset_of;

use plurix_undo::{directory_grant as directory, slot};

use crate::tracer::fast_path::output_buffer as buffer;
use crate::tracer::{GRANTS, OUTPUT};

/// Size of the code in bytes.
pub(crate) const BYTES: usize = 3072;
/// Offset from which on `rax`, `rcx`, `rdi`, `rsi`, `rdx`, `r10`, `r8` and `r9` are saved, in that
/// order, at [`FRAME`] bytes below the stack pointer. The thread's [`slot::LOCK`] value follows.
pub(crate) const SAVED: u64 = 224;
pub(crate) const FRAME: u64 = 200;
/// At the first of these offsets, and from the second on, the call has been made.
pub(crate) const BUFFERED: u64 = DONE - 4;
pub(crate) const DONE: u64 = 2560;
/// Distance below the stack pointer of the call's result, which is saved at [`DONE`]. The number of
/// bytes to write follows it.
pub(crate) const RESULT: u64 = FRAME + 16;
/// Offset of a byte that is 1 if the process has mapped [`GRANTS`] and [`OUTPUT`].
pub(crate) const STATE: u64 = BYTES as u64 - 1;
/// Offset of the 32-bit id of the process, which saves a system call. It is zero if it is unknown.
pub(crate) const PID: u64 = BYTES as u64 - 8;
/// Number of times that a thread yields while it waits for a lock.
const LOCK_TRIES: u32 = 256;
/// Maximum number of consecutive writes without a check of their file's identity and size. It is
/// one less than a power of two.
const UNIDENTIFIED_MAX: u8 = 15;

std::arch::global_asm!(
    include_str!("handler.s"),
    bytes = const BYTES,
    saved = const SAVED,
    frame = const FRAME,
    pid = const PID,
    pid_bits = const slot::PID_BITS,
    result = const RESULT,
    done = const DONE,
    lock_tries = const LOCK_TRIES,
    grants = const GRANTS,
    output = const OUTPUT,
    slots = const slot::COUNT,
    slot_bytes = const 8 * slot::WORDS,
    key = const 8 * slot::KEY,
    expiry = const 8 * slot::EXPIRY,
    append = const 8 * slot::APPEND,
    writer = const 8 * slot::WRITER,
    only_file = const 8 * slot::ONLY_FILE,
    unidentified_max = const UNIDENTIFIED_MAX,
    is_new = const 8 * slot::IS_NEW,
    size = const 8 * slot::SIZE,
    previous_size = const 8 * slot::PREVIOUS_SIZE,
    calls = const 8 * slot::CALLS,
    written = const 8 * slot::WRITTEN,
    head = const 8 * slot::HEAD,
    head_bytes = const slot::HEAD_BYTES,
    ranges = const 8 * slot::RANGES,
    directory = const GRANTS + 8 * (slot::COUNT * slot::WORDS) as u64,
    directory_key = const 8 * directory::KEY,
    creations = const 8 * directory::CREATIONS,
    newest = const 8 * directory::NEWEST,
    newest_max = const directory::WORDS - directory::ENTRY_WORDS,
    prefix = const 8 * directory::PREFIX,
    path = const 8 * directory::PATH,
    path_bytes = const 8 * (directory::ENTRIES - directory::PATH),
    name_bytes = const 8 * directory::NAME_WORDS,
    entry_words = const directory::ENTRY_WORDS,
    entry_id = const 8 * directory::ENTRY_ID,
    entry_size = const 8 * directory::ENTRY_SIZE,
    entry_name = const 8 * directory::ENTRY_NAME,
    uncertain = const directory::UNCERTAIN,
    created = const directory::CREATED,
    streams = const 8 * buffer::STREAMS,
    end = const 8 * buffer::END,
    limit = const 8 * buffer::LIMIT,
    stx_mode = const offset_of!(linux_raw_sys::general::statx, stx_mode),
    stx_nlink = const offset_of!(linux_raw_sys::general::statx, stx_nlink),
    stx_btime = const offset_of!(linux_raw_sys::general::statx, stx_btime),
    stx_ino = const offset_of!(linux_raw_sys::general::statx, stx_ino),
    stx_size = const offset_of!(linux_raw_sys::general::statx, stx_size),
    stx_dev = const offset_of!(linux_raw_sys::general::statx, stx_dev_major),
);

const _: () = assert!(slot::LOCK == 0 && buffer::LOCK == 0);

unsafe extern "C" {
    /// The handler's machine code.
    #[link_name = "plurix_process_handler"]
    pub(crate) safe static CODE: [u8; BYTES];
}
