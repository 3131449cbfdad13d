//! `plurix run`: a program on a page server and several stations, on this machine or, through
//! [`hosts`], on several.
//!
//! ```text
//!   main thread: supervisor               events              threads
//!     starts and restarts processes  ◄──────────────  one a process: its lines, its end
//!     kills by plan and at random    ◄──────────────  coordinator: set up, progress, finish
//!     keeps time, and the timeline   ◄──────────────  probe: the cluster's status
//!     shows progress and summary     ◄──────────────  signals
//! ```
//!
//! Nothing is saved here: the program's whole state is in the heap. Any process may die, this one
//! too, and whoever runs the same command on the same directory goes on from there.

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

use crate::arguments::explicit_args;
use crate::backup::BackupArgs;
use crate::connect_args::SecurityArgs;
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

const EXAMPLES: &str = "\
Examples:
  plurix run raytrace --stations 3 --kill 2@1s --out balls.png
      three stations render a picture; after a second number 2 is killed, and replaced
  plurix run --hosts a,b,c --dir job ./program
      runs on three hosts over SSH; if this machine fails, the same command attaches again
  plurix run wordcount book.txt --stations 2 --json
  plurix run bank --stations 4 --kill server@500ms --durability durable
  plurix run bank --stations 3 --chaos 30s --timeline chaos.html
      random kills, a report of how each healed, and a page that shows it
  plurix run raytrace --dir heap --out balls.png
      keeps the heap; after Ctrl-C, or kill -9, the same command goes on
  plurix run raytrace --dir heap --restore 3 --out balls.png
      goes on from checkpoint 3 of 'plurix checkpoint list --dir heap'
  plurix run jacobi --stations 2 --iterations 5000 --kill 1@2s
      the team goes back to its last recovery line, and finds the same bits
  plurix run bank --page-servers 3 --kill leader@1s
      three page servers have the heap; when the one that leads is lost, another one does
  plurix run sor --stations 3 --iterations 5000 --kill 2@2s --spread
      the two that are left share the work of the third

Exit codes: 0 success, 1 failure or wrong result, 2 wrong usage, 130 interrupted.";

#[derive(Debug, Args)]
#[command(
    after_help = EXAMPLES,
    next_help_heading = "Run",
    subcommand_value_name = "APP",
    subcommand_help_heading = "Apps"
)]
pub(crate) struct Options {
    #[command(subcommand)]
    pub(crate) app: AppCommand,
    #[arg(skip)]
    pub(crate) passed_on: ForwardedArgs,
    /// How many stations work. With several hosts, the default is one per host.
    #[arg(
        long, global = true, value_name = "N", default_value_t = 2,
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub(crate) stations: u32,
    /// How many page servers have the heap. Of three or five, a minority may be lost with their disks.
    /// With three or more hosts, the default is 3.
    #[arg(
        long, global = true, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=9)
    )]
    pub(crate) page_servers: u32,
    /// Kill this station, `server`, or of several page servers `leader` or `server2`, so long after the program
    /// was set up; may be given several times.
    #[arg(long, global = true, value_name = "STATION@TIME")]
    pub(crate) kill: Vec<KillSpec>,
    /// Replace no station that dies: the others take its work over. One is left at least.
    #[arg(long, global = true)]
    pub(crate) spread: bool,
    /// Keep the heap here, and continue with the one that is there [default: a temporary one].
    #[arg(long, global = true)]
    dir: Option<PathBuf>,
    /// Where the page server listens; stations of other machines can then join the run [default: a
    /// Unix socket in the heap's directory].
    #[arg(long, global = true, value_name = "ADDR")]
    listen: Option<Address>,
    /// Memory of each station for pages of the heap; what was used the longest ago is given up for
    /// others [default: no limit].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) station_cache_bytes: Option<u64>,
    /// Give up after this time.
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    restore: RestoreArgs,
    #[command(flatten)]
    chaos: ChaosOptions,
    #[command(flatten)]
    pub(crate) images: BackupArgs,
    /// Write what happened when to this file, also if the run fails or is interrupted: a page
    /// (.html), a picture (.svg), or a trace for ui.perfetto.dev and chrome://tracing (.json).
    #[arg(long, global = true, value_name = "FILE")]
    timeline: Option<TimelineFile>,
    /// Print the summary in JSON, on standard output.
    #[arg(long, global = true)]
    json: bool,
    /// Show no progress, only the summary.
    #[arg(long, short, global = true)]
    quiet: bool,
    #[command(flatten)]
    hosts: HostOptions,
    #[command(flatten)]
    settings: ServerSettings,
}

/// Options that members take as the run did.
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

    /// Has page servers take checkpoints no more often than by default.
    fn drop_short_checkpoint_interval(&mut self, settings: &ServerSettings) {
        if settings.has_short_interval() {
            let is_interval = |option: &OsString| option.to_string_lossy().starts_with("--every=");
            self.settings.retain(|option| !is_interval(option));
        }
    }
}

pub(crate) fn run(mut options: Options) -> anyhow::Result<Exit> {
    let hosts = Hosts::resolve(&mut options)?;
    check_servers(&options)?;
    options.restore.check(options.dir.as_deref())?;
    let chaos = options
        .chaos
        .schedule(options.stations, options.page_servers)?;
    if let Some(time) = options.chaos.duration() {
        options.app.set_default_duration(time + RECOVERY_TAIL);
    }
    let placement = Placement {
        stations: options.stations,
        checkpoints: match options.app.uses_team() {
            true => options.settings.team_checkpoint_policy()?,
            false => None,
        },
        shrink_on_failure: options.spread,
    };
    let json = options.json;
    if let AppCommand::Program(program) = &mut options.app {
        program.keeps_output = json;
        // Its heap changes by recovery lines alone, which are in the log at once.
        options
            .passed_on
            .drop_short_checkpoint_interval(&options.settings);
    }
    let app = options.app.clone().into_app(placement)?;
    let outcome = Supervisor::start(options, chaos, hosts)?.supervise(app)?;
    match outcome {
        Outcome::Interrupted => Ok(Exit::Interrupted),
        Outcome::Finished(summary) => {
            if json {
                output::print_line(serde_json::to_string_pretty(&summary)?);
            } else {
                // Standard output may hold what the program has computed.
                output::eprint_line(&summary);
            }
            Ok(if let Some(code) = summary.exit_code {
                Exit::Code(code as u8)
            } else if summary.verified != Some(false) {
                Exit::Done
            } else {
                output::eprint_line("error: the program's own check of its result failed");
                Exit::Failed
            })
        }
    }
}

/// Whether there is everybody who is to be killed, and what is asked of several page servers can be had.
fn check_servers(options: &Options) -> Result<(), UsageError> {
    let (stations, servers) = (options.stations, options.page_servers);
    for kill in &options.kill {
        let available = match kill.target {
            Victim::Member(MemberId::Station(number)) if !(1..=stations).contains(&number) => {
                format!("stations 1 to {stations}")
            }
            Victim::Member(MemberId::Server(0)) if servers > 1 => {
                format!("{servers} page servers; say leader, or server1 to server{servers}")
            }
            Victim::Member(MemberId::Server(number))
                if number > 0 && (servers == 1 || number > servers) =>
            {
                match servers {
                    1 => "one page server; say server".to_owned(),
                    _ => format!("page servers server1 to server{servers}"),
                }
            }
            _ => continue,
        };
        return Err(UsageError(format!("--kill {kill}: there are {available}")));
    }
    if servers > 1 && options.listen.is_some() {
        let text =
            "--listen is for one page server; start several by hand to have them on other machines";
        return Err(UsageError(text.to_owned()));
    }
    options.settings.check_servers(servers as usize)
}
