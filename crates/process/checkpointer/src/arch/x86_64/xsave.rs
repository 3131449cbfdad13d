//! Lets a process move between CPUs whose XSAVE areas differ in size or layout.
//!
//! The area holds the floating-point and vector registers. A program depends on it in three ways:
//! - The trampolines of glibc for lazy binding and for TLS descriptors measure the area at startup,
//!   but save every component that the current CPU has. [`restrict_trampolines`] prevents that.
//! - An alternate signal stack must have room for the area. See [`reserve_signal_stack`].
//! - The frame of a running signal handler contains the area. [`return_from_handler`]
//!   converts a frame that another CPU has written.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{LazyLock, Mutex};

use serde::{Deserialize, Serialize};

use super::Context;
use crate::error::{Context as _, Result};
use crate::procfs::{self, Vma};
use crate::sys::{self, Pid, ptrace};
use crate::tracer::{Events, InitialStack, Tracee};

/// Size of the x87 and SSE registers and the header, with which every area starts.
const BASE_BYTES: usize = 576;
/// An upper bound of the size of the area.
const AREA_BYTES_MAX: usize = 16 << 10;
const PREPARE: &str = "prepare the program for other CPUs";
/// The register set of `ptrace(2)` that is the area.
const NT_X86_XSTATE: i32 = 0x202;
/// The components of MPX, which Linux does not support and which newer CPUs lack.
const MPX: u64 = 0b11 << 3;
/// An upper bound of the size of a signal frame, unless the program has requested AMX.
const SIGNAL_FRAME_BYTES: u64 = 4096;
/// Offset of the pointer to the area in a `ucontext_t`.
const AREA_POINTER: u64 = 224;
/// Offset of `struct _fpx_sw_bytes`, which describes the area of a signal frame.
const FRAME_DESCRIPTION: u64 = 464;

/// The position of each enabled component in a CPU's uncompacted area, apart from x87 and SSE.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RegisterLayout(BTreeMap<u32, Range<usize>>);

/// The layout of this host. The query is slow in a virtual machine.
pub(crate) static HOST_LAYOUT: LazyLock<RegisterLayout> =
    LazyLock::new(|| RegisterLayout(super::cpuid::xsave_components()));

impl RegisterLayout {
    pub(crate) fn component(&self, index: u32) -> Option<Range<usize>> {
        self.0.get(&index).cloned()
    }

    /// Iterates over the components whose bits are set in `bitmap`.
    pub(crate) fn select(&self, bitmap: u64) -> impl Iterator<Item = (&u32, &Range<usize>)> {
        self.0.iter().filter(move |it| bitmap >> it.0 & 1 == 1)
    }

    fn bitmap(&self) -> u64 {
        self.0.keys().fold(0b11, |all, index| all | 1 << index)
    }

    /// Returns whether this CPU stores the components in `bitmap` in exactly `size` bytes.
    fn matches(&self, bitmap: u64, size: usize) -> bool {
        let end = self.select(bitmap).map(|it| it.1.end).max();
        bitmap & !self.bitmap() == 0 && end.unwrap_or(BASE_BYTES) == size
    }
}

/// Returns the floating-point and vector registers of a stopped thread, as an uncompacted area.
pub(super) fn read_area(tid: Pid) -> io::Result<Vec<u8>> {
    let mut area = vec![0; AREA_BYTES_MAX];
    let length = with_register_set(|set| ptrace::read_register_set(tid, set, &mut area))?;
    area.truncate(length.max(BASE_BYTES));
    Ok(area)
}

pub(super) fn write_area(tid: Pid, area: &[u8]) -> io::Result<()> {
    with_register_set(|set| ptrace::write_register_set(tid, set, area))
}

/// Calls `transfer` with the largest register set that the CPU has. Without XSAVE, as in QEMU's
/// default CPU model, that has only the x87 and SSE registers.
fn with_register_set<T>(mut transfer: impl FnMut(i32) -> io::Result<T>) -> io::Result<T> {
    match transfer(NT_X86_XSTATE) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => transfer(libc::NT_PRFPREG),
        result => result,
    }
}

/// Patches glibc's trampolines for lazy binding and TLS, so that they save only the register
/// components that this CPU has. They are in the mapping of the `entry` point, which is the dynamic
/// loader or a static executable.
///
/// They size their XSAVE buffer once, at startup, but save every component of the CPU that they run
/// on. After a restore on a CPU with more registers, they would overflow that buffer.
///
/// If the stopped `tracee` has just loaded a mask of components, its register is corrected too. No
/// other thread or signal frame may have such a mask.
pub(crate) fn restrict_trampolines(tracee: Tracee, entry: u64) -> Result<()> {
    // Most programs of a job have the same dynamic loader, and searching it is slow.
    static LATEST: Mutex<Option<Trampolines>> = Mutex::new(None);
    let mut latest = sys::lock(&LATEST);
    let trampolines = match latest.take() {
        Some(known) if known.are_in(tracee, entry) => known,
        known => Trampolines::find(tracee, entry, known)?,
    };
    let trampolines = latest.insert(trampolines);

    // Each `xsave` takes a mask of the components to save. Clear the bits of those that this CPU
    // lacks, and of MPX, which Linux does not support and newer CPUs lack.
    let kept = (HOST_LAYOUT.bitmap() & !MPX) as u32;
    let start = trampolines.range(entry).start;
    let mut registers = ptrace::registers(tracee.tid).context(PREPARE)?;
    let position = registers.instruction_pointer().wrapping_sub(start) as usize;
    for mask in find_masks(&trampolines.code) {
        let restricted = mask.value & kept;
        let mut word = [0; 8];
        word.copy_from_slice(&trampolines.code[mask.offset..][..8]);
        word[..4].copy_from_slice(&restricted.to_ne_bytes());
        let address = start + mask.offset as u64;
        ptrace::write_word(tracee.tid, address, u64::from_ne_bytes(word)).context(PREPARE)?;

        if (mask.offset..=mask.used_at).contains(&position) {
            registers.set_result(restricted.into());
            ptrace::set_registers(tracee.tid, registers).context(PREPARE)?;
        }
    }
    Ok(())
}

/// The smallest part of a file's code that contains all of glibc's trampolines.
#[derive(Debug, Default)]
struct Trampolines {
    version: Option<CodeVersion>,
    /// The distance in bytes from the entry point, modulo 2⁶⁴.
    distance: u64,
    /// The unpatched code. It is empty if the file has no trampolines.
    code: Vec<u8>,
}

impl Trampolines {
    /// Searches the mapping of the `entry` point, unless it is the file of the `known` result.
    fn find(tracee: Tracee, entry: u64, known: Option<Self>) -> Result<Self> {
        /// An upper bound of the distance from a mask to the end of its XSAVE instruction.
        const SEQUENCE_BYTES_MAX: usize = 128;
        let maps = procfs::maps(tracee.pid)?;
        let Some(mapping) = maps.iter().find(|it| it.range.contains(&entry)) else {
            return Ok(Self::default());
        };
        let version = CodeVersion::of(mapping);
        if let Some(known) = known.filter(|it| version.is_some() && it.version == version) {
            return Ok(known);
        }

        let bytes = read_code(tracee, mapping.range.clone()).context(PREPARE)?;
        let masks = Vec::from_iter(find_masks(&bytes).map(|mask| mask.offset));
        let offsets = match (masks.first(), masks.last()) {
            // The first mask follows the opcode of its instruction.
            (Some(first), Some(last)) => first - 1..(last + SEQUENCE_BYTES_MAX).min(bytes.len()),
            _ => 0..0,
        };
        Ok(Self {
            version,
            distance: (mapping.range.start + offsets.start as u64).wrapping_sub(entry),
            code: bytes[offsets].to_vec(),
        })
    }

    /// Returns the addresses of the code in a process with the given `entry` point.
    fn range(&self, entry: u64) -> Range<u64> {
        let start = entry.wrapping_add(self.distance);
        start..start.saturating_add(self.code.len() as u64)
    }

    /// Returns whether `tracee` has the same trampolines, at the same distance from its `entry`
    /// point. This is much cheaper than identifying the file through `/proc`.
    fn are_in(&self, tracee: Tracee, entry: u64) -> bool {
        !self.code.is_empty()
            && read_code(tracee, self.range(entry)).is_ok_and(|it| it == self.code)
    }
}

/// Identifies the contents of a mapping of a file.
#[derive(Debug, PartialEq, Eq)]
struct CodeVersion {
    device_and_inode: [u64; 2],
    change_time: [i64; 2],
    offset: u64,
}

impl CodeVersion {
    /// Returns `None` if the name of the mapping does not lead to its file.
    fn of(code: &Vma) -> Option<Self> {
        let file = std::fs::metadata(&code.name).ok()?;
        (file.ino() == code.inode).then(|| Self {
            device_and_inode: [code.device, code.inode],
            change_time: [file.ctime(), file.ctime_nsec()],
            offset: code.offset,
        })
    }
}

fn read_code(tracee: Tracee, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    sys::read_memory(tracee.tid, &[range], &mut bytes)?;
    Ok(bytes)
}

/// The set of components that a trampoline passes to an XSAVE instruction in `eax`.
struct Mask {
    value: u32,
    /// The offsets in the code of the value, and of that instruction.
    offset: usize,
    used_at: usize,
}

/// Finds the masks in the `code` of glibc's trampolines, one for each occurrence of:
///
/// ```text
/// mov eax, MASK; xor edx, edx
/// mov [rsp + N], rdx              any number of times
/// xsave, xsavec or xrstor [rsp + N]
/// ```
fn find_masks(code: &[u8]) -> impl Iterator<Item = Mask> {
    const MOV_EAX: u8 = 0xb8;
    const XOR_EDX_EDX: &[u8] = &[0x31, 0xd2];
    memchr::memmem::find_iter(code, XOR_EDX_EDX).filter_map(|xor_offset| {
        let [MOV_EAX, mask @ ..] = *code[..xor_offset].last_chunk::<5>()? else {
            return None;
        };
        let after_xor = &code[xor_offset + XOR_EDX_EDX.len()..];
        let rest = skip_rdx_stores(after_xor)?;
        starts_with_xsave_or_xrstor(rest).then_some(Mask {
            value: u32::from_le_bytes(mask),
            offset: xor_offset - mask.len(),
            used_at: code.len() - rest.len(),
        })
    })
}

/// Skips each `mov [rsp + N], rdx` at the start of `code`. Returns `None` if one is truncated.
fn skip_rdx_stores(mut code: &[u8]) -> Option<&[u8]> {
    const STORE_PREFIX: &[u8] = &[0x48, 0x89, 0x94, 0x24];
    const STORE_BYTES: usize = 8;
    while code.starts_with(STORE_PREFIX) {
        code = code.get(STORE_BYTES..)?;
    }
    Some(code)
}

/// Returns whether `code` starts with `xsave`, `xsavec` or `xrstor [rsp + N]`, where `N` has 8 or
/// 32 bits.
fn starts_with_xsave_or_xrstor(code: &[u8]) -> bool {
    matches!(
        code,
        [0x0f, 0xae | 0xc7, 0x64 | 0x6c | 0xa4 | 0xac, 0x24, ..]
    )
}

/// Raises `AT_MINSIGSTKSZ` in the auxiliary vector on the initial `stack` of a new program. The
/// program sizes its alternate signal stacks by that value, and they must still be large enough
/// after a restore on a CPU with larger signal frames.
pub(crate) fn reserve_signal_stack(tracee: Tracee, stack: &InitialStack) -> Result<()> {
    const AT_MINSIGSTKSZ: u64 = 51;
    if let Some(bytes) = stack.auxiliary_value(AT_MINSIGSTKSZ)
        && let Some(address) = stack.auxiliary_address(AT_MINSIGSTKSZ)
    {
        ptrace::write_word(tracee.tid, address, bytes.max(SIGNAL_FRAME_BYTES)).context(PREPARE)?;
    }
    Ok(())
}

/// Handles an `rt_sigreturn` at whose entry `tracee` has stopped. The signal handler may have
/// started before a restore, on a CPU with another of the XSAVE `layouts`. The kernel would load
/// such a frame's vector registers from the wrong offsets, or silently clear them, so this converts
/// them.
pub(crate) fn return_from_handler(
    events: &mut Events,
    tracee: Tracee,
    layouts: &[RegisterLayout],
) -> Result<()> {
    const ACTION: &str = "return from a signal handler";
    // The stack pointer is at the frame's `ucontext_t`, whose `fpregs` field points to the area.
    let entry_registers = ptrace::registers(tracee.tid).context(ACTION)?;
    let fpregs_field = entry_registers.stack_pointer() + AREA_POINTER;
    let Some((layout, area)) = foreign_area(layouts, tracee, fpregs_field) else {
        // The frame is not from another CPU, or is unreadable, so leave it to the kernel.
        return Ok(());
    };

    // With a null pointer, the kernel restores only the general registers. Let the thread run to
    // the end of the call, and then set the vector registers through ptrace, in this CPU's layout.
    tracee.write(fpregs_field, &0_u64).context(ACTION)?;
    events.complete_syscall(tracee.tid)?;
    let registers = ptrace::registers(tracee.tid).context(ACTION)?;
    Context::decode(registers, &area, &layout).write(tracee.tid)
}

/// Reads the XSAVE area (the vector registers) of a signal frame, if another CPU model has written
/// it, and returns it with that CPU's layout. Returns `None` if it is unreadable or matches no such
/// CPU.
///
/// `fpregs_field` is the address of the frame's pointer to the area. `layouts` are those of the
/// CPUs on which the program has run.
fn foreign_area(
    layouts: &[RegisterLayout],
    tracee: Tracee,
    fpregs_field: u64,
) -> Option<(RegisterLayout, Vec<u8>)> {
    let address: u64 = tracee.read(fpregs_field).ok()?;

    // The kernel describes the area in a `struct _fpx_sw_bytes`. Its second word is the bitmap of
    // the components, and the low half of the third is the size. Together they identify the layout.
    let description_address = address.checked_add(FRAME_DESCRIPTION)?;
    let [_, bitmap, size_word]: [u64; 3] = tracee.read(description_address).ok()?;
    // A CPU without XSAVE writes a shorter area without a header, so round up to the minimum.
    let size = BASE_BYTES.max(size_word as u32 as usize);

    let mut others = layouts.iter().filter(|it| **it != *HOST_LAYOUT);
    let layout = others.find(|it| it.matches(bitmap, size))?;
    let mut area = vec![0; size];
    tracee.read_bytes(address, &mut area).ok()?;
    Some((layout.clone(), area))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_frame_identifies_its_layout() {
        let skylake = RegisterLayout([(2, 576..832), (5, 1088..1152), (9, 2688..2696)].into());
        let zen = RegisterLayout([(2, 576..832), (9, 2432..2440)].into());
        let matches = |bitmap, size| [&skylake, &zen].map(|it| it.matches(bitmap, size));
        assert_eq!(matches(0x227, 2696), [true, false]);
        assert_eq!(matches(0x207, 2440), [false, true]);
    }
}
