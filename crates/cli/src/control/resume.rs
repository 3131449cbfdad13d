//! `plurix resume`, which runs the job's recorded command again.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;

use super::status::describe_state;
use crate::control_directory::{Directory, Invocation};
use crate::executable::{ConflictAction, Intent};
use crate::run::command_line::Job;
use crate::{Exit, run};

#[derive(Debug, Args)]
pub(crate) struct ResumeOptions {
    #[command(flatten)]
    job: Directory,
    /// In a Slurm batch job, stop before the time limit and requeue the job until it is done.
    #[arg(long)]
    requeue: bool,
    /// From now on, never roll back this file or directory. May be repeated.
    #[arg(long, value_name = "PATH")]
    shared: Vec<PathBuf>,
    /// What a rollback in this run does with a file that another process has changed, or has open
    /// [default: as the job was started]
    #[arg(long, value_name = "ACTION")]
    on_conflict: Option<ConflictAction>,
}

/// Runs the job's recorded command again, in its working directory and with its standard input.
pub(super) fn resume(options: &ResumeOptions) -> anyhow::Result<Exit> {
    let directory = &options.job;
    let record = directory.record()?;
    // A requeued job may start before its previous run counts as lost. The lease then decides.
    ensure!(
        !record.state.is_active() || options.requeue,
        "the job is already {}",
        describe_state(&record)
    );
    let invocation = directory.invocation()?;
    let dir = directory.dir.canonicalize()?;
    // The files of a copy must not be confused with those of the original.
    ensure!(
        invocation.dir == dir,
        "the job was moved or copied from {}; in its new working directory, run: plurix run --dir \
         {} {}",
        invocation.dir.display(),
        dir.display(),
        record.command
    );
    let shared = options
        .shared
        .iter()
        .map(std::path::absolute)
        .collect::<Result<Vec<_>, _>>()?;
    let working = invocation.working_directory.display();
    std::env::set_current_dir(&invocation.working_directory)
        .with_context(|| format!("cannot enter the job's working directory {working}"))?;
    let mut job = prepare(invocation, &dir, options.requeue.then_some("--requeue"))?;
    job.program.intent = Intent::Resume;
    let start = &mut job.program.start;
    start.shared.extend(shared);
    start.on_conflict = options.on_conflict.or(start.on_conflict);
    run::run(job.program, job.cluster, &job.matches)
}

/// Returns the command of the job in `dir` with one `extra` option, and opens its standard input.
pub(super) fn prepare(
    invocation: Invocation,
    dir: &Path,
    extra: Option<&str>,
) -> anyhow::Result<Job> {
    // If the file is missing, the run reports that its input differs.
    if let Some((path, offset)) = invocation.input
        && let Ok(mut file) = File::open(path)
    {
        file.seek(SeekFrom::Start(offset))?;
        rustix::stdio::dup2_stdin(file)?;
    }
    let mut line = vec![OsString::from("--dir"), dir.into()];
    line.extend(invocation.options);
    line.extend(extra.map(OsString::from));
    line.push("--".into());
    line.extend(invocation.command);
    Ok(Job::parse(line)?)
}
