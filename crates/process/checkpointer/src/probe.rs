//! Tries the kernel features that running and distributing a program needs, for `plurix doctor`.

use rustix::process::{getppid, setpriority_process};

use crate::distributed::check_host;
use crate::error::{Error, Result};
use crate::memory::{has_soft_dirty_bits, tracking_userfault};
use crate::sys::Pid;
use crate::sys::abi::BpfInstruction;
use crate::sys::namespaces::is_isolated;
use crate::tracer::{
    Events, FIRST_PID, HAS_KCMP, HAS_PIDFD_GETFD, Tracee, install_filter, start_idle,
};
use crate::{Isolation, enter_namespaces};

const NO_NAMESPACES: &str = "a restored program's ids are translated, which slows some system calls, and \
    pseudo-terminals and System V IPC prevent checkpoints; check the sysctl settings \
    user.max_user_namespaces (above 0) and kernel.apparmor_restrict_unprivileged_userns (0), or \
    start the container with --security-opt seccomp=unconfined --security-opt \
    systempaths=unconfined --security-opt apparmor=unconfined";
const NO_DESCRIPTOR_CALLS: &str = "changes to files and checkpoints are slower; use Linux 5.6 or later, \
    and start a container with --cap-add SYS_PTRACE";

/// The outcome of trying one feature.
#[derive(Debug)]
pub struct Probe {
    /// The name of the feature.
    pub name: &'static str,
    /// `false` if Plurix is only slower or can do less without the feature.
    pub is_required: bool,
    /// Why the feature is not available, and the remedy.
    pub problem: Option<String>,
}

impl Probe {
    /// Describes a feature without which no program can run.
    fn required(name: &'static str, error: Option<Error>) -> Self {
        Self {
            is_required: true,
            ..Self::optional(name, error)
        }
    }

    /// Describes a feature without which Plurix is slower or can do less.
    fn optional(name: &'static str, error: Option<Error>) -> Self {
        Self {
            name,
            is_required: false,
            problem: error.map(|it| it.to_string()),
        }
    }
}

/// Tries the kernel features that checkpointing needs, for `plurix doctor`, and returns the outcome
/// for each. Features that depend on a missing one are omitted.
///
/// The process must have one thread. It [enters new namespaces](enter_namespaces) as it would to
/// run a program, and should therefore exit afterwards.
#[must_use]
pub fn probe_host() -> Vec<Probe> {
    const NAMESPACES: &str = "user and PID namespaces";
    let parent = rustix::process::Pid::as_raw(getppid());
    // This forks, and returns only in the child. It also succeeds if the system forbids namespaces,
    // which `is_isolated` then shows.
    let namespaces = match enter_namespaces(parent, Isolation::Private) {
        Ok(namespaces) => namespaces,
        Err(error) => return vec![Probe::required(NAMESPACES, Some(error))],
    };
    let isolation = require(is_isolated(), NO_NAMESPACES);
    let mut probes = vec![Probe::optional(NAMESPACES, isolation.err())];

    // Start an idle traced process to try the other features on. Its start is the test of ptrace.
    let events = &mut Events::default();
    let no_descriptors = Vec::new();
    let no_clock_shifts = [0; 2];
    match start_idle(events, FIRST_PID as Pid, no_descriptors, no_clock_shifts) {
        Ok(Tracee { pid, .. }) => {
            let descriptor_calls = require(*HAS_KCMP && *HAS_PIDFD_GETFD, NO_DESCRIPTOR_CALLS);
            probes.extend([
                Probe::required("ptrace", None),
                Probe::optional("kcmp, pidfd_getfd", descriptor_calls.err()),
                Probe::optional("write tracking", try_tracking(events, pid).err()),
                Probe::required("seccomp", try_seccomp(events, pid).err()),
                // `check_host` tests whether this host can run threads of a distributed program.
                Probe::optional("userfaultfd", check_host(&namespaces).err()),
            ]);
        }
        Err(error) => probes.push(Probe::required("ptrace", Some(error))),
    }
    probes.push(Probe::optional("scheduling priority", try_priority().err()));
    probes
}

/// Fails with the text `problem` unless a feature `is_present`.
fn require(is_present: bool, problem: &str) -> Result<()> {
    if !is_present {
        return Err(Error::Incompatible(problem.to_owned()));
    }
    Ok(())
}

/// Checks that the kernel can report which pages the stopped process `pid` writes.
fn try_tracking(events: &mut Events, pid: Pid) -> Result<()> {
    if tracking_userfault(events, pid)?.is_some() || has_soft_dirty_bits(pid) {
        return Ok(());
    }
    let text = "every checkpoint reads all of the program's memory; use a kernel with \
                CONFIG_MEM_SOFT_DIRTY, or Linux 6.7 and a container that allows userfaultfd";
    Err(Error::Incompatible(text.to_owned()))
}

/// Checks that the stopped process `pid` can install a seccomp filter.
fn try_seccomp(events: &mut Events, pid: Pid) -> Result<()> {
    let allow_all = BpfInstruction {
        code: libc::BPF_RET as u16,
        jumps: [0; 2],
        operand: libc::SECCOMP_RET_ALLOW,
    };
    install_filter(events, Tracee::main(pid), &[allow_all]).map_err(|error| {
        Error::Incompatible(format!(
            "{error}; use a kernel with CONFIG_SECCOMP_FILTER, and a container that allows seccomp"
        ))
    })
}

/// Checks that this process may take the highest scheduling priority.
fn try_priority() -> Result<()> {
    setpriority_process(None, -20).map_err(|_| {
        let text = "page faults are faster if Plurix may serve them at nice -20; allow that with \
                    'ulimit -e 40' (nice in /etc/security/limits.conf) or CAP_SYS_NICE";
        Error::Incompatible(text.to_owned())
    })
}
