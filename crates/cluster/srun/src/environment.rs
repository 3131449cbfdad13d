//! The environment variables of `srun`, which describe its allocation and supply defaults.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::Unsupported;

/// Starts of the names of variables that request something that the stand-in does not implement.
const UNSUPPORTED_PREFIXES: [&str; 20] = [
    "SLURM_BCAST",
    "SLURM_EPILOG",
    "SLURM_GPUS",
    "SLURM_HET_SIZE",
    "SLURM_JOB_GPUS",
    "SLURM_PROLOG",
    "SLURM_REMOTE_CWD",
    "SLURM_SRUN_MULTI",
    "SLURM_STDERRMODE",
    "SLURM_STDINMODE",
    "SLURM_STDOUTMODE",
    "SLURM_TASK_EPILOG",
    "SLURM_TASK_PROLOG",
    "SLURM_TIMELIMIT",
    "SLURM_WAIT",
    "SRUN_CONTAINER",
    "SRUN_ERROR",
    "SRUN_INPUT",
    "SRUN_OUTPUT",
    "_SLURM_SPANK_OPTION",
];

/// A copy of the variables, with any invalid UTF-8 replaced.
#[derive(Debug, Default)]
pub(crate) struct Environment(BTreeMap<String, String>);

impl Environment {
    pub(crate) fn current() -> Self {
        let text = |it: std::ffi::OsString| it.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
        Self(variables.collect())
    }

    /// Parses `NAME=VALUE` pairs that are separated by whitespace.
    #[cfg(test)]
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.split_whitespace().filter_map(|it| it.split_once('='));
        Self(pairs.map(|it| (it.0.into(), it.1.into())).collect())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the value of the variable `name`, or `None` if it is missing or not a number.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Option<T> {
        self.get(name)?.parse().ok()
    }

    /// Returns whether the variable `name` turns its option on.
    pub(crate) fn is_enabled(&self, name: &str) -> bool {
        self.get(name).is_some_and(|it| !matches!(it, "0" | "no"))
    }

    /// Fails if a variable requests something that the stand-in does not implement.
    pub(crate) fn check_supported(&self) -> Result<(), Unsupported> {
        let is_unsupported =
            |name: &&String| UNSUPPORTED_PREFIXES.iter().any(|it| name.starts_with(it));
        if let Some(name) = self.0.keys().find(is_unsupported) {
            return Err(Unsupported::feature(format_args!("the variable {name}")));
        }
        // Intel MPI would then ask the real `srun` for its peers, through a private protocol.
        let library = self.get("I_MPI_PMI_LIBRARY").unwrap_or_default();
        if library.contains("libpmi.so") {
            return Err(Unsupported::feature("libpmi.so; use libpmi2.so"));
        }
        Ok(())
    }
}
