//! Changes of a file's group in a user namespace. Every group but the primary one appears as the
//! overflow id, which the kernel rejects as an argument.

use std::fs::File;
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

/// Returns whether the group of `owner` is not mapped, but `file` evidently has that owner already,
/// so that the call can succeed without any effect. Warns once about a change that must fail.
pub(crate) fn is_redundant(recorder: &Recorder, file: &File, owner: Owner) -> bool {
    let Ok(metadata) = file.metadata() else {
        return false;
    };
    let keeps_own_user =
        metadata.uid() == geteuid().as_raw() && [UNCHANGED, metadata.uid()].contains(&owner.user);
    let is_group_mapped = [UNCHANGED, getegid().as_raw()].contains(&owner.group);
    if !keeps_own_user || is_group_mapped {
        return false;
    }

    let groups = getgroups().unwrap_or_default();
    let unmapped_groups = groups.iter().filter(|it| **it != getegid()).count();
    // Several supplementary groups are indistinguishable.
    if metadata.gid() == owner.group && unmapped_groups <= 1 {
        return true;
    }
    // Without supplementary groups, the call also fails natively.
    if unmapped_groups > 0 {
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
    false
}
