//! `plurix cluster submit`: stores an executable in the heap as a job for the stations to run.

use std::ffi::OsString;

use clap::Args;
use plurix::team::{CheckpointPolicy, Consistency, Schedule, TeamOptions};

use super::join_observer;
use crate::checkpoint_options::{TeamCheckpointArgs, parse_schedule};
use crate::client::args::ConnectArgs;
use crate::executable::{Attachment, Intent, StartOptions};
use crate::{Exit, UsageError, output};

const EXAMPLES: &str = "\
Examples:
  plurix cluster submit --join node-1:7700 --workers 4 ./fft -m20 -p4
      Print the job number and return; the cluster's stations run the job
  plurix cluster submit --join node-1:7700 pigz -k data.tar
  plurix cluster logs 1 --join node-1:7700 --follow
  plurix cluster submit --join node-1:7700 ./barnes < input";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SubmitOptions {
    #[command(flatten)]
    server: ConnectArgs,
    #[command(flatten)]
    start: StartOptions,
    /// Interval between the job's checkpoints: a time, or `auto` to adapt it to their cost
    /// [default: auto].
    #[arg(long, value_name = "TIME", value_parser = parse_schedule)]
    checkpoint_interval: Option<Schedule>,
    #[command(flatten)]
    checkpoints: TeamCheckpointArgs,
    /// Print the job number as JSON.
    #[arg(long)]
    json: bool,
    /// The executable and its arguments.
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
}

/// Stores the job in the heap, prints its number, and then uploads its standard input.
pub(crate) fn submit(options: &SubmitOptions) -> anyhow::Result<Exit> {
    let checkpoints = checkpoint_policy(options)?;
    let mut station = join_observer(&options.server)?;
    let stations = station.members().clamp(1, plurix_jobs::SLOTS_MAX as _) as u16;
    let (submission, mut unmodified) = (options.start).submission(
        &options.command,
        stations,
        checkpoints,
        Attachment::Detached,
        Intent::Run,
    )?;
    let on_create = |tx: &mut plurix::Transaction<'_>, number| match &unmodified {
        Some(unmodified) => unmodified.on_create(tx, number),
        None => Ok(()),
    };
    let number = plurix_jobs::submit(&mut station, &submission, on_create)?;
    if options.json {
        output::print_line(serde_json::json!({ "number": number }))
    } else {
        output::print_line(number)
    }
    if let Some(unmodified) = &mut unmodified {
        unmodified.upload_all(&mut station, number)?;
    }
    Ok(Exit::Done)
}

/// Returns the job's validated checkpoint policy. A transactional job has none by default, because
/// its commits already save its work.
fn checkpoint_policy(options: &SubmitOptions) -> Result<Option<CheckpointPolicy>, UsageError> {
    let is_transactional = options.start.model == Some(Consistency::Transactional);
    let mut base = None;
    if !is_transactional || options.checkpoint_interval.is_some() {
        let mut policy = CheckpointPolicy::default();
        policy.schedule = options.checkpoint_interval.unwrap_or_default();
        base = Some(policy);
    }
    let mut team = TeamOptions::new("");
    team.consistency = options.start.model;
    team.checkpoints = options.checkpoints.apply(base)?;
    team.validate().map_err(UsageError::new)?;
    Ok(team.checkpoints)
}
