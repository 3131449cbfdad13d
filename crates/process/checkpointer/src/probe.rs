//! Tries the kernel features that running and distributing a program needs, for `plurix doctor`.

use rustix::process::{getppid, setpriority_process};

use crate::distributed::check_host;
use crate::enter_namespaces;
use crate::error::{Error, Result};
use crate::memory::has_soft_dirty_bits;
use crate::sys::Pid;
use crate::sys::abi::BpfInstruction;
use crate::sys::namespaces::is_isolated;
use crate::tracer::{Events, FIRST_PID, HAS_KCMP, HAS_PIDFD_GETFD, Tracee, install_filter};

const PID: Pid = FIRST_PID as Pid;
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

/// Tries each feature, except those that depend on a missing one. The process must have one thread,
/// [becomes a companion](enter_namespaces), and should exit afterwards.
#[must_use]
pub fn probe_host() -> Vec<Probe> {
    let mut probes = Vec::new();
    let mut add = |name, is_required, error: Option<&Error>| {
        probes.push(Probe {
            name,
            is_required,
            problem: error.map(Error::to_string),
        });
    };
    let namespaces = enter_namespaces(rustix::process::Pid::as_raw(getppid()));
    let missing =
        |is_present: bool, text: &str| (!is_present).then(|| Error::Incompatible(text.to_owned()));
    let forbidden = missing(is_isolated(), NO_NAMESPACES);
    let error = namespaces.as_ref().err().or(forbidden.as_ref());
    add("user and PID namespaces", namespaces.is_err(), error);
    if let Ok(namespaces) = namespaces {
        let events = &mut Events::default();
        let started = events.start_idle(PID, Vec::new(), [0; 2]);
        add("ptrace", true, started.as_ref().err());
        if let Ok(Tracee { pid, .. }) = started {
            let slower = missing(*HAS_KCMP && *HAS_PIDFD_GETFD, NO_DESCRIPTOR_CALLS);
            add("kcmp, pidfd_getfd", false, slower.as_ref());
            let untracked = try_tracking(events, pid).err();
            add("write tracking", false, untracked.as_ref());
            add("seccomp", true, try_seccomp(events, pid).err().as_ref());
            add("userfaultfd", false, check_host(&namespaces).err().as_ref());
        }
        add("scheduling priority", false, try_priority().err().as_ref());
    }
    probes
}

fn try_tracking(events: &mut Events, pid: Pid) -> Result<()> {
    if events.write_tracking(pid)?.is_some() || has_soft_dirty_bits(pid) {
        return Ok(());
    }
    let text = "every checkpoint reads all of the program's memory; use a kernel with \
                CONFIG_MEM_SOFT_DIRTY, or Linux 6.7 and a container that allows userfaultfd";
    Err(Error::Incompatible(text.to_owned()))
}

fn try_seccomp(events: &mut Events, pid: Pid) -> Result<()> {
    let allow_all = BpfInstruction {
        code: libc::BPF_RET as u16,
        jumps: [0; 2],
        operand: libc::SECCOMP_RET_ALLOW,
    };
    install_filter(events, pid, &[allow_all]).map_err(|error| {
        Error::Incompatible(format!(
            "{error}; use a kernel with CONFIG_SECCOMP_FILTER, and a container that allows seccomp"
        ))
    })
}

fn try_priority() -> Result<()> {
    setpriority_process(None, -20).map_err(|_| {
        let text = "page faults are faster if Plurix may serve them at nice -20; allow that with \
                    'ulimit -e 40' (nice in /etc/security/limits.conf) or CAP_SYS_NICE";
        Error::Incompatible(text.to_owned())
    })
}
