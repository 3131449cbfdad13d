//! Recognizes the commands that start work outside the job, such as `srun` and `sbatch`.
//!
//! Each is [recorded](plurix_undo::Recorder::record_outside_command) before it runs, so that no
//! rollback repeats it silently. A command that runs a part of the job's computation also prevents
//! checkpoints, because they would lack that part. Most steps of `srun` avoid both, because a
//! [stand-in](super::srun) runs them inside the job.

use std::path::Path;

use plurix_undo::{OutsideWork, Recorder};

use super::srun::{SRUN_COMMAND, reason_for_real_srun, replace_srun};
use super::task::Task;
use super::{Events, InitialStack, Process, Processes};
use crate::error::Result;
use crate::procfs;

/// The program that an MPI library runs on each host.
struct Daemon {
    name: &'static str,
    /// The option that gives it the address of `mpirun`.
    address_option: &'static str,
}

/// The daemons of Open MPI 4, Open MPI 5, MPICH and Intel MPI.
const DAEMONS: [Daemon; 4] = [
    Daemon {
        name: "orted",
        address_option: "orte_hnp_uri",
    },
    Daemon {
        name: "prted",
        address_option: "prte_hnp_uri",
    },
    Daemon {
        name: "hydra_pmi_proxy",
        address_option: "--control-port",
    },
    Daemon {
        name: "hydra_bstrap_proxy",
        address_option: "--upstream-host",
    },
];

/// The commands of Slurm, PBS, LSF, Grid Engine and Cray systems that start the tasks of a job.
const TASK_LAUNCHERS: [&str; 7] = [
    "srun",
    "pbsdsh",
    "pbs_tmrsh",
    "blaunch",
    "jsrun",
    "qrsh",
    "aprun",
];
/// The subcommands of Docker's client that make its daemon run a program.
const DOCKER_COMMANDS: [&str; 4] = ["run", "start", "exec", "compose"];
/// The commands that ask a scheduler, a service manager or another host to run a program.
const REQUESTERS: [&str; 9] = [
    "sbatch",
    "salloc",
    "qsub",
    "bsub",
    "condor_submit",
    "at",
    "systemd-run",
    "ssh",
    "rsh",
];
/// With one of these as its first argument, a command merely prints a text.
const INFORMATIVE_OPTIONS: [&str; 6] = [
    "--help",
    "--usage",
    "--version",
    "-V",
    "--mpi=list",
    "--test-only",
];

/// A command that starts work outside the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    /// Any command that starts the daemon of an MPI library on another host.
    RemoteRanks,
    TaskLauncher,
    Docker,
    Requester,
}

impl Command {
    /// Classifies the program with the file `name` and its `arguments`. Returns `None` if it is not
    /// known to start anything outside the job.
    fn recognize(name: &str, arguments: &[&str]) -> Option<Self> {
        let mentions = |text| arguments.iter().any(|it| it.contains(text));
        // An MPI library starts one daemon per host. A local daemon is executed directly, while a
        // remote one appears in the arguments of `ssh` or a similar program.
        let is_started_remotely = |daemon: &Daemon| {
            name != daemon.name && mentions(daemon.name) && mentions(daemon.address_option)
        };
        if matches!(arguments, [option, ..] if INFORMATIVE_OPTIONS.contains(option)) {
            None
        } else if DAEMONS.iter().any(is_started_remotely) {
            Some(Self::RemoteRanks)
        } else if TASK_LAUNCHERS.contains(&name) {
            Some(Self::TaskLauncher)
        } else if name == "docker" && runs_container(arguments) {
            Some(Self::Docker)
        } else if REQUESTERS.contains(&name) {
            Some(Self::Requester)
        } else {
            None
        }
    }

    fn work(self) -> OutsideWork {
        match self {
            Self::RemoteRanks | Self::TaskLauncher | Self::Docker => OutsideWork::Tasks,
            Self::Requester => OutsideWork::Request,
        }
    }

    /// Returns why the command `name` prevents checkpoints, phrased to follow "the program".
    /// `reason` states why the stand-in for `srun` has declined the step, if it has.
    fn obstacle(self, name: &str, reason: Option<String>) -> Option<String> {
        const MPI_REMEDY: &str = "MPI across hosts is not supported, so start all ranks on one \
                                  host with 'mpirun -np N'";
        match self {
            Self::RemoteRanks => Some(format!("starts MPI ranks on another host; {MPI_REMEDY}")),
            Self::TaskLauncher => Some(match reason {
                Some(reason) => format!("starts tasks outside the job with {name}, because {reason}"),
                None => format!(
                    "starts tasks outside the job with {name}; start a single task without \
                     {name}; {MPI_REMEDY}"
                ),
            }),
            Self::Docker => Some(
                "runs a container in Docker's daemon, which Plurix can neither checkpoint nor roll \
                 back; use 'apptainer exec docker://IMAGE', or run Plurix inside the container"
                    .to_owned(),
            ),
            Self::Requester => None,
        }
    }
}

/// Returns whether Docker's client makes its daemon run a program if it gets these `arguments`.
fn runs_container(arguments: &[&str]) -> bool {
    let is_command = |word: &&str| DOCKER_COMMANDS.contains(word);
    match arguments {
        ["container", command, ..] => is_command(command),
        // Global options may have values, so any later word could be the command.
        [option, rest @ ..] if option.starts_with('-') => rest.iter().any(is_command),
        _ => arguments.first().is_some_and(is_command),
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Returns the command that has started a process with the command line `words`, as its caller has
/// written it. For a script, whose `executed_path` follows its interpreter and at most one option,
/// that omits the interpreter. Many sites replace `srun` and `sbatch` by scripts.
fn without_interpreter<'a>(words: &'a [&'a str], executed_path: &str) -> &'a [&'a str] {
    let is_executed = |word: &&str| file_name(word) == file_name(executed_path);
    let start = words.iter().take(3).position(is_executed);
    &words[start.unwrap_or(0)..]
}

/// A program that a process has just executed, and that has not run yet.
#[derive(Debug)]
pub(super) struct NewProgram<'a> {
    pub(super) process: &'a mut Process,
    /// The path of the file that the process has executed.
    pub(super) executed_path: &'a str,
    /// If available, a faster source of the program's arguments than `/proc`.
    pub(super) stack: Option<&'a InitialStack>,
}

impl NewProgram<'_> {
    /// Recognizes interpreters and commands that start work outside the job. `task` is the only
    /// thread of the process.
    ///
    /// # Errors
    /// If the command cannot be recorded, in which case it must not run. Also
    /// [`Error::Gone`](crate::Error::Gone) if the process has executed a stand-in instead.
    pub(super) fn recognize_command(
        self,
        task: &mut Task,
        events: &mut Events,
        recorder: &Recorder,
    ) -> Result<()> {
        let Self {
            process,
            executed_path,
            stack,
        } = self;
        let line = match stack.and_then(InitialStack::command_line) {
            Some(line) => String::from_utf8_lossy(line).into_owned(),
            None => procfs::read_text(process.pid, "cmdline").unwrap_or_default(),
        };
        let words = Vec::from_iter(line.split_terminator('\0'));
        if let [program, arguments @ ..] = &words[..] {
            task.expect_script(file_name(program), arguments);
        }

        let command_line = without_interpreter(&words, executed_path);
        let [path, arguments @ ..] = command_line else {
            return Ok(());
        };
        let name = file_name(path);
        let Some(command) = Command::recognize(name, arguments) else {
            return Ok(());
        };
        // A script may add options, or do anything else, so the stand-in cannot replace it.
        let is_script = command_line.len() < words.len();
        if name == SRUN_COMMAND
            && !is_script
            && let Some(stack) = stack
        {
            replace_srun(events, process, stack)?;
        }
        if let Some(obstacle) = command.obstacle(name, stack.and_then(reason_for_real_srun)) {
            task.obstacle = Some(obstacle);
        }
        let line = [&[name], arguments].concat().join(" ");
        Ok(recorder.record_outside_command(command.work(), &line)?)
    }
}

/// Returns a warning if a restored process is in the middle of a request for work outside the
/// job. Its record precedes the checkpoint, so the rollback has not reported it.
pub(super) fn warn_of_unfinished_request(processes: &Processes) -> Option<String> {
    let name = processes.by_id.values().find_map(|process| {
        let name = Path::new(&process.executable.path).file_name()?.to_str()?;
        REQUESTERS.contains(&name).then_some(name)
    })?;
    Some(format!(
        "{name} was running at the checkpoint, so its work outside the job may be repeated"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_classified_by_name_and_arguments() {
        use Command::*;
        for (line, expected) in [
            ("srun -n 1 ./step", Some(TaskLauncher)),
            ("srun ./step --version", Some(TaskLauncher)),
            ("srun --version", None),
            ("echo srun", None),
            ("sbatch next.sh", Some(Requester)),
            ("ssh node1 ./step", Some(Requester)),
            ("ssh node1 orted -mca orte_hnp_uri 1.0", Some(RemoteRanks)),
            ("orted -mca orte_hnp_uri 1.0", None),
            ("docker run image", Some(Docker)),
            ("docker -H host container exec name", Some(Docker)),
            ("docker container start name", Some(Docker)),
            ("docker build -t run .", None),
            ("srun --test-only ./step", None),
        ] {
            let words = Vec::from_iter(line.split(' '));
            assert_eq!(
                Command::recognize(words[0], &words[1..]),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_script_counts_as_the_command() {
        for (line, executed_path, expected) in [
            ("/bin/sh -e /opt/srun a", "/opt/srun", "/opt/srun a"),
            ("srun srun", "/usr/bin/srun", "srun srun"),
            ("cat srun", "/usr/bin/cat", "cat srun"),
            ("srun a", "/dev/fd/3", "srun a"),
        ] {
            let words = Vec::from_iter(line.split(' '));
            let command = without_interpreter(&words, executed_path);
            assert_eq!(command.join(" "), expected);
        }
    }
}
