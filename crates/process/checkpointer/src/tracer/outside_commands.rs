//! Recognizes the commands that start MPI ranks or tasks outside the job, such as `srun`.
//!
//! A checkpoint without those ranks could be restored, but the job would then abort.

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

/// Recognizes a command that starts MPI ranks or tasks outside the job, and returns why it prevents
/// checkpoints. A checkpoint would lack those ranks, so the restored job would abort.
///
/// `name` is the file name of the executed program. The returned text continues a sentence that
/// starts with "the program".
pub(super) fn obstacle(name: &str, arguments: &str) -> Option<String> {
    // An MPI library starts one daemon per host. A local daemon is executed directly, while a
    // remote one appears in the arguments of `ssh` or a similar program.
    let is_started_remotely = |daemon: &Daemon| {
        name != daemon.name
            && arguments.contains(daemon.name)
            && arguments.contains(daemon.address_option)
    };
    let cause = if DAEMONS.iter().any(is_started_remotely) {
        "starts MPI ranks on another host"
    } else if name == "srun" {
        "starts tasks or MPI ranks outside the job with srun"
    } else {
        return None;
    };
    Some(format!(
        "{cause}; MPI across hosts is not supported, so start all ranks on one host with \
         'mpirun -np N'"
    ))
}
