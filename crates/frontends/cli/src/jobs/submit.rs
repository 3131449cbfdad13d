//! `plurix submit`: stores an executable in the heap as a job for the stations to run.

use std::ffi::OsString;

use clap::Args;
use plurix::team::CheckpointPolicy;

use super::join_observer;
use crate::client::args::ConnectArgs;
use crate::executable::StartOptions;
use crate::units::parse_duration;
use crate::{Exit, output};

const EXAMPLES: &str = "\
Examples:
  plurix submit --join node-1:7700 --workers 4 ./fft -m20 -p4
      Print the job number and return; the cluster's stations run the job
  plurix logs 1 --join node-1:7700 --follow
  plurix submit --join node-1:7700 ./barnes < input";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SubmitOptions {
    #[command(flatten)]
    server: ConnectArgs,
    #[command(flatten)]
    start: StartOptions,
    /// Interval between the job's checkpoints.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    checkpoint_interval: std::time::Duration,
    /// Print the job number as JSON.
    #[arg(long)]
    json: bool,
    /// The executable and its arguments.
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
}

pub(crate) fn submit(options: &SubmitOptions) -> anyhow::Result<Exit> {
    let checkpoints = Some(CheckpointPolicy::every(options.checkpoint_interval));
    let mut station = join_observer(&options.server)?;
    let stations = station.members().clamp(1, 64) as u16;
    let submission = options
        .start
        .submission(&options.command, stations, checkpoints)?;
    let number = plurix_jobs::submit(&mut station, &submission)?;
    match options.json {
        true => output::print_line(serde_json::json!({ "number": number })),
        false => output::print_line(number),
    }
    Ok(Exit::Done)
}
