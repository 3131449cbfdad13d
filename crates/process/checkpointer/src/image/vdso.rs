//! The vDSO, a library that the kernel maps into every process for fast access to the clocks.
//!
//! The program has cached the addresses of its functions, but the code works only with the kernel
//! that provided it. On another kernel, a restored process therefore gets a copy of the old vDSO,
//! in which every function jumps to the new one.
//!
//! A *clock shift* is the amount by which a restored job's clock must be ahead of this host's, so
//! that it does not jump. A `Batch` is a list of system calls for a stopped process to run.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::OnceLock;

use object::{Object as _, ObjectSymbol as _};
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes as _;

use crate::arch::stub;
use crate::arch::vdso::{FUNCTIONS, TRAMPOLINE_BYTES, far_jump, near_jump, syscall_function};
use crate::error::{Context as _, Result};
use crate::procfs::{self, Vma};
use crate::tracer::translation::{clock_shift, shifts_clocks};
use crate::tracer::{Batch, Target, Tracee, VDSO};

/// The location of a vDSO and of its functions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Vdso {
    pub(crate) range: Range<u64>,
    /// The offset of each function, by its system call number.
    offsets: BTreeMap<i64, u64>,
}

impl Vdso {
    /// Locates the vDSO among the `maps` of the new process `tracee`, and reads the offsets of its
    /// functions from its ELF symbols, so that a restore can redirect them. Each function is
    /// identified by the number of its system call. The range is empty if there is no vDSO.
    pub(crate) fn find(tracee: Tracee, maps: &[Vma]) -> Result<Self> {
        // Every 64-bit program gets the same vDSO from the kernel.
        static OFFSETS: OnceLock<BTreeMap<i64, u64>> = OnceLock::new();
        let Some(vma) = maps.iter().find(|it| it.is_named("[vdso]")) else {
            return Ok(Self::default());
        };
        let range = vma.range.clone();
        let offsets = match OFFSETS.get() {
            Some(offsets) => offsets,
            None => {
                let offsets = Self::read_offsets(tracee, &range)?;
                OFFSETS.get_or_init(|| offsets)
            }
        };
        let offsets = offsets.clone();
        Ok(Self { range, offsets })
    }

    /// Like [`find`](Self::find), for a process whose auxiliary vector has the vDSO's `start`. Only
    /// the first call reads the mappings.
    pub(crate) fn at(tracee: Tracee, start: u64) -> Result<Self> {
        static FIRST: OnceLock<Vdso> = OnceLock::new();
        let first = match FIRST.get() {
            Some(first) => first,
            None => {
                let first = Self::find(tracee, &procfs::maps(tracee.pid)?)?;
                FIRST.get_or_init(|| first)
            }
        };
        Ok(Self {
            range: start..start + (first.range.end - first.range.start),
            offsets: first.offsets.clone(),
        })
    }

    fn read_offsets(tracee: Tracee, range: &Range<u64>) -> Result<BTreeMap<i64, u64>> {
        const ACTION: &str = "read the vDSO";
        let mut bytes = vec![0; (range.end - range.start) as usize];
        tracee.read_bytes(range.start, &mut bytes).context(ACTION)?;
        let parsed = object::File::parse(&bytes[..]).map_err(io::Error::other);
        let file = parsed.context(ACTION)?;

        // `FUNCTIONS` pairs each known function's name with its system call. The vDSO is linked at
        // address 0, so a symbol's address is its offset.
        let offsets = file.dynamic_symbols().filter_map(|symbol| {
            let (_, call) = FUNCTIONS
                .iter()
                .find(|(name, _)| symbol.name() == Ok(*name))?;
            Some((*call, symbol.address()))
        });
        Ok(offsets.collect())
    }

    /// Makes the program's calls to its vDSO work after a restore. `self` is the saved vDSO, a copy
    /// of which is at its former address, and `new` is this kernel's vDSO.
    ///
    /// There are three ways:
    /// - In a job with clock shifts, the copy's functions are patched to make system calls.
    /// - If both have the same code and there is room, the kernel's vDSO is moved over the copy.
    /// - Otherwise, the copy's functions are patched to jump to `new`.
    ///
    /// `process.state.vdso_code` is the range in which vDSO code runs, where a checkpoint must
    /// not pause a thread. It is the range of `new` on entry, so only the first two ways update it.
    pub(super) fn restore(&self, process: &mut Target<'_>, new: &Self) -> Result<()> {
        let main = Tracee::main(process.pid);
        let maps = procfs::maps(process.pid)?;
        // The job has clock shifts that no time namespace applies, so the kernel's vDSO would
        // return the wrong time.
        if shifts_clocks() {
            process.state.vdso_code = self.range.clone();
            return self.shift_clocks(main);
        }

        let data_target = self.data_range_for(new);
        let has_room = !maps.iter().any(|vma| vma.overlaps(&data_target));
        let has_same_code = self.read_code(main) == new.read_code(main);
        if !has_same_code || !has_room {
            return self.redirect(main, new);
        }

        // `move_to` adds the `mremap` calls, and returns the new range of the code.
        let mut batch = Batch::default();
        process.state.vdso_code = move_to(data_target.start, maps, &mut batch);
        process.run(&mut batch)
    }

    /// Returns where the data pages of the kernel's vDSO `new` must go if its code is moved over
    /// this one. The code finds them at a fixed distance below itself.
    fn data_range_for(&self, new: &Self) -> Range<u64> {
        // The restore has parked `new` at the address `VDSO`: first its data, and then its code.
        let data_bytes = new.range.start.saturating_sub(VDSO);
        self.range.start.saturating_sub(data_bytes)..self.range.start
    }

    fn read_code(&self, tracee: Tracee) -> Option<Vec<u8>> {
        let mut bytes = vec![0; (self.range.end - self.range.start) as usize];
        tracee.read_bytes(self.range.start, &mut bytes).ok()?;
        Some(bytes)
    }

    /// Patches this vDSO in `tracee` so that `clock_gettime` makes a system call, and adds the
    /// job's shift for that clock to the result. The shifts keep the monotonic clocks from jumping
    /// after a restore on a host without time namespaces.
    pub(crate) fn shift_clocks(&self, tracee: Tracee) -> Result<()> {
        if self.range.is_empty() {
            return Ok(());
        }

        // Write the code just before the trampolines, which `redirect` puts at the end of the vDSO.
        let code = shifted_clock_gettime();
        let trampolines_start = self.range.end - FUNCTIONS.len() as u64 * TRAMPOLINE_BYTES;
        let start = trampolines_start - code.len() as u64;
        tracee.write(start, &code[..]).context("patch the vDSO")?;

        // Treat that code as a vDSO with one function. The others become plain system calls.
        let replacement = Self {
            range: start..self.range.end,
            offsets: [(libc::SYS_clock_gettime, 0)].into(),
        };
        self.redirect(tracee, &replacement)
    }

    /// Patches the functions of this vDSO in `tracee` to jump to those of `new`. `getrandom`, and
    /// any function that `new` lacks, makes a system call instead.
    pub(crate) fn redirect(&self, tracee: Tracee, new: &Self) -> Result<()> {
        const ACTION: &str = "redirect the vDSO";
        for (slot_from_end, (call, offset)) in (1..).zip(&self.offsets) {
            // `getrandom` becomes a system call too, because the program holds a state for it whose
            // layout depends on the kernel.
            let may_forward = *call != libc::SYS_getrandom;
            let code = match new.offsets.get(call) {
                Some(new_offset) if may_forward => far_jump(new.range.start + new_offset),
                _ => syscall_function(*call),
            };

            // A function may be too short for `code`. So `code` goes into a trampoline at the end
            // of the vDSO, and the function starts with a near jump to it.
            let entry = self.range.start + offset;
            let trampoline = self.range.end - slot_from_end * TRAMPOLINE_BYTES;
            tracee.write(trampoline, &code[..]).context(ACTION)?;
            let jump = near_jump(entry, trampoline);
            tracee.write(entry, &jump[..]).context(ACTION)?;
        }
        Ok(())
    }
}

/// Returns the machine code of a `clock_gettime` that adds the job's clock shifts. The code is
/// followed by the table that it reads, which has the shift of each clock id as a `timespec`.
fn shifted_clock_gettime() -> Vec<u8> {
    const SECOND: i64 = 1_000_000_000;
    let to_timespec = |nanos: i64| [nanos.div_euclid(SECOND), nanos.rem_euclid(SECOND)];
    let table = Vec::from_iter((0..stub::CLOCKS).map(clock_shift).map(to_timespec));
    [&stub::SHIFTED_CLOCK[..], table.as_bytes()].concat()
}

/// Adds the calls to `batch` that move the kernel's vDSO, and returns the new range of its code,
/// which is empty if the process's `maps` have no vDSO. The code finds its data pages (`[vvar]`) at
/// a fixed distance, so they move with it, and the whole block starts at `address`.
pub(super) fn move_to(address: u64, mut maps: Vec<Vma>, batch: &mut Batch) -> Range<u64> {
    maps.retain(|it| it.is_named("[vvar") || it.is_named("[vdso]"));
    let flags = (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64;
    let mut code = 0..0;
    for vma in &maps {
        let start = vma.range.start;
        let length = vma.range.end - start;
        let target = address + (start - maps[0].range.start);
        let arguments = [start, length, length, flags, target];
        batch.call("move the vDSO", libc::SYS_mremap, &arguments);
        if vma.is_named("[vdso]") {
            code = target..target + length;
        }
    }
    code
}
