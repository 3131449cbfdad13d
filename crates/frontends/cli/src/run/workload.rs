//! What `plurix run` runs: a built-in application, or an executable of the user.

use plurix_apps::team::Placement;
use plurix_apps::{App, AppCommand, AppError};

use crate::executable::{self, JobApp};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Workload {
    #[command(flatten)]
    BuiltIn(AppCommand),
    /// Run an executable linked with Plurix (giving just its path also works)
    Program(executable::Options),
}

impl Workload {
    /// Returns the names of all subcommands.
    pub(crate) fn names() -> Vec<&'static str> {
        [&AppCommand::NAMES[..], &[executable::NAME]].concat()
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::BuiltIn(app) => app.name(),
            Self::Program(_) => executable::NAME,
        }
    }

    /// Returns whether the workload runs as a team, and therefore uses team checkpoints.
    pub(crate) fn uses_team(&self) -> bool {
        match self {
            Self::BuiltIn(app) => app.uses_team(),
            Self::Program(_) => true,
        }
    }

    /// Builds the application for `placement`, performing all validation that does not need a heap.
    pub(crate) fn into_app(self, placement: Placement) -> Result<Box<dyn App>, AppError> {
        match self {
            Self::BuiltIn(app) => app.into_app(placement),
            Self::Program(options) => Ok(Box::new(JobApp::new(&options, placement)?)),
        }
    }
}
