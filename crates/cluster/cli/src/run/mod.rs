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

/// Exit code of a job that has taken a final checkpoint and can be resumed. HTCondor's examples use
/// the same code for this.
const EXIT_PREEMPTED: u8 = 85;

/// Runs `app` on a new cluster. `matches` are those that `options` were parsed from.
pub(crate) fn run(
    mut app: impl Workload,
    mut options: Options,
    matches: &ArgMatches,
) -> anyhow::Result<Exit> {
    options.forwarded = options::ForwardedArgs::from_matches(matches);
    options.app_name = app.name();
    options.verbose |= app.executable().is_none();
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
