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
mod progress;
mod recovery_times;
mod requeue;
mod stats;
mod summary;
mod workload;

use clap::ArgMatches;
use plurix_launcher::{EXIT_PREEMPTED, Error, Outcome};

use crate::{Exit, output};
use job_monitor::JobMonitor;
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
    options.verbose |= app.executable().is_none();
    let has_summary = options.verbose || options.chaos.chaos.is_some();
    let json = options.json;
    let allocation = requeue::prepare(&mut options, app.executable().is_some())?;
    let job = app.executable();
    let mut job = job.and_then(|it| JobMonitor::new(it, (&options, matches), allocation));
    let config = config::resolve(app, &mut options, matches)?;
    let cluster = config.cluster;
    options.timeline.iter().try_for_each(|file| file.check())?;
    let mut monitor = Monitor::new(&options, program, config.chaos);
    job.iter_mut().for_each(|it| it.configure(&cluster));
    (monitor.job, monitor.hides_members) = (job, cluster.is_unmodified && !options.verbose);
    let outcome = plurix_launcher::run(cluster, config.app, &mut monitor);
    let job = monitor.job.take();
    let ending = job.map(|it| it.finish(&outcome, &monitor.view));
    let backup_error = monitor.backup_error.take();
    let backup_error = backup_error.map(|it| format!("error: {it}"));
    let Ok(Outcome::Finished(report)) = outcome else {
        monitor.abort();
        backup_error.iter().for_each(output::eprint_line);
        let exit = match outcome {
            Err(Error::App(error)) => return Err(error.into()),
            Err(error) => return Err(error.into()),
            Ok(Outcome::Preempted) if backup_error.is_some() => Exit::Failed,
            Ok(Outcome::Preempted) => Exit::Code(EXIT_PREEMPTED),
            Ok(_) => Exit::Interrupted,
        };
        let ending = ending.unwrap_or_default();
        if let Some(allocation) = ending.expired {
            return allocation.requeue(ending.has_progressed, &monitor.view);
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
        return Ok(exit);
    };
    let (exit_code, summary) = (report.exit_code, monitor.finish(report));
    if json {
        output::print_line(serde_json::to_string_pretty(&summary)?);
    } else if has_summary {
        // Print the summary on stderr, because stdout may carry the program's result.
        output::eprint_line(&summary);
    } else if !options.quiet && !summary.kills_skipped.is_empty() {
        let kills = summary.kills_skipped.join(", ");
        output::eprint_line(format_args!(
            "warning: the program ended before these kills: {kills}"
        ));
    }
    backup_error.iter().for_each(output::eprint_line);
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
