//! What a cluster is started for: usually an executable of the user.

use std::path::Path;
use std::time::Duration;

use plurix::team::TeamOptions;
use plurix_jobs::app::{App, AppError, Placement};

use crate::executable::{self, JobApp};

/// A program as the command line describes it, before its placement is known.
pub(crate) trait Workload {
    /// Returns the program's name for the summary.
    fn name(&self) -> String;

    /// Returns the options that the program sets for its team, or `None` if it runs as tasks.
    fn team(&self) -> Option<TeamOptions>;

    /// Returns the job's options, or `None` if the program is built into the stations.
    fn executable(&mut self) -> Option<&mut executable::Options> {
        None
    }

    /// Sets how long the program runs if it has no fixed amount of work.
    fn set_default_duration(&mut self, _duration: Duration) {}

    /// Builds the application for `placement`, performing all validation that does not need a heap.
    fn into_app(self, placement: Placement) -> Result<Box<dyn App>, AppError>;
}

impl Workload for executable::Options {
    fn name(&self) -> String {
        let name = Path::new(&self.command[0]).file_name();
        name.unwrap_or_default().display().to_string()
    }

    fn team(&self) -> Option<TeamOptions> {
        let mut team = TeamOptions::new("");
        team.consistency = Some(self.start.model.unwrap_or_default());
        Some(team)
    }

    fn executable(&mut self) -> Option<&mut Self> {
        Some(self)
    }

    fn into_app(self, placement: Placement) -> Result<Box<dyn App>, AppError> {
        Ok(Box::new(JobApp::new(&self, placement)?))
    }
}
