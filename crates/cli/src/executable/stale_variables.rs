//! Warns of environment variables that a resumed job keeps, although they describe its first login
//! or allocation. Every process has its own copy of them, so Plurix cannot update them.

use std::ffi::OsString;

use crate::output::eprint_line;

/// Variables that lead to credentials or to services of a login session.
const LOGIN_VARIABLES: &[&str] = &[
    "AWS_SESSION_TOKEN",
    "BEARER_TOKEN",
    "BEARER_TOKEN_FILE",
    "KRB5CCNAME",
    "SLURM_JWT",
    "SSH_AUTH_SOCK",
    "X509_USER_PROXY",
];
/// Variables that state the resources of an allocation.
const RESOURCE_VARIABLES: &[&str] = &[
    "CUDA_VISIBLE_DEVICES",
    "LSB_DJOB_NUMPROC",
    "NCPUS",
    "NSLOTS",
    "ROCR_VISIBLE_DEVICES",
    "SLURM_CPUS_ON_NODE",
    "SLURM_CPUS_PER_TASK",
    "SLURM_MEM_PER_CPU",
    "SLURM_MEM_PER_NODE",
];

/// Warns if the job's `original` environment, as `NAME=value`, is out of date for this process.
/// Values are not printed, because some are secrets.
pub(super) fn warn(original: &[OsString]) {
    let consequences = [
        (
            LOGIN_VARIABLES,
            "if it needs those credentials, renew them in their original place",
        ),
        (
            RESOURCE_VARIABLES,
            "it may use resources that this allocation does not have",
        ),
    ];
    for (names, consequence) in consequences {
        let stale = Vec::from_iter(
            names
                .iter()
                .copied()
                .filter(|name| has_changed(name, original)),
        );
        if !stale.is_empty() {
            eprint_line(format_args!(
                "warning: the job keeps its original {}; {consequence}",
                stale.join(", ")
            ));
        }
    }
}

/// Returns whether the `original` environment has the variable `name`, but not with its value here.
fn has_changed(name: &str, original: &[OsString]) -> bool {
    let prefix = format!("{name}=");
    let current = std::env::var_os(name).unwrap_or_default();
    original
        .iter()
        .filter_map(|variable| variable.as_encoded_bytes().strip_prefix(prefix.as_bytes()))
        .any(|value| value != current.as_encoded_bytes())
}
