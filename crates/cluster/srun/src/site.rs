//! The defaults for steps that the cluster's administrator has configured.

use std::path::Path;
use std::process::{Command, Stdio};

/// A restore resets the connection to Slurm's controller, so one failure means little.
const ATTEMPTS: usize = 2;

/// Settings from `slurm.conf`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SiteDefaults {
    /// `MpiDefault`, or `None` if the configuration is unavailable.
    pub(crate) mpi: Option<String>,
    /// `KillOnBadExit`.
    pub(crate) kills_on_bad_exit: bool,
    /// `JobFileAppend`.
    pub(crate) appends_to_files: bool,
}

impl SiteDefaults {
    /// Asks the `scontrol` that is installed beside the real `srun`.
    pub(crate) fn query(srun: &Path) -> Self {
        let mut scontrol = Command::new(srun.with_file_name("scontrol"));
        scontrol.args(["show", "config"]).stdin(Stdio::null());
        let mut outputs = (0..ATTEMPTS).filter_map(|_| scontrol.output().ok());
        match outputs.find(|output| output.status.success()) {
            Some(output) => Self::parse(&String::from_utf8_lossy(&output.stdout)),
            None => Self::default(),
        }
    }

    /// Parses lines of the form `Name = value`.
    fn parse(text: &str) -> Self {
        let value = |name: &str| {
            let mut settings = text.lines().filter_map(|line| line.split_once('='));
            let (_, value) = settings.find(|(key, _)| key.trim() == name)?;
            Some(value.trim())
        };
        let is_enabled = |name| matches!(value(name), Some("1" | "Yes" | "yes"));
        Self {
            // Recent versions of Slurm show the default as "(null)".
            mpi: value("MpiDefault").map(|it| it.replace("(null)", "none")),
            kills_on_bad_exit: is_enabled("KillOnBadExit"),
            appends_to_files: is_enabled("JobFileAppend"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_scontrol_is_parsed() {
        let text = "Configuration data\nKillOnBadExit   = 1\nMpiDefault      = (null)\n";
        let expected = SiteDefaults {
            mpi: Some("none".to_owned()),
            kills_on_bad_exit: true,
            appends_to_files: false,
        };
        assert_eq!(SiteDefaults::parse(text), expected);
    }
}
