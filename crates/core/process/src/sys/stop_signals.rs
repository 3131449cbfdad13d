//! Recognizes SIGTERM, SIGINT and SIGHUP from outside the companion's PID namespace.

use libc::{SI_QUEUE, SI_TKILL, SI_USER, SIGHUP, SIGINT, SIGTERM};

use super::ptrace::SignalInfo;

/// The stop signals as a kernel signal set.
pub(crate) const MASK: u64 = 1 << (SIGHUP - 1) | 1 << (SIGINT - 1) | 1 << (SIGTERM - 1);

/// Returns whether `info` describes a stop signal whose sender has no id in this namespace.
pub(crate) fn is_external(info: &SignalInfo) -> bool {
    let [signal, _, code, _, sender, ..] = *info;
    matches!(signal, SIGHUP | SIGINT | SIGTERM)
        && matches!(code, SI_USER | SI_QUEUE | SI_TKILL)
        && sender == 0
}

/// Passes an external stop signal to the companion's parent. Returns `false` for any other signal.
pub(crate) fn intercept(info: &SignalInfo) -> bool {
    let is_external = is_external(info);
    if is_external {
        pass_on(info[0]);
    }
    is_external
}

/// Sends `signal` to the companion's parent, which can only be addressed by its process group.
pub(super) fn pass_on(signal: i32) {
    // The call cannot fail, because the companion is a member of the group.
    let _ = super::kill(0, signal);
}
