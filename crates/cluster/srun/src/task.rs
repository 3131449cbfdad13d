//! The helper that becomes a task. It makes the settings that only a process itself can make, and
//! then executes the user's program.

use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::{HELPER_COMMAND, print_message};

/// The argument of [`run_helper`](crate::run_helper) that selects this helper.
pub(crate) const ROLE: &str = "task";
/// The variable with the numbers of the task's CPUs, separated by commas.
pub(crate) const CPUS_VARIABLE: &str = "PLURIX_TASK_CPUS";

/// Returns the program and the arguments that start the helper with `role`.
pub(crate) fn helper_command_line(role: &str) -> [OsString; 3] {
    // The link in `/proc` also works after the file has been removed, but not after every restore.
    let path = std::env::current_exe().ok().filter(|path| path.exists());
    let link = || PathBuf::from(format!("/proc/{}/exe", std::process::id()));
    let program = path.unwrap_or_else(link);
    [program.into(), HELPER_COMMAND.into(), role.into()]
}

/// Executes `program` as a task. Returns only after a failure, with the error number as the exit
/// code, like Slurm.
pub(crate) fn execute(program: &OsStr, arguments: &[OsString]) -> u8 {
    // Slurm ends the tasks of an `srun` that has been killed. This cannot fail for a valid signal.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    if let Ok(list) = std::env::var(CPUS_VARIABLE) {
        let mut cpus = CpuSet::new();
        list.split(',')
            .flat_map(str::parse)
            .for_each(|it| cpus.set(it));
        // This fails if a restore has just moved the job to other CPUs. The task then uses those.
        let _ = sched_setaffinity(None, &cpus);
    }

    let execute = |path: &Path| {
        let mut command = Command::new(path);
        command.env("SLURM_TASK_PID", std::process::id().to_string());
        command.env_remove(CPUS_VARIABLE).args(arguments).exec()
    };
    let mut error = execute(program.as_ref());
    if error.kind() == ErrorKind::NotFound {
        // Slurm searches the working directory after `PATH`.
        error = execute(&Path::new(".").join(program));
    }
    print_message(format_args!(
        "error: cannot execute {}: {error}",
        program.display()
    ));
    error.raw_os_error().map_or(1, |number| number as u8)
}
