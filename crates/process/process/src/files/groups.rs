//! Changes of a file's group in a user namespace. Every group but the primary one appears as the
//! overflow id, which the kernel rejects as an argument.

use std::fs::{metadata, symlink_metadata};
use std::os::unix::fs::MetadataExt;

use libc::*;
use rustix::process::{getegid, geteuid, getgroups};

use super::decode::translate;
use super::{FileCalls, Outcome};
use crate::sys::ptrace::Syscall;
use crate::tracer::{Host, Tracee};

impl FileCalls {
    /// Lets a `chown` to an unmapped group succeed if the file evidently has that group.
    pub(crate) fn on_chown(&mut self, host: &mut dyn Host, by: Tracee, call: &Syscall) -> Outcome {
        let ([a, b, c, d, e, _], number) = (call.arguments, call.number);
        let has = |flag| number == SYS_fchownat && e as c_int & flag != 0;
        let open = Some(format!("/proc/{}/fd/{}", by.tid, a as c_int).into());
        let (path, ids) = match number {
            SYS_fchown => (open, [b, c]),
            _ if has(AT_EMPTY_PATH) && matches!(by.read(b), Ok(0_u8)) => (open, [c, d]),
            SYS_fchownat => (translate(by, a, b), [c, d]),
            _ => (translate(by, AT_FDCWD as u64, a), [b, c]),
        };
        let (path, [user, group]) = (path.unwrap_or_default(), ids.map(|it| it as u32));
        let follows = number != SYS_lchown && !has(AT_SYMLINK_NOFOLLOW);
        let stat = if follows { metadata } else { symlink_metadata };
        if let Ok(file) = stat(&path)
            && file.uid() == geteuid().as_raw()
            && [!0, file.uid()].contains(&user)
            && ![!0, getegid().as_raw()].contains(&group)
        {
            let groups = getgroups().unwrap_or_default();
            let unmapped = groups.iter().filter(|it| **it != getegid()).count();
            // Several supplementary groups are indistinguishable.
            if file.gid() == group && unmapped <= 1 {
                return Outcome::Return(0);
            }
            // Without supplementary groups, the call also fails natively.
            if unmapped > 0 && !std::mem::replace(&mut self.has_warned_of_group, true) {
                host.warn(format!(
                    "cannot change the group of {}: the program can only assign your primary \
                     group; start Plurix under 'sg GROUP' or 'newgrp', or use a setgid directory",
                    path.canonicalize().as_ref().unwrap_or(&path).display()
                ));
            }
        }
        Outcome::Proceed
    }
}
