//! `plurix demo`: runs a built-in application or an executable, with all settings of the launcher.

use std::time::Duration;

use clap::{ArgMatches, Args, Subcommand};
use plurix::team::TeamOptions;
use plurix_apps::AppCommand;
use plurix_jobs::app::{App, AppError, Placement};

use crate::run::{self, Workload};
use crate::{Exit, executable};

const EXAMPLES: &str = "\
Examples:
  plurix demo raytrace --stations 3 --kill 2@1s --out balls.png
      Render on three stations; station 2 is killed after one second and restarted
  plurix demo jacobi --stations 4 --emulate-network 100mbit
      Give each station and the page server an emulated host with a 100 Mbit/s link
  plurix demo bank --stations 3 --chaos 30s --timeline chaos.html
      Inject random faults, report the recovery times, and write a timeline
  plurix demo bank --page-servers 3 --kill leader@1s
      Replicate the heap on three page servers; a follower takes over from the killed leader
  plurix demo sor --stations 3 --iterations 5000 --kill 2@2s --on-failure shrink
      The two surviving stations take over the work of the killed one
  plurix demo run --model sequential --checkpoint blocking ./program
      Experiment with your own program

Exit codes are those of 'plurix run'. A wrong result gives 1.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, subcommand_value_name = "APP", subcommand_help_heading = "Apps")]
pub(crate) struct Options {
    #[command(subcommand)]
    program: Program,
    #[command(flatten)]
    cluster: Box<run::Options>,
}

#[derive(Debug, Subcommand)]
enum Program {
    #[command(flatten)]
    BuiltIn(AppCommand),
    /// Your own program, as with 'plurix run'
    Run(executable::Options),
}

pub(super) fn run(options: Options, matches: &ArgMatches) -> anyhow::Result<Exit> {
    match options.program {
        Program::BuiltIn(app) => run::run(app, *options.cluster, matches),
        Program::Run(program) => run::run(program, *options.cluster, matches),
    }
}

impl Workload for AppCommand {
    fn name(&self) -> String {
        AppCommand::name(self).to_owned()
    }

    fn team(&self) -> Option<TeamOptions> {
        let arguments = AppCommand::team(self)?;
        let mut team = TeamOptions::new("");
        team.consistency = Some(arguments.model);
        team.block_size = arguments.block_size_kib.map(|kib| usize::from(kib) << 10);
        team.message_logging = arguments.message_logging.then_some(u64::MAX);
        Some(team)
    }

    fn set_default_duration(&mut self, duration: Duration) {
        AppCommand::set_default_duration(self, duration);
    }

    fn into_app(self, placement: Placement) -> Result<Box<dyn App>, AppError> {
        AppCommand::into_app(self, placement)
    }
}
