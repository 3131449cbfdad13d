//! Recognizes the container runtimes that need setuid programs, which do not work in a job.

use std::fs;
use std::os::unix::fs::MetadataExt;

use crate::sys::Pid;

/// Returns a warning if process `pid` has just executed a setuid program, which gets no privileges
/// under a tracer.
pub(crate) fn warning_if_setuid(pid: Pid) -> Option<String> {
    let link = format!("/proc/{pid}/exe");
    let metadata = fs::metadata(&link).ok()?;
    if metadata.mode() & libc::S_ISUID == 0 || metadata.uid() == rustix::process::geteuid().as_raw()
    {
        return None;
    }
    let path = fs::read_link(&link).ok()?;
    let remedy = match path.file_name()?.to_str()? {
        "starter-suid" => "add --userns to the apptainer or singularity command",
        "newuidmap" | "newgidmap" => "use a container with a single user id, as with apptainer",
        "fusermount" | "fusermount3" => "mount the file system before the job",
        // These are also setuid for other purposes, and work within a user namespace.
        "mount" | "umount" => return None,
        _ => "if it needs them, run it before or after the job",
    };
    Some(format!(
        "{} is setuid, but gets no privileges in a job; {remedy}",
        path.display()
    ))
}
