//! `plurix run`: turns its options into the configuration of the [launcher](plurix_launcher), and
//! presents the run: its progress, summary and timeline, and the recovery from injected faults.

mod chaos;
mod chaos_report;
pub(crate) mod command_line;
mod config;
mod fault_injection;
mod hosts;
mod job_monitor;
mod kill_spec;
mod monitor;
pub(crate) mod options;
mod process_samples;
mod progress;
mod recovery_times;
mod requeue;
mod stats;
mod summary;
mod workload;

use clap::ArgMatches;
use plurix_jobs::Obstacle;
use plurix_jobs::app::Report;
use plurix_launcher::{EXIT_PREEMPTED, Error, Outcome};

use crate::{Exit, output};
use job_monitor::{Ending, JobMonitor};
use monitor::Monitor;
pub(crate) use options::Options;
pub(crate) use workload::Workload;

/// Runs `app` on a new cluster. `matches` are those that `options` were parsed from.
pub(crate) fn run(
    mut app: impl Workload,
    mut options: Options,
    matches: &ArgMatches,
) -> anyhow::Result<Exit> {
    options.forwarded = options::ForwardedArgs::from_matches(matches);
    let program = app.name();
    if app.executable().is_none() {
        // A built-in application has no output of its own.
        options.verbose = true;
    }
    let allocation = requeue::prepare(&mut options, app.executable().as_deref())?;
    let mut job = app
        .executable()
        .and_then(|program| JobMonitor::new(program, &options, matches, allocation));
    let config = config::resolve(app, &mut options, matches)?;
    if let Some(file) = &options.timeline {
        file.check()?;
    }
    if let Some(job) = &mut job {
        job.configure(&config.cluster);
    }
    let mut monitor = Monitor::new(&options, program, config.chaos);
    monitor.job = job;
    monitor.hides_members = config.cluster.is_unmodified && !options.verbose;

    let outcome = plurix_launcher::run(config.cluster, config.app, &mut monitor);

    let job = monitor.job.take();
    let ending = job.map(|job| job.finish(&outcome, &monitor.view));
    match outcome {
        Ok(Outcome::Finished(report)) => conclude_finished(report, monitor, &options),
        outcome => conclude_unfinished(outcome, ending.unwrap_or_default(), monitor, &options),
    }
}

/// Prints the summary of a program that has ended, and returns the command's exit status.
fn conclude_finished(
    report: Report,
    mut monitor: Monitor<'_>,
    options: &Options,
) -> anyhow::Result<Exit> {
    let backup_error = monitor.backup_error.take();
    let exit_code = report.exit_code;
    let summary = monitor.finish(report);
    if options.json {
        output::print_line(serde_json::to_string_pretty(&summary)?);
    } else if options.verbose || options.chaos.chaos.is_some() {
        // Print the summary on stderr, because stdout may carry the program's result.
        output::eprint_line(&summary);
    } else if !options.quiet && !summary.kills_skipped.is_empty() {
        let kills = summary.kills_skipped.join(", ");
        output::eprint_line(format_args!(
            "warning: the program ended before these kills: {kills}"
        ));
    }
    if let Some(error) = &backup_error {
        output::eprint_line(format_args!("error: {error}"));
    }
    Ok(match exit_code {
        Some(code) if code != 0 => Exit::Code(code as u8),
        _ if summary.verified == Some(false) => {
            output::eprint_line("error: the program's result failed verification");
            Exit::Failed
        }
        _ if backup_error.is_some() => Exit::Failed,
        _ => Exit::Done,
    })
}

/// Ends a run that has failed or was stopped. Requeues a job that has reached its time limit, or
/// that its node cannot run, and otherwise explains how to continue.
fn conclude_unfinished(
    outcome: plurix_launcher::Result<Outcome>,
    ending: Ending,
    mut monitor: Monitor<'_>,
    options: &Options,
) -> anyhow::Result<Exit> {
    monitor.abort();
    if let Some(error) = &monitor.backup_error {
        output::eprint_line(format_args!("error: {error}"));
    }
    let exit = match outcome {
        // `main` chooses the exit code by the type of the error.
        Err(Error::App(error)) => return Err(error.into()),
        Err(error @ Error::Blocked(Obstacle::NoSuitableHost, _)) => {
            return match ending.allocation {
                Some(allocation) => allocation.requeue_elsewhere(error.into(), &monitor.view),
                None => Err(error.into()),
            };
        }
        Err(error) => return Err(error.into()),
        Ok(Outcome::Preempted) if monitor.backup_error.is_some() => Exit::Failed,
        Ok(Outcome::Preempted) => Exit::Code(EXIT_PREEMPTED),
        Ok(_) => Exit::Interrupted,
    };
    if ending.is_expired
        && let Some(allocation) = ending.allocation
    {
        if !ending.has_progressed {
            return Err(allocation.no_progress_error());
        }
        return allocation.requeue(&monitor.view);
    }
    match &options.dir {
        Some(dir) if exit == Exit::Code(EXIT_PREEMPTED) => monitor.view.info(format_args!(
            "stopped with all work saved in {}; run the same command to resume",
            dir.display()
        )),
        Some(dir) => monitor.view.info(format_args!(
            "interrupted; the job is in {}, run the same command to resume",
            dir.display()
        )),
        None if ending.is_executable => monitor.view.announce(
            "warning: the job's work is discarded, because it has no directory; a job that is \
             started with --dir can be resumed",
        ),
        None => {}
    }
    Ok(exit)
}
