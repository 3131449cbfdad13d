//! What `plurix run` runs: a built-in application, or an executable of the user.

use plurix_apps::team::{Placement, TeamArguments};
use plurix_apps::{App, AppCommand, AppError};

use crate::executable::{self, JobApp};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Workload {
    #[command(flatten)]
    BuiltIn(AppCommand),
    /// Run an executable (giving just its name or path also works)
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

    /// Returns the configuration of the workload's team, or `None` if it runs as tasks.
    pub(crate) fn team(&self) -> Option<TeamArguments> {
        match self {
            Self::BuiltIn(app) => app.team(),
            Self::Program(options) => Some(TeamArguments::with_model(
                options.start.model.unwrap_or_default(),
            )),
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
