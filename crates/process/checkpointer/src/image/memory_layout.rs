//! What the kernel records about an address space: the bounds of the heap, the arguments and so on.

use serde::{Deserialize, Serialize};

use super::Resource;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::abi::MemoryMap;
use crate::tracer::{Batch, Target};

/// Instead of a descriptor, this leaves `/proc/self/exe` unchanged.
const SAME_EXECUTABLE: i32 = -1;

/// The arguments of `prctl(PR_SET_MM_MAP)`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MemoryLayout {
    map: MemoryMap,
    auxv: Vec<u8>,
}

impl Resource for MemoryLayout {
    /// Reads what `prctl(PR_SET_MM_MAP)` needs to restore a paused process: the bounds of its code,
    /// data, heap, arguments and environment, and its auxiliary vector.
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let mut batch = Batch::default();
        // `/proc` does not show the end of the heap, but `brk(0)` fails and returns it.
        let call = batch.try_call(libc::SYS_brk, &[0]);
        process.run(&mut batch)?;
        let program_break = batch.result(call).context("read the program break")?;

        let stat = procfs::stat(process.pid)?;
        let auxv = procfs::read(process.pid, "auxv")?;
        let map = MemoryMap {
            code: [stat.startcode, stat.endcode],
            data: [stat.start_data, stat.end_data].map(Option::unwrap_or_default),
            heap: [stat.start_brk.unwrap_or_default(), program_break],
            stack: stat.startstack,
            arguments: [stat.arg_start, stat.arg_end].map(Option::unwrap_or_default),
            environment: [stat.env_start, stat.env_end].map(Option::unwrap_or_default),
            // A restore sets this pointer, after it has copied the vector into the new process.
            auxv: 0,
            auxv_size: auxv.len() as u32,
            executable: SAME_EXECUTABLE,
        };
        Ok(Self { map, auxv })
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        let mut batch = Batch::default();
        let arguments = self.arguments(&mut batch, SAME_EXECUTABLE);
        batch.call("restore the program break", libc::SYS_prctl, &arguments);
        process.run(&mut batch)
    }
}

impl MemoryLayout {
    /// Returns the end of the heap.
    pub(super) fn program_break(&self) -> u64 {
        self.map.heap[1]
    }

    /// Adds the call that makes descriptor `number` the target of `/proc/self/exe`, and returns its
    /// index. It fails without namespaces, or if the file is no longer executable.
    pub(super) fn set_executable(&self, batch: &mut Batch, number: u64) -> usize {
        let arguments = self.arguments(batch, number as i32);
        batch.try_call(libc::SYS_prctl, &arguments)
    }

    /// Returns the arguments of the `prctl(PR_SET_MM_MAP)` call that restores this layout, and
    /// makes the descriptor `executable` the target of `/proc/self/exe`. `batch.put` stores data
    /// that is copied into the process, and returns its address there.
    fn arguments(&self, batch: &mut Batch, executable: i32) -> [u64; 4] {
        let map = MemoryMap {
            auxv: batch.put(&self.auxv[..]),
            executable,
            ..self.map
        };
        let size = size_of_val(&map) as u64;
        [
            libc::PR_SET_MM as u64,
            libc::PR_SET_MM_MAP as u64,
            batch.put(&map),
            size,
        ]
    }
}
