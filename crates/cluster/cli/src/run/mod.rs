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
mod claim;
mod clock;
mod config;
mod coordinator;
mod emulation;
mod event;
pub(crate) mod hosts;
mod kill_spec;
pub(crate) mod lease;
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

use crate::{Exit, output};
use config::Config;
#[cfg(feature = "research")]
pub(crate) use emulation::create_network;
pub(crate) use options::Options;
pub(crate) use status_probe::leader_first;
use supervisor::{Outcome, Supervisor};
pub(crate) use workload::Workload;

/// The start of the warning that a job has started without one of its hosts.
pub(crate) const CONTINUING_WITHOUT: &str = "continuing without";

pub(crate) const EXAMPLES: &str = "\
An executable takes further options, such as --model and --workers: see 'plurix run program --help'.

Examples:
  plurix run --kill 1@2s fasttreeMP -nt alignment.fa > tree
      Run an unmodified executable, and kill its station; all arguments after it belong to it
  plurix run --stations 4 ./fft -m20 -p4
      Spread an executable over four stations
  plurix run raytrace --stations 3 --kill 2@1s --out balls.png
      Render on three stations; station 2 is killed after one second and restarted
  plurix run --hosts a,b,c --dir job ./program
      Run on three hosts over SSH; if this machine fails, the same command attaches again
  plurix run jacobi --stations 4 --emulate-network 100mbit
      Give each station and the page server an emulated host with a 100 Mbit/s link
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

Exit codes: 0 success, 1 failure or wrong result, 2 usage error, 130 interrupted,
85 stopped by a signal after a final checkpoint (requires --dir).";

/// Exit code of a job that has taken a final checkpoint and can be resumed. HTCondor's examples use
/// the same code for this.
const EXIT_PREEMPTED: u8 = 85;

/// Runs `app` on a new cluster. `matches` are those that `options` were parsed from.
pub(crate) fn run(
    app: Workload,
    mut options: Options,
    matches: &ArgMatches,
) -> anyhow::Result<Exit> {
    options.forwarded = options::ForwardedArgs::from_matches(matches);
    options.app_name = app.name();
    options.verbose |= !matches!(app, Workload::Program(_));
    let has_summary = options.verbose || options.chaos.duration().is_some();
    let json = options.json;
    let Config { app, hosts, chaos } = config::resolve(app, &mut options, matches)?;
    let outcome = Supervisor::start(options, chaos, hosts)?.supervise(app)?;
    let (summary, backup_error) = match outcome {
        Outcome::Finished(summary, backup_error) => (summary, backup_error),
        Outcome::Interrupted => return Ok(Exit::Interrupted),
        Outcome::Preempted => return Ok(Exit::Code(EXIT_PREEMPTED)),
        Outcome::PreemptedWithoutBackup => return Ok(Exit::Failed),
    };
    if json {
        output::print_line(serde_json::to_string_pretty(&summary)?);
    } else if has_summary {
        // Print the summary on stderr, because stdout may carry the program's result.
        output::eprint_line(&summary);
    }
    backup_error.iter().for_each(output::eprint_line);
    Ok(match summary.exit_code {
        Some(code) if code != 0 => Exit::Code(code as u8),
        _ if summary.verified == Some(false) => {
            output::eprint_line("error: the program's result failed verification");
            Exit::Failed
        }
        _ if backup_error.is_some() => Exit::Failed,
        _ => Exit::Done,
    })
}

/// Returns a random number that is not suitable for secrets.
fn random() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}
