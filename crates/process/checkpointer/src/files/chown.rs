//! Changes of a file's group in a user namespace. Every group but the primary one appears as the
//! overflow id, which the kernel rejects as an argument.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::sync::Once;

use libc::*;
use plurix_undo::Recorder;
use rustix::process::{getegid, geteuid, getgroups};

use crate::sys::ptrace::Syscall;
use crate::{arch, procfs};

/// The id with which `chown` leaves the user or the group unchanged.
const UNCHANGED: u32 = u32::MAX;

/// The arguments of a call of the `chown` family.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owner {
    user: u32,
    group: u32,
}

impl Owner {
    /// Returns whether the job's user namespace has both ids.
    pub(crate) fn is_mapped(self) -> bool {
        [UNCHANGED, geteuid().as_raw()].contains(&self.user)
            && [UNCHANGED, getegid().as_raw()].contains(&self.group)
    }
}

/// Returns the owner that `call` assigns, if it is of the `chown` family.
pub(crate) fn new_owner(call: &Syscall) -> Option<Owner> {
    let call = arch::to_portable(call);
    match (call.number, call.arguments.map(|it| it as u32)) {
        (SYS_fchown, [_, user, group, ..]) | (SYS_fchownat, [_, _, user, group, ..]) => {
            Some(Owner { user, group })
        }
        _ => None,
    }
}

/// Returns whether a `chown` of `file` to `owner` would change nothing, but would still fail in the
/// program's user namespace. The caller then skips the call and reports success.
///
/// If the call may really assign an unmapped group, it must fail, and the user is warned once
/// through `recorder`.
pub(crate) fn is_redundant_or_warn(recorder: &Recorder, file: &File, owner: Owner) -> bool {
    let Ok(metadata) = file.metadata() else {
        return false;
    };
    if !assigns_unmapped_group_to_own_file(&metadata, owner) {
        return false;
    }

    let groups = getgroups().unwrap_or_default();
    let unmapped_groups = groups.iter().filter(|it| **it != getegid()).count();
    // All unmapped groups have the same id here, so equal ids are evidence of the same group only
    // if the user has at most one such group.
    if metadata.gid() == owner.group && unmapped_groups <= 1 {
        return true;
    }

    // A user without supplementary groups could not make this change without Plurix either, and
    // therefore needs no warning.
    if unmapped_groups > 0 {
        warn_once_of_unmapped_group(recorder, file);
    }
    false
}

/// Returns whether a `chown` to `owner` names a group that the user namespace does not map, for a
/// file that is and stays the user's own. Only the user's primary group is mapped.
fn assigns_unmapped_group_to_own_file(file: &Metadata, owner: Owner) -> bool {
    let is_own_file = file.uid() == geteuid().as_raw();
    let keeps_user = [UNCHANGED, file.uid()].contains(&owner.user);
    let is_group_mapped = [UNCHANGED, getegid().as_raw()].contains(&owner.group);
    is_own_file && keeps_user && !is_group_mapped
}

/// Logs why the program cannot change the group of `file`, and how to permit that. Only
/// the first call has an effect.
fn warn_once_of_unmapped_group(recorder: &Recorder, file: &File) {
    static WARNING: Once = Once::new();
    let path = procfs::path_of(file).read_link().unwrap_or_default();
    WARNING.call_once(|| {
        recorder.warn(format!(
            "cannot change the group of {}: the program can only assign your primary group; \
             start Plurix under 'sg GROUP' or 'newgrp', or use a setgid directory",
            path.display()
        ));
    });
}
