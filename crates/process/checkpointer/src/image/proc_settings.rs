//! The settings of a process that are files in `/proc`.

use serde::{Deserialize, Serialize};

use super::Resource;
use crate::error::Result;
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Target;

/// Settings in `/proc/PID`, each with the prefix that its value needs when it is written.
const FILES: [(&str, &str); 2] = [("oom_score_adj", ""), ("coredump_filter", "0x")];

/// The values of those [`FILES`] in which the program differs from the companion.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProcSettings([Option<String>; FILES.len()]);

impl Resource for ProcSettings {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        Ok(Self(FILES.map(|(name, _)| {
            let value = procfs::read_text(process.pid, name).ok();
            let inherited = procfs::read_text(std::process::id() as Pid, name).ok();
            if value == inherited { None } else { value }
        })))
    }

    /// Writes the saved `oom_score_adj` and `coredump_filter` to `/proc` for the new process. A
    /// value is `None` if the program had only inherited it, so this host's value applies.
    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        let pid = process.pid;
        for ((name, prefix), value) in FILES.iter().zip(&self.0) {
            if let Some(value) = value {
                // A failure is ignored, because this host may forbid an OOM score as low as before.
                let _ = std::fs::write(format!("/proc/{pid}/{name}"), format!("{prefix}{value}"));
            }
        }
        Ok(())
    }
}
