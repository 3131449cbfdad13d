//! The allocator for the `malloc` family and for explicitly shared allocations (`G_MALLOC`).
//!
//! Both arenas are mapped in every worker, so a pointer is valid everywhere. Each worker allocates
//! from chunks of its own, so allocation causes no coherence traffic.
//!
//! An arena is divided into 64 KiB *chunks*. A chunk either holds small blocks of one size class or
//! belongs to one large block, and a table records which. Blocks therefore need no headers, blocks
//! of one class are contiguous, and large blocks are page-aligned. A freed block is added to a free
//! list of the worker that frees it. Chunks are numbered by a team counter, which costs a message,
//! so a worker that allocates heavily reserves them in batches.
//!
//! Constructors run before the arenas are mapped, and allocate from a small buffer among the
//! program's global variables.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::ops::Range;
use std::ptr;

use plurix_jobs::{CHUNK_BYTES, MEMORY_BASE};

use crate::memory::{self, counters, field_ptr};
use crate::worker::{self, or_exit, with_worker};

/// Number of arenas: one for `malloc`, and one for explicitly shared allocations.
pub(crate) const ARENAS: usize = 2;
pub(crate) const MALLOC_ARENA: usize = 0;
pub(crate) const SHARED_ARENA: usize = 1;

/// Largest block size that shares a chunk with other blocks.
const SMALL_BYTES_MAX: usize = CHUNK_BYTES / 2;
/// Maximum number of chunks reserved in one batch. Up to this limit, a worker reserves a quarter of
/// the number that it has used so far.
const RESERVED_CHUNKS_MAX: usize = 64;
const GRANULE_BYTES: usize = 16;
/// Number of size classes: four per power of two, up to 2⁴⁰ bytes.
const SIZE_CLASSES: usize = 4 * 40;
/// Address of each arena's chunk table, which has one `u32` per chunk.
const CHUNK_TABLES: [usize; ARENAS] = [MEMORY_BASE + (1 << 20), MEMORY_BASE + (4 << 20)];
/// Flag in a chunk table entry: a large block starts at this chunk.
const IS_LARGE: u32 = 1 << 31;

/// One worker's allocator state for one arena.
#[repr(C)]
pub(crate) struct FreeLists {
    /// Head of the free list of each size class. A free block stores the address of the next one.
    free: [u64; SIZE_CLASSES],
    /// Start of the unused part of each size class's current chunk, which extends to `end`.
    next: [u64; SIZE_CLASSES],
    end: [u64; SIZE_CLASSES],
    chunks: ChunkReserve,
}

/// The chunks that a worker has reserved, as indices into the arena.
#[derive(Clone, Copy)]
#[repr(C)]
struct ChunkReserve {
    /// First reserved chunk that is still unused.
    next: usize,
    /// End of the reserved range (exclusive).
    end: usize,
    /// Total number of chunks that the worker has used.
    used: usize,
}

unsafe extern "C" {
    /// Buffer for allocations made before the arenas are mapped. It is one of the program's global
    /// variables, so it is shared and checkpointed with them.
    #[link_name = "plurix_early_memory"]
    static mut EARLY: [u8; EARLY_BYTES];
    #[link_name = "plurix_early_used"]
    static mut EARLY_USED: usize;
}

const EARLY_BYTES: usize = 1 << 20;

/// Returns the smallest size class that holds `bytes`. The class sizes are 16, 32, 48, 64, 80, 96,
/// 112, 128, 160, …
fn size_class(bytes: usize) -> usize {
    let granules = bytes.div_ceil(GRANULE_BYTES).max(1);
    if granules <= 4 {
        return granules - 1;
    }
    let doubling = (granules - 1).ilog2() as usize;
    let quarter = (granules - 1) >> (doubling - 2) & 3;
    4 * (doubling - 1) + quarter
}

fn class_size(class: usize) -> usize {
    if class < 4 {
        return (class + 1) * GRANULE_BYTES;
    }
    let (doubling, quarter) = (class / 4 + 1, class % 4);
    ((quarter + 5) << (doubling - 2)) * GRANULE_BYTES
}

/// Returns the chunk table entry for the chunk that contains `address`.
fn table_entry(arena: usize, range: &Range<usize>, address: usize) -> *mut u32 {
    let chunk = (address - range.start) / CHUNK_BYTES;
    ptr::with_exposed_provenance_mut::<u32>(CHUNK_TABLES[arena]).wrapping_add(chunk)
}

fn arena_range(arena: usize) -> Option<Range<usize>> {
    let layout = memory::layout()?;
    Some(match arena {
        MALLOC_ARENA => layout.malloc_arena(),
        _ => layout.shared_arena(),
    })
}

/// Allocates `count` contiguous, never-used (and thus zeroed) chunks, and returns their address.
fn allocate_chunks(
    arena: usize,
    lists: *mut FreeLists,
    range: &Range<usize>,
    count: usize,
) -> Option<usize> {
    let take = |count: usize| {
        let counter = counters::CHUNKS + arena as u32;
        with_worker(|worker| or_exit(worker.fetch_add(counter, count as u64))) as usize
    };
    let reserve = field_ptr!(lists, FreeLists, chunks);
    // SAFETY: the free lists are in mapped job memory and belong to this worker.
    let mut chunks = unsafe { memory::get(reserve) };
    let batch = (chunks.used / 4).min(RESERVED_CHUNKS_MAX);
    if chunks.end - chunks.next < count && count < batch {
        chunks.next = take(batch);
        chunks.end = chunks.next + batch;
    }
    let first = if chunks.end - chunks.next < count {
        take(count)
    } else {
        chunks.next += count;
        chunks.next - count
    };
    chunks.used += count;
    // SAFETY: as above.
    unsafe { memory::set(reserve, chunks) };
    let begin = first.checked_mul(CHUNK_BYTES)?.checked_add(range.start)?;
    let end = begin.checked_add(count.checked_mul(CHUNK_BYTES)?)?;
    (end <= range.end).then_some(begin)
}

/// Allocates at least `bytes` bytes. Returns the block, or null if the arena is exhausted, and
/// whether the block was reused.
fn allocate(arena: usize, bytes: usize) -> (*mut c_void, bool) {
    let (Some(range), Some(lists)) = (arena_range(arena), worker::free_lists(arena)) else {
        return (allocate_early(bytes), false);
    };
    if bytes > range.len() {
        return (ptr::null_mut(), false);
    }
    let class = size_class(bytes);
    let size = class_size(class);
    let free = field_ptr!(lists, FreeLists, free[class]);
    let next = field_ptr!(lists, FreeLists, next[class]);
    let end = field_ptr!(lists, FreeLists, end[class]);
    // SAFETY: the free lists are in mapped job memory and belong to this worker.
    let first = unsafe { memory::get(free) };
    if first != 0 {
        let block = ptr::with_exposed_provenance_mut::<u64>(first as usize);
        // SAFETY: a free block starts with the address of the next one.
        let successor = unsafe { memory::get(block) };
        // SAFETY: the free lists belong to this worker.
        unsafe { memory::set(free, successor) };
        return (block.cast(), true);
    }
    if size > SMALL_BYTES_MAX {
        let chunks = size.div_ceil(CHUNK_BYTES);
        let Some(begin) = allocate_chunks(arena, lists, &range, chunks) else {
            return (ptr::null_mut(), false);
        };
        // SAFETY: the table has an entry for every chunk.
        unsafe { memory::set(table_entry(arena, &range, begin), IS_LARGE | class as u32) };
        return (ptr::with_exposed_provenance_mut(begin), false);
    }
    // SAFETY: the free lists belong to this worker.
    let mut at = unsafe { memory::get(next) };
    // SAFETY: as above.
    let limit = unsafe { memory::get(end) };
    if at == 0 || at + size as u64 > limit {
        let Some(begin) = allocate_chunks(arena, lists, &range, 1) else {
            return (ptr::null_mut(), false);
        };
        // SAFETY: the table has an entry for every chunk.
        unsafe { memory::set(table_entry(arena, &range, begin), class as u32 + 1) };
        at = begin as u64;
        // SAFETY: the free lists belong to this worker.
        unsafe { memory::set(end, (begin + CHUNK_BYTES) as u64) };
    }
    // SAFETY: as above.
    unsafe { memory::set(next, at + size as u64) };
    (ptr::with_exposed_provenance_mut(at as usize), false)
}

/// Allocates from the early buffer. A header in front of the block stores its size.
fn allocate_early(bytes: usize) -> *mut c_void {
    let size = bytes.next_multiple_of(GRANULE_BYTES) + GRANULE_BYTES;
    let counter = &raw mut EARLY_USED;
    // SAFETY: constructors run on a single thread.
    let used = unsafe { memory::get(counter) };
    if used.saturating_add(size) > EARLY_BYTES {
        return ptr::null_mut();
    }
    // SAFETY: as above.
    unsafe { memory::set(counter, used + size) };
    let header = (&raw mut EARLY).cast::<u8>().wrapping_add(used);
    // SAFETY: the header lies within the early buffer, which is aligned.
    unsafe { memory::set(header.cast::<usize>(), bytes) };
    header.wrapping_add(GRANULE_BYTES).cast()
}

/// Returns the arena, size class and usable size of `block`, or `None` if no arena contains it.
fn find_block(block: *mut c_void) -> Option<(usize, usize, usize)> {
    let address = block.addr();
    for arena in [MALLOC_ARENA, SHARED_ARENA] {
        let Some(range) = arena_range(arena) else {
            break;
        };
        if range.contains(&address) {
            // SAFETY: the table has an entry for every chunk.
            let entry = unsafe { memory::get(table_entry(arena, &range, address)) };
            let class = match entry & IS_LARGE {
                0 => entry.checked_sub(1)?,
                _ => entry & !IS_LARGE,
            };
            return Some((arena, class as usize, class_size(class as usize)));
        }
    }
    None
}

fn is_early(block: *mut c_void) -> bool {
    let begin = (&raw const EARLY).addr();
    (begin..begin + EARLY_BYTES).contains(&block.addr())
}

/// Returns the usable size of `block`, in bytes.
fn usable_size(block: *mut c_void) -> usize {
    if is_early(block) {
        let header = block.wrapping_byte_sub(GRANULE_BYTES).cast::<usize>();
        // SAFETY: an early block is preceded by a header with its size.
        return unsafe { memory::get(header) };
    }
    find_block(block).map_or(0, |(_, _, size)| size)
}

/// Returns the size to allocate so that the block is aligned to `align`. Power-of-two sizes are
/// naturally aligned, up to the chunk size.
fn size_for_alignment(bytes: usize, align: usize) -> usize {
    match align <= GRANULE_BYTES {
        true => bytes,
        false => bytes
            .max(align)
            .checked_next_power_of_two()
            .unwrap_or(usize::MAX),
    }
}

/// Allocates zeroed memory from the shared arena. Blocks of 2 KiB or more are page-aligned, which
/// reduces false sharing.
pub(crate) fn allocate_shared(bytes: usize) -> *mut c_void {
    // Round up to whole pages. The size class is then a multiple of the page size too, which makes
    // the block page-aligned.
    let size = match bytes {
        0..2048 => Some(bytes),
        _ => bytes.checked_next_multiple_of(4096),
    };
    let (block, was_used) = allocate(SHARED_ARENA, size.unwrap_or(usize::MAX));
    zero_if_reused(block, bytes, was_used)
}

fn zero_if_reused(block: *mut c_void, bytes: usize, was_used: bool) -> *mut c_void {
    if was_used && !block.is_null() {
        // SAFETY: the block is at least `bytes` long.
        unsafe { block.cast::<u8>().write_bytes(0, bytes) };
    }
    block
}

pub(crate) fn free(block: *mut c_void) {
    if block.is_null() || is_early(block) {
        return;
    }
    let Some((arena, class, _)) = find_block(block) else {
        // SAFETY: a block outside the arenas was allocated by the C library on the program's
        // behalf.
        return unsafe { libc::free(block) };
    };
    let Some(lists) = worker::free_lists(arena) else {
        return;
    };
    let free = field_ptr!(lists, FreeLists, free[class]);
    // SAFETY: the free lists are in mapped job memory and belong to this worker.
    let next = unsafe { memory::get(free) };
    // SAFETY: the block is no longer in use, and is large enough for an address.
    unsafe { memory::set(block.cast::<u64>(), next) };
    // SAFETY: the free lists belong to this worker.
    unsafe { memory::set(free, block.expose_provenance() as u64) };
}

fn out_of_memory() -> *mut c_void {
    // SAFETY: the call only returns the address of this thread's `errno`.
    let error = unsafe { libc::__errno_location() };
    // SAFETY: `errno` is thread-local.
    unsafe { error.write(libc::ENOMEM) };
    ptr::null_mut()
}

fn or_out_of_memory(block: *mut c_void) -> *mut c_void {
    if block.is_null() {
        out_of_memory()
    } else {
        block
    }
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_malloc(bytes: usize) -> *mut c_void {
    or_out_of_memory(allocate(MALLOC_ARENA, bytes).0)
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_calloc(count: usize, bytes: usize) -> *mut c_void {
    let Some(bytes) = count.checked_mul(bytes) else {
        return out_of_memory();
    };
    let (block, was_used) = allocate(MALLOC_ARENA, bytes);
    or_out_of_memory(zero_if_reused(block, bytes, was_used))
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_realloc(block: *mut c_void, bytes: usize) -> *mut c_void {
    if block.is_null() {
        return __wrap_malloc(bytes);
    }
    if bytes == 0 {
        free(block);
        return ptr::null_mut();
    }
    let found = find_block(block);
    if found.is_none() && !is_early(block) {
        // SAFETY: a block outside the arenas was allocated by the C library.
        return unsafe { libc::realloc(block, bytes) };
    }
    let size = usable_size(block);
    if bytes <= size && bytes > size / 2 {
        return block;
    }
    let arena = found.map_or(MALLOC_ARENA, |(arena, _, _)| arena);
    let (new, _) = allocate(arena, bytes);
    if new.is_null() {
        return out_of_memory();
    }
    // SAFETY: both blocks are at least this long, and do not overlap.
    unsafe { new.copy_from_nonoverlapping(block, bytes.min(size)) };
    free(block);
    new
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_reallocarray(block: *mut c_void, count: usize, bytes: usize) -> *mut c_void {
    match count.checked_mul(bytes) {
        Some(bytes) => __wrap_realloc(block, bytes),
        None => out_of_memory(),
    }
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_free(block: *mut c_void) {
    free(block);
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_memalign(align: usize, bytes: usize) -> *mut c_void {
    if align > CHUNK_BYTES || !align.is_power_of_two() {
        return out_of_memory();
    }
    or_out_of_memory(allocate(MALLOC_ARENA, size_for_alignment(bytes, align)).0)
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_aligned_alloc(align: usize, bytes: usize) -> *mut c_void {
    __wrap_memalign(align, bytes)
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_valloc(bytes: usize) -> *mut c_void {
    __wrap_memalign(4096, bytes)
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_posix_memalign(into: *mut *mut c_void, align: usize, bytes: usize) -> c_int {
    let block = __wrap_memalign(align, bytes);
    if block.is_null() {
        return libc::ENOMEM;
    }
    // SAFETY: the caller passes a valid output pointer.
    unsafe { into.write(block) };
    0
}

#[unsafe(no_mangle)]
extern "C" fn __wrap_malloc_usable_size(block: *mut c_void) -> usize {
    usable_size(block)
}
