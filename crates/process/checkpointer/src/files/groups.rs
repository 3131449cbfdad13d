//! Changes of a file's group in a user namespace. Every group but the primary one appears as the
//! overflow id, which the kernel rejects as an argument.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Once;

use libc::*;
use plurix_undo::Recorder;
use rustix::process::{getegid, geteuid, getgroups};

use crate::procfs;
use crate::sys::ptrace::Syscall;

/// Returns the user and the group that a call of the `chown` family assigns.
pub(crate) fn new_owner(call: &Syscall) -> Option<(u32, u32)> {
    match (call.number, call.arguments) {
        (SYS_chown | SYS_fchown | SYS_lchown, [_, user, group, ..])
        | (SYS_fchownat, [_, _, user, group, ..]) => Some((user as u32, group as u32)),
        _ => None,
    }
}

/// Returns whether `group` is not mapped, but `file` evidently has that group already.
pub(crate) fn is_redundant(recorder: &Recorder, file: &File, (user, group): (u32, u32)) -> bool {
    static WARNING: Once = Once::new();
    if let Ok(metadata) = file.metadata()
        && metadata.uid() == geteuid().as_raw()
        && [!0, metadata.uid()].contains(&user)
        && ![!0, getegid().as_raw()].contains(&group)
    {
        let groups = getgroups().unwrap_or_default();
        let unmapped = groups.iter().filter(|it| **it != getegid()).count();
        // Several supplementary groups are indistinguishable.
        if metadata.gid() == group && unmapped <= 1 {
            return true;
        }
        // Without supplementary groups, the call also fails natively.
        if unmapped > 0 {
            WARNING.call_once(|| {
                recorder.warn(format!(
                    "cannot change the group of {}: the program can only assign your primary \
                     group; start Plurix under 'sg GROUP' or 'newgrp', or use a setgid directory",
                    procfs::path_of(file)
                        .read_link()
                        .unwrap_or_default()
                        .display()
                ))
            });
        }
    }
    false
}
