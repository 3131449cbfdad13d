//! Recognizes the container runtimes whose containers cannot be part of a job.

use std::fs;
use std::os::unix::fs::MetadataExt;

use crate::sys::Pid;

/// The subcommands of Docker's client that make its daemon run a program.
const DOCKER_COMMANDS: [&str; 4] = ["run", "start", "exec", "compose"];

/// Returns the obstacle to checkpoints if the command `name` with `arguments` starts a container
/// outside the job. The text continues a sentence that starts with "the program".
pub(crate) fn obstacle(name: &str, arguments: &[&str]) -> Option<String> {
    let is_docker = name == "docker" && arguments.iter().any(|it| DOCKER_COMMANDS.contains(it));
    is_docker.then(|| {
        "runs a container in Docker's daemon, which Plurix can neither checkpoint nor roll back; \
         use 'apptainer exec docker://IMAGE', or run Plurix inside the container"
            .to_owned()
    })
}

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
