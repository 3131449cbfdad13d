//! `plurix resume` and `plurix clean`, which run the job's recorded command again.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use plurix_launcher::lease::CONTROL_DIRECTORY;

use super::status::describe_state;
use crate::control_directory::record::State;
use crate::control_directory::{Directory, Invocation};
use crate::executable::{ConflictAction, Intent};
use crate::quoting::quote;
use crate::run::command_line::Job;
use crate::{Exit, output, run};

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

#[derive(Debug, Args)]
pub(crate) struct CleanOptions {
    #[command(flatten)]
    job: Directory,
    /// Delete an unfinished job, with all of its work. The program's files stay as they are.
    #[arg(long, short)]
    force: bool,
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

/// Deletes the job's directory. An unfinished job is first run once more to delete its backups.
pub(super) fn clean(options: &CleanOptions) -> anyhow::Result<Exit> {
    let directory = &options.job;
    let dir = quote(options.job.dir.as_os_str());
    let record = directory.record()?;
    let path = directory.dir.canonicalize()?;
    ensure!(
        !record.state.is_active(),
        "the job is {}; stop it first with 'plurix stop {dir}'",
        describe_state(&record)
    );
    ensure!(
        options.force || record.state == State::Finished,
        "the job has not finished; continue it with 'plurix resume {dir}', or delete its \
             work with --force"
    );
    if record.state != State::Finished {
        delete_backups(directory.invocation()?, &path)?;
    }
    plurix_launcher::remove_job(&path, output::eprint_line)?;
    if !record.hosts.is_empty() {
        output::eprint_line(format_args!(
            "if {dir} is not on a shared file system, delete it on {} too",
            record.hosts.join(", ")
        ));
    }
    Ok(Exit::Done)
}

/// Deletes the backups that the unfinished job in `dir` has made of the program's files.
fn delete_backups(invocation: Invocation, dir: &Path) -> anyhow::Result<()> {
    let original = Path::new(&invocation.dir);
    if invocation.dir != dir && original.join(CONTROL_DIRECTORY).exists() {
        // This is a copy, and the backups that it names belong to the original.
        return Ok(());
    }
    // The working directory may have been moved or deleted too.
    let _ = std::env::set_current_dir(&invocation.working_directory);
    // Only the job's own data names the backups, so its cluster has to run.
    let mut job = prepare(invocation, dir, None)?;
    job.program.intent = Intent::Discard;
    job.cluster.silence();
    let exit = run::run(job.program, job.cluster, &job.matches)?;
    ensure!(exit == Exit::Done, "the job was not deleted");
    Ok(())
}

/// Returns the command of the job in `dir` with one `extra` option, and opens its standard input.
fn prepare(invocation: Invocation, dir: &Path, extra: Option<&str>) -> anyhow::Result<Job> {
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
