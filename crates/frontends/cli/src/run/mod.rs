//! `plurix run`: starts page servers and stations and runs a program on them, on this machine or on
//! several [`hosts`].
//!
//! ```text
//!   main thread: supervisor               events       helper threads
//!     starts and restarts processes  ◄──────────────  one per process: output lines, exit
//!     injects faults                 ◄──────────────  coordinator: setup, progress, result
//!     records times and the timeline ◄──────────────  probe: cluster status
//!     prints progress and summary    ◄──────────────  signals
//! ```
//!
//! The supervisor has no persistent state, because the program's entire state is in the heap. Any
//! process may crash, including this one. Running the same command on the same directory resumes
//! the program.

mod chaos;
mod chaos_report;
mod checkpoint_stats;
mod clock;
mod coordinator;
mod event;
pub(crate) mod hosts;
mod kill_spec;
pub(crate) mod options;
mod process;
mod progress;
mod recovery_times;
mod run_dir;
mod slot;
mod stall;
mod stats;
mod status_probe;
mod summary;
mod supervisor;
mod timeline_recorder;
mod workload;

use clap::ArgMatches;
use plurix_apps::team::Placement;

use crate::{Exit, UsageError, output};
use chaos::RECOVERY_TAIL;
use hosts::Hosts;
use kill_spec::{MemberId, Victim};
pub(crate) use options::Options;
use supervisor::{Outcome, Supervisor};
pub(crate) use workload::Workload;

pub(crate) const EXAMPLES: &str = "\
An executable takes further options, such as --model and --workers: see 'plurix run program --help'.

Examples:
  plurix run --stations 4 ./fft -m20 -p4
      Run an executable; all arguments after it belong to it
  plurix run raytrace --stations 3 --kill 2@1s --out balls.png
      Render on three stations; station 2 is killed after one second and restarted
  plurix run --hosts a,b,c --dir job ./program
      Run on three hosts over SSH; if this machine fails, the same command attaches again
  plurix run wordcount book.txt --stations 2 --json
  plurix run bank --stations 4 --kill server@500ms --durability durable
  plurix run bank --stations 3 --chaos 30s --timeline chaos.html
      Inject random faults, report the recovery times, and write a timeline
  plurix run raytrace --dir heap --out balls.png
      Keep the heap on disk; after Ctrl-C or kill -9, the same command resumes
  plurix run raytrace --dir heap --restore 3 --out balls.png
      Resume from checkpoint 3, as listed by 'plurix checkpoint list --dir heap'
  plurix run jacobi --stations 2 --iterations 5000 --kill 1@2s
      The team rolls back to its last checkpoint and computes a bit-identical result
  plurix run bank --page-servers 3 --kill leader@1s
      Replicate the heap on three page servers; a follower takes over from the killed leader
  plurix run sor --stations 3 --iterations 5000 --kill 2@2s --on-failure shrink
      The two surviving stations take over the work of the killed one

Exit codes: 0 success, 1 failure or wrong result, 2 usage error, 130 interrupted.";

/// Runs `app` on a new cluster. `matches` are those that `options` were parsed from.
pub(crate) fn run(
    mut app: Workload,
    mut options: Options,
    matches: &ArgMatches,
) -> anyhow::Result<Exit> {
    options.forwarded = options::ForwardedArgs::from_matches(matches);
    options.app_name = app.name();
    options.verbose |= !matches!(app, Workload::Program(_));
    let has_summary = options.verbose || options.chaos.duration().is_some();
    let hosts = Hosts::resolve(&mut options)?;
    check_servers(&options)?;
    options.restore.check(options.dir.as_deref())?;
    let chaos = options
        .chaos
        .schedule(options.stations, options.page_servers)?;
    if let (Some(time), Workload::BuiltIn(app)) = (options.chaos.duration(), &mut app) {
        app.set_default_duration(time + RECOVERY_TAIL);
    }
    let placement = Placement {
        stations: options.stations,
        checkpoints: match app.uses_team() {
            true => options.settings.team_checkpoint_policy()?,
            false => None,
        },
        shrink_on_failure: options.shrinks_on_failure(),
    };
    let json = options.json;
    if let Workload::Program(program) = &mut app {
        program.keeps_output = json;
        // A job changes the heap through team checkpoints, which go straight to the write-ahead
        // log, so frequent heap checkpoints gain nothing.
        options
            .forwarded
            .drop_short_checkpoint_interval(&options.settings);
    }
    let app = app.into_app(placement)?;
    let outcome = Supervisor::start(options, chaos, hosts)?.supervise(app)?;
    match outcome {
        Outcome::Interrupted => Ok(Exit::Interrupted),
        Outcome::Finished(summary) => {
            if json {
                output::print_line(serde_json::to_string_pretty(&summary)?);
            } else if has_summary {
                // Print the summary on stderr, because stdout may carry the program's result.
                output::eprint_line(&summary);
            }
            Ok(if let Some(code) = summary.exit_code {
                Exit::Code(code as u8)
            } else if summary.verified != Some(false) {
                Exit::Done
            } else {
                output::eprint_line("error: the program's result failed verification");
                Exit::Failed
            })
        }
    }
}

/// Checks that every `--kill` target exists, and that the options are supported with this number of
/// page servers.
fn check_servers(options: &Options) -> Result<(), UsageError> {
    let (stations, servers) = (options.stations, options.page_servers);
    for kill in &options.kill {
        let available = match kill.target {
            Victim::Member(MemberId::Station(number)) if !(1..=stations).contains(&number) => {
                format!("stations 1 to {stations}")
            }
            Victim::Member(MemberId::Server(0)) if servers > 1 => {
                format!("{servers} page servers; use leader, or server1 to server{servers}")
            }
            Victim::Member(MemberId::Server(number))
                if number > 0 && (servers == 1 || number > servers) =>
            {
                match servers {
                    1 => "one page server; use server".to_owned(),
                    _ => format!("page servers server1 to server{servers}"),
                }
            }
            _ => continue,
        };
        return Err(UsageError(format!(
            "--kill {kill}: the run has {available}"
        )));
    }
    if servers > 1 && options.listen.is_some() {
        let text =
            "--listen requires a single page server; use --hosts, or start the servers manually";
        return Err(UsageError(text.to_owned()));
    }
    options.settings.check_servers(servers as usize)
}
