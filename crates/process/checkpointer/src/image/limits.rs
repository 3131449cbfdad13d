//! Checks that a process can be restored within the limits of a host.

use libc::*;

use super::{Image, ProcessImage, STACK_GAP};
use crate::arch::ADDRESS_END;
use crate::error::{Context as _, Result, unsupported};
use crate::sys::{self, Limit};

/// Number of mappings that a restore needs in addition to those of the program.
const SPARE_MAPPINGS: usize = 16;
/// Limits that can make a program fail, with their option of `ulimit`.
const NAMES: [(u32, &str, char); 6] = [
    (RLIMIT_CPU, "CPU time", 't'),
    (RLIMIT_FSIZE, "file size", 'f'),
    (RLIMIT_DATA, "data size", 'd'),
    (RLIMIT_NOFILE, "open files", 'n'),
    (RLIMIT_MEMLOCK, "locked memory", 'l'),
    (RLIMIT_AS, "virtual memory", 'v'),
];
const ACTION: &str = "read the resource limits";

/// Checks that this host permits a restore with the given numbers of descriptors and mappings.
pub(super) fn check(descriptors: u64, mappings: usize) -> Result<()> {
    let limit = sys::prlimit(0, RLIMIT_NOFILE, None).context(ACTION)?.hard;
    if descriptors > limit {
        return unsupported(format!(
            "needs a limit of {descriptors} open files to be restored, but 'ulimit -Hn' is {limit}"
        ));
    }
    let limit = std::fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
    match limit.trim().parse::<usize>() {
        Ok(limit) if mappings + SPARE_MAPPINGS > limit => unsupported(format!(
            "has {mappings} mappings, too many to restore while vm.max_map_count is {limit}"
        )),
        _ => Ok(()),
    }
}

impl ProcessImage {
    fn mapped_bytes(&self) -> u64 {
        self.mappings.iter().map(|it| it.span()[1]).sum()
    }

    /// See [`Image::check_limits`](super::Image::check_limits).
    pub(super) fn check_limits(&self) -> Result<Vec<String>> {
        check(self.descriptors.required_limit(), self.mappings.len())?;
        let own = sys::limits().context(ACTION)?;
        let size = self.mapped_bytes();
        if size > own[RLIMIT_AS as usize].hard {
            let text = format!("has mapped {} KiB, which exceeds 'ulimit -Hv'", size >> 10);
            return unsupported(text);
        }
        let is_lower = |resource: usize| own[resource].hard < self.limits[resource].soft;
        let lower = NAMES.iter().filter(|it| is_lower(it.0 as usize));
        let warn = |(_, name, option): &(u32, &str, char)| {
            format!("this host lowers the program's limit on {name}; see 'ulimit -H{option}'")
        };
        Ok(lower.map(warn).collect())
    }
}

impl Image {
    /// Returns limits that do not hinder the restore, and whether to turn randomization off for it.
    ///
    /// The kernel derives the address of new mappings from the stack limit at `execve`, and all
    /// restored processes inherit that address. It must leave room for every stack. If possible, it
    /// is the original one of the largest process, whose repeated work then gets the same pointers.
    pub(super) fn limits_while_restoring(&self, initial: &[Limit]) -> Result<(Vec<Limit>, bool)> {
        const STACK: usize = RLIMIT_STACK as usize;
        let all = || self.processes.iter();
        let stack_limits = all().map(|it| it.limits[STACK].soft);
        let randomized = stack_limits.fold(initial[STACK].soft, u64::max);
        let depth = |it: &ProcessImage| ADDRESS_END - it.executable.stack_end;
        let needed = randomized.saturating_add(all().map(depth).max().unwrap_or(0));
        let largest = all().max_by_key(|it| it.mapped_bytes());
        let base = largest.and_then(|it| it.executable.mmap_base);
        let original = base.map_or(0, |it| (ADDRESS_END - it).saturating_sub(STACK_GAP));
        let fixed = original.max(needed);
        // Randomization leaves enough room by itself.
        let is_fixed = fixed <= sys::prlimit(0, RLIMIT_STACK, None).context(ACTION)?.hard
            && sys::can_fix_layout();
        let mut limits = vec![Limit { soft: !0, hard: !0 }; initial.len()];
        limits[STACK].soft = if is_fixed { fixed } else { randomized };
        Ok((limits, is_fixed))
    }
}
