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
mod fault_injection;
pub(crate) mod hosts;
mod kill_spec;
mod members;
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
mod teardown;
mod timeline_recorder;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use plurix::net::Address;
use plurix_apps::AppCommand;
use plurix_apps::team::Placement;

use crate::backup::BackupArgs;
use crate::client::args::SecurityArgs;
use crate::logging::LogArgs;
use crate::restore_point::RestoreArgs;
use crate::server_settings::ServerSettings;
use crate::timeline::TimelineFile;
use crate::units::{parse_bytes, parse_duration};
use crate::{Exit, UsageError, output};
use chaos::{ChaosOptions, RECOVERY_TAIL};
use hosts::{HostOptions, Hosts};
use kill_spec::{KillSpec, MemberId, Victim};
use supervisor::{Outcome, Supervisor};

pub(crate) const EXAMPLES: &str = "\
Examples:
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

#[derive(Debug, Args)]
#[command(next_help_heading = "Run")]
pub(crate) struct Options {
    /// Name of the app.
    #[arg(skip)]
    app_name: &'static str,
    #[arg(skip)]
    pub(crate) forwarded: ForwardedArgs,
    /// Number of stations. With several hosts, the default is one per host.
    #[arg(
        long, global = true, value_name = "N", default_value_t = 2,
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub(crate) stations: u32,
    /// Number of page servers that replicate the heap. With 3 or 5, a minority may fail and lose
    /// their disks. With three or more hosts, the default is 3.
    #[arg(
        long, global = true, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=9)
    )]
    pub(crate) page_servers: u32,
    /// Kill a process at TIME after the program's setup. The target is a station number, `server`,
    /// or with several page servers `leader` or `server2`. May be repeated.
    #[arg(long, global = true, value_name = "STATION@TIME")]
    pub(crate) kill: Vec<KillSpec>,
    /// How to recover from the failure of a station.
    #[arg(long, global = true, value_name = "POLICY", value_enum, default_value_t)]
    pub(crate) on_failure: OnFailure,
    /// Data directory for the heap. An existing heap is resumed [default: a temporary directory].
    #[arg(long, global = true)]
    dir: Option<PathBuf>,
    /// Address for the page server to listen on, so that stations on other machines can join
    /// [default: a Unix socket in the data directory].
    #[arg(long, global = true, value_name = "ADDR")]
    listen: Option<Address>,
    /// Memory limit for each station's page cache. The least recently used pages are evicted
    /// [default: no limit].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) station_cache_bytes: Option<u64>,
    /// Abort the run after this time.
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    restore: RestoreArgs,
    #[command(flatten)]
    chaos: ChaosOptions,
    #[command(flatten)]
    pub(crate) backup: BackupArgs,
    /// Write a timeline of events to this file, even if the run fails or is interrupted: .html,
    /// .svg, or .json for ui.perfetto.dev and chrome://tracing.
    #[arg(long, global = true, value_name = "FILE")]
    timeline: Option<TimelineFile>,
    /// Print the summary as JSON on standard output.
    #[arg(long, global = true)]
    json: bool,
    /// Print only the summary, without progress.
    #[arg(long, short, global = true)]
    quiet: bool,
    #[command(flatten)]
    hosts: HostOptions,
    #[command(flatten)]
    settings: ServerSettings,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OnFailure {
    /// Restart the station.
    #[default]
    Respawn,
    /// The surviving stations take over its work. The last station is always restarted.
    Shrink,
}

impl Options {
    fn shrinks_on_failure(&self) -> bool {
        self.on_failure == OnFailure::Shrink
    }
}

/// Options of `plurix run` that are forwarded to its member processes.
#[derive(Debug, Default)]
pub(crate) struct ForwardedArgs {
    pub(crate) settings: Vec<OsString>,
    pub(crate) security: Vec<OsString>,
    pub(crate) restore: Vec<OsString>,
    pub(crate) logging: Vec<OsString>,
    /// Whether `--stations` was given. Its default depends on the hosts.
    has_stations: bool,
    /// Whether `--page-servers` was given. Its default depends on the hosts.
    has_page_servers: bool,
}

impl ForwardedArgs {
    pub(crate) fn from_matches(matches: &ArgMatches) -> Self {
        let is_given = |id| matches.value_source(id) != Some(ValueSource::DefaultValue);
        Self {
            has_stations: is_given("stations"),
            has_page_servers: is_given("page_servers"),
            settings: explicit_args::<ServerSettings>(matches),
            security: explicit_args::<SecurityArgs>(matches),
            restore: explicit_args::<RestoreArgs>(matches),
            logging: explicit_args::<LogArgs>(matches),
        }
    }

    /// Stops forwarding a checkpoint interval that is shorter than the default, so that the page
    /// servers use the default.
    fn drop_short_checkpoint_interval(&mut self, settings: &ServerSettings) {
        if settings.has_short_interval() {
            let is_interval = |option: &OsString| option.to_string_lossy().starts_with("--checkpoint-interval=");
            self.settings.retain(|option| !is_interval(option));
        }
    }
}

/// Returns the options of `A` that the user set, as arguments to forward to a child process.
fn explicit_args<A: Args>(matches: &ArgMatches) -> Vec<OsString> {
    let mut args = Vec::new();
    for option in A::augment_args(clap::Command::new("")).get_arguments() {
        let (id, name) = (
            option.get_id().as_str(),
            option.get_long().unwrap_or_default(),
        );
        if matches.value_source(id) == Some(ValueSource::DefaultValue) {
            continue;
        }
        for value in matches.get_raw(id).into_iter().flatten() {
            let mut argument = OsString::from(format!("--{name}"));
            if option.get_action().takes_values() {
                argument.push("=");
                argument.push(value);
            }
            args.push(argument);
        }
    }
    args
}

/// Runs `app` on a new cluster. `matches` are those that `options` were parsed from.
pub(crate) fn run(mut app: AppCommand, mut options: Options, matches: &ArgMatches) -> anyhow::Result<Exit> {
    options.forwarded = ForwardedArgs::from_matches(matches);
    options.app_name = app.name();
    let hosts = Hosts::resolve(&mut options)?;
    check_servers(&options)?;
    options.restore.check(options.dir.as_deref())?;
    let chaos = options
        .chaos
        .schedule(options.stations, options.page_servers)?;
    if let Some(time) = options.chaos.duration() {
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
    if let AppCommand::Program(program) = &mut app {
        program.keeps_output = json;
        // A job changes the heap through team checkpoints, which go straight to the write-ahead
        // log, so frequent heap checkpoints gain nothing.
        options
            .forwarded
            .drop_short_checkpoint_interval(&options.settings);
    }
    let app = app.clone().into_app(placement)?;
    let outcome = Supervisor::start(options, chaos, hosts)?.supervise(app)?;
    match outcome {
        Outcome::Interrupted => Ok(Exit::Interrupted),
        Outcome::Finished(summary) => {
            if json {
                output::print_line(serde_json::to_string_pretty(&summary)?);
            } else {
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
