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

/// Checks that this host permits the restore of a process that needs a limit of `descriptors` open
/// files, and has `mappings` memory mappings. A restore needs a few mappings of its own.
pub(super) fn check_counts(descriptors: u64, mappings: usize) -> Result<()> {
    check_descriptor_count(descriptors)?;
    check_mapping_count(mappings)
}

fn check_descriptor_count(descriptors: u64) -> Result<()> {
    let limit = own_hard_limit(RLIMIT_NOFILE)?;
    if descriptors > limit {
        return unsupported(format!(
            "needs a limit of {descriptors} open files to be restored, but 'ulimit -Hn' is {limit}"
        ));
    }
    Ok(())
}

fn check_mapping_count(mappings: usize) -> Result<()> {
    // If the sysctl setting cannot be read, the mappings are assumed to fit.
    let setting = std::fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
    match setting.trim().parse::<usize>() {
        Ok(limit) if mappings + SPARE_MAPPINGS > limit => unsupported(format!(
            "has {mappings} mappings, too many to restore while vm.max_map_count is {limit}"
        )),
        _ => Ok(()),
    }
}

fn own_hard_limit(resource: u32) -> Result<u64> {
    const THIS_PROCESS: sys::Pid = 0;
    let limit = sys::prlimit(THIS_PROCESS, resource, None).context(ACTION)?;
    Ok(limit.hard)
}

impl ProcessImage {
    fn mapped_bytes(&self) -> u64 {
        self.mappings.iter().map(|it| it.length()).sum()
    }

    /// Fails if the process already uses more than a hard limit of this host. Otherwise, returns a
    /// warning for each saved soft limit that exceeds this host's hard limit.
    pub(super) fn check_limits(&self) -> Result<Vec<String>> {
        check_counts(self.descriptors.required_limit(), self.mappings.len())?;
        let host = sys::limits().context(ACTION)?;
        let size = self.mapped_bytes();
        if size > host[RLIMIT_AS as usize].hard {
            let text = format!("has mapped {} KiB, which exceeds 'ulimit -Hv'", size >> 10);
            return unsupported(text);
        }
        let mut warnings = Vec::new();
        for (resource, name, ulimit_option) in NAMES {
            if host[resource as usize].hard < self.limits[resource as usize].soft {
                warnings.push(format!(
                    "this host lowers the program's limit on {name}; see 'ulimit -H{ulimit_option}'"
                ));
            }
        }
        Ok(warnings)
    }
}

/// How the first process of a restore is started.
pub(super) struct RestoreLimits {
    /// Resource limits that do not hinder the restore.
    pub(super) limits: Vec<Limit>,
    /// Whether the randomization of the address space is turned off.
    pub(super) has_fixed_layout: bool,
}

impl Image {
    /// Chooses the resource limits with which the first process of a restore starts, and whether
    /// its address space is randomized. `initial` has the limits with which the job was launched.
    ///
    /// All limits are lifted except that of the stack. From it, `execve` derives the `mmap` base,
    /// which all restored processes inherit, and which must leave room for their stacks to grow.
    pub(super) fn limits_while_restoring(&self, initial: &[Limit]) -> Result<RestoreLimits> {
        const STACK: usize = RLIMIT_STACK as usize;
        const UNLIMITED: Limit = Limit { soft: !0, hard: !0 };

        // Compute the stack limit for both layouts. With randomization, the largest limit of any
        // process suffices, because the kernel adds room for the random offset of a stack.
        let stack_limits = self.processes.iter().map(|it| it.limits[STACK].soft);
        let limit_if_randomized = stack_limits.fold(initial[STACK].soft, u64::max);
        let limit_if_fixed = self.stack_limit_for_fixed_layout(limit_if_randomized);

        // Prefer a fixed layout, so that the work that the program repeats after each restore gets
        // the same pointers from `mmap`. Some sandboxes forbid turning randomization off.
        let hard_limit = own_hard_limit(RLIMIT_STACK)?;
        let has_fixed_layout = limit_if_fixed <= hard_limit && sys::can_fix_layout();
        // The caller caps each limit at this host's hard limit when it starts the process.
        let mut limits = vec![UNLIMITED; initial.len()];
        limits[STACK].soft = if has_fixed_layout {
            limit_if_fixed
        } else {
            limit_if_randomized
        };
        Ok(RestoreLimits {
            limits,
            has_fixed_layout,
        })
    }

    /// Returns the stack limit for a restore without address randomization, where the kernel puts
    /// the `mmap` base that far below the end of the address space (plus `STACK_GAP`). Each saved
    /// stack must be able to grow to `stack_bytes` without reaching that base.
    fn stack_limit_for_fixed_layout(&self, stack_bytes: u64) -> u64 {
        let space_above_stack = |it: &ProcessImage| ADDRESS_END - it.executable.stack_end;
        let most_space_above = self.processes.iter().map(space_above_stack).max();
        let needed_limit = stack_bytes.saturating_add(most_space_above.unwrap_or(0));
        match self.stack_limit_for_former_mmap_base() {
            Some(preferred_limit) => preferred_limit.max(needed_limit),
            None => needed_limit,
        }
    }

    /// Returns the stack limit that reproduces the `mmap` base of the largest process, if that is
    /// known, so that its new mappings go where they would have gone without the restore.
    fn stack_limit_for_former_mmap_base(&self) -> Option<u64> {
        let largest = self.processes.iter().max_by_key(|it| it.mapped_bytes())?;
        let mmap_base = largest.executable.mmap_base?;
        Some((ADDRESS_END - mmap_base).saturating_sub(STACK_GAP))
    }
}
