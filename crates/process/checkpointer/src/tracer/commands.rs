//! Recognizes interpreters and remote MPI launches by their command lines.

use super::scripts::Script;
use super::task::Task;
use crate::procfs;

/// The per-host daemons of Open MPI 4, Open MPI 5, MPICH and Intel MPI, each with the option that
/// gives it the address of `mpirun`.
const MPI_DAEMONS: [[&str; 2]; 4] = [
    ["orted", "orte_hnp_uri"],
    ["prted", "prte_hnp_uri"],
    ["hydra_pmi_proxy", "--control-port"],
    ["hydra_bstrap_proxy", "--upstream-host"],
];

impl Task {
    /// Examines the program that this thread has just executed.
    pub(super) fn examine_command(&mut self) {
        let line = procfs::read_text(self.id.pid, "cmdline").unwrap_or_default();
        let (path, arguments) = line.split_once('\0').unwrap_or_default();
        let name = path.rsplit('/').next().unwrap_or_default();
        self.script = Script::expect(name, &Vec::from_iter(arguments.split_terminator('\0')));
        // A checkpoint without the remote ranks could be restored, but the job would then abort.
        if let Some(obstacle) = remote_launch(name, arguments) {
            self.obstacle = Some(format!(
                "{obstacle}; MPI across hosts is not supported, so start all ranks on one host \
                 with 'mpirun -np N'"
            ));
        }
    }
}

/// Describes a command that starts ranks outside the job, phrased to follow "the program".
fn remote_launch(name: &str, arguments: &str) -> Option<&'static str> {
    // A local daemon is executed directly. A remote one is an argument of `ssh` or its like.
    let is_remote =
        |words: &[&str; 2]| name != words[0] && words.iter().all(|it| arguments.contains(it));
    if MPI_DAEMONS.iter().any(is_remote) {
        Some("starts MPI ranks on another host")
    } else {
        (name == "srun").then_some("starts tasks or MPI ranks outside the job with srun")
    }
}
