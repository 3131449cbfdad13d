//! The vDSO, a library that the kernel maps into every process for fast access to the clocks.
//!
//! The program has cached the addresses of its functions, but the code works only with the kernel
//! that provided it. On another kernel, a restored process therefore gets a copy of the old vDSO,
//! in which every function jumps to the new one.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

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
    /// Finds the vDSO among the `maps` of a new process. The range is empty if there is none.
    pub(crate) fn find(tracee: Tracee, maps: &[Vma]) -> Result<Self> {
        const ACTION: &str = "read the vDSO";
        let Some(vma) = maps.iter().find(|it| it.is_named("[vdso]")) else {
            return Ok(Self::default());
        };
        let range = vma.range.clone();
        let mut bytes = vec![0; (range.end - range.start) as usize];
        tracee.read_bytes(range.start, &mut bytes).context(ACTION)?;
        let file = object::File::parse(&bytes[..]).map_err(io::Error::other);
        let file = file.context(ACTION)?;
        let offsets = file.dynamic_symbols().filter_map(|symbol| {
            let (_, call) = FUNCTIONS
                .iter()
                .find(|(name, _)| symbol.name() == Ok(*name))?;
            Some((*call, symbol.address()))
        });
        let offsets = offsets.collect();
        Ok(Self { range, offsets })
    }

    /// Makes the restored copy of this vDSO work. `new` is that of the kernel, which replaces the
    /// copy if they are equal, and if its data pages fit in front of it.
    pub(super) fn restore(&self, process: &mut Target<'_>, new: &Self) -> Result<()> {
        let main = Tracee::main(process.pid);
        let maps = procfs::maps(process.pid)?;
        if shifts_clocks() {
            process.state.kernel_code = self.range.clone();
            return self.shift_clocks(main);
        }
        // The kernel's data pages have been moved to `VDSO`, and its code follows them.
        let data_bytes = new.range.start.saturating_sub(VDSO);
        let data = self.range.start.saturating_sub(data_bytes)..self.range.start;
        let has_room = !maps.iter().any(|vma| vma.overlaps(&data));
        if self.read_code(main) != new.read_code(main) || !has_room {
            return self.redirect(main, new);
        }
        let mut batch = Batch::default();
        process.state.kernel_code = move_to(data.start, maps, &mut batch);
        process.run(&mut batch)
    }

    fn read_code(&self, tracee: Tracee) -> Option<Vec<u8>> {
        let mut bytes = vec![0; (self.range.end - self.range.start) as usize];
        tracee.read_bytes(self.range.start, &mut bytes).ok()?;
        Some(bytes)
    }

    /// Replaces all functions with system calls, to whose results the job's clock shifts are added.
    pub(crate) fn shift_clocks(&self, tracee: Tracee) -> Result<()> {
        const SECOND: i64 = 1_000_000_000;
        if self.range.is_empty() {
            return Ok(());
        }
        // The new `clock_gettime` and its table of `timespec`s go just before the trampolines.
        let shifts = (0..stub::CLOCKS).map(clock_shift);
        let table = Vec::from_iter(shifts.map(|it| [it.div_euclid(SECOND), it.rem_euclid(SECOND)]));
        let code = [&stub::SHIFTED_CLOCK[..], table.as_bytes()].concat();
        let start = self.range.end - FUNCTIONS.len() as u64 * TRAMPOLINE_BYTES - code.len() as u64;
        tracee.write(start, &code[..]).context("patch the vDSO")?;

        // Treat that code as a vDSO with one function. The others become plain system calls.
        let replacement = Self {
            range: start..self.range.end,
            offsets: [(libc::SYS_clock_gettime, 0)].into(),
        };
        self.redirect(tracee, &replacement)
    }

    /// Makes the functions in the restored copy of this vDSO call those of `new`. A function that
    /// `new` lacks makes a system call instead.
    pub(crate) fn redirect(&self, tracee: Tracee, new: &Self) -> Result<()> {
        const ACTION: &str = "redirect the vDSO";
        for (index, (call, offset)) in (1..).zip(&self.offsets) {
            // `getrandom` keeps a state whose layout depends on the kernel.
            let target = new.offsets.get(call);
            let target = target.filter(|_| *call != libc::SYS_getrandom);
            let code = match target {
                Some(offset) => far_jump(new.range.start + offset),
                None => syscall_function(*call),
            };
            // A function may be as short as one near jump, so the code goes to the end.
            let entry = self.range.start + offset;
            let trampoline = self.range.end - index * TRAMPOLINE_BYTES;
            tracee.write(trampoline, &code[..]).context(ACTION)?;
            let jump = near_jump(entry, trampoline);
            tracee.write(entry, &jump[..]).context(ACTION)?;
        }
        Ok(())
    }
}

/// Adds the calls that move the kernel's vDSO among `maps`, and returns the new range of its code.
/// The vDSO finds its data at a fixed distance, so that moves too, and begins at `address`.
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
