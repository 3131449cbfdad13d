//! `plurix clean`: deletes a job's directory, and its backups of the program's files.

use std::path::Path;

use anyhow::ensure;
use clap::Args;
use plurix_launcher::directory_lease::CONTROL_DIRECTORY;

use super::resume::prepare;
use super::status::describe_state;
use crate::control_directory::record::State;
use crate::control_directory::{Directory, Invocation};
use crate::executable::Intent;
use crate::quoting::quote;
use crate::{Exit, output, run};

#[derive(Debug, Args)]
pub(crate) struct CleanOptions {
    #[command(flatten)]
    job: Directory,
    /// Delete an unfinished job, with all of its work. The program's files stay as they are.
    #[arg(long, short)]
    force: bool,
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
