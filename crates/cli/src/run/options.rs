//! The options of `plurix run` that configure the cluster, whichever program runs on it.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args};
use plurix::net::Address;
use plurix::team::Schedule;
use plurix_launcher::{Level, SERVERS_MAX};

use super::chaos::ChaosOptions;
use super::kill_spec::KillSpec;
use crate::backup::BackupArgs;
use crate::checkpoint_options::{TeamCheckpointArgs, parse_schedule};
use crate::client::args::SecurityArgs;
use crate::logging::LogArgs;
use crate::restore_point::RestoreArgs;
use crate::server_settings::ServerSettings;
use crate::timeline::TimelineFile;
use crate::units::{parse_bytes, parse_duration};

#[derive(Debug, Args)]
#[command(next_help_heading = "Run")]
#[group(skip)]
pub(crate) struct Options {
    #[arg(skip)]
    pub(super) forwarded: ForwardedArgs,
    /// Number of stations. With several hosts, the default is one per host. An unmodified
    /// executable uses only one, unless this option or --workers is given.
    #[arg(
        long, global = true, value_name = "N", default_value_t = 2,
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub(crate) stations: u32,
    /// Number of page servers that replicate the heap. With 3 or 5, a minority may fail and lose
    /// their disks. With three or more hosts, the default is 3.
    #[arg(
        long, global = true, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(SERVERS_MAX))
    )]
    pub(super) page_servers: u32,
    /// Kill a process at TIME after the program's setup. The target is a station number, `server`,
    /// or with several page servers `leader` or `server2`. May be repeated. Refused with several
    /// hosts.
    #[arg(long, global = true, value_name = "STATION@TIME")]
    pub(crate) kill: Vec<KillSpec>,
    /// How to recover from the failure of a station.
    #[arg(long, global = true, value_name = "POLICY", default_value = "respawn")]
    pub(super) on_failure: OnFailure,
    /// The job's directory, which holds its checkpoints. An existing job is resumed [default: a
    /// temporary directory].
    #[arg(long, global = true)]
    pub(super) dir: Option<PathBuf>,
    /// In a Slurm batch job, stop before the time limit and requeue the job until it is done. The
    /// default for --dir is then plurix-JOB_ID.
    #[arg(long, global = true)]
    pub(super) requeue: bool,
    /// Address for the page server to listen on, so that stations on other machines can join
    /// [default: a Unix socket in the data directory].
    #[arg(long, global = true, value_name = "ADDR")]
    pub(super) listen: Option<Address>,
    /// Memory limit for each station's page cache. The least recently used pages are evicted
    /// [default: no limit].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_bytes)]
    pub(super) station_cache_bytes: Option<u64>,
    /// Interval between the checkpoints of a team or an executable, if it should differ from that
    /// of the page server [default: as --checkpoint-interval].
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_schedule)]
    pub(super) team_checkpoint_interval: Option<Schedule>,
    #[command(flatten)]
    pub(super) team_checkpoints: TeamCheckpointArgs,
    /// Abort the run after this time.
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub(super) timeout: Option<Duration>,
    #[command(flatten)]
    pub(super) restore: RestoreArgs,
    #[command(flatten)]
    pub(super) chaos: ChaosOptions,
    /// Write a timeline of events to this file, even if the run fails or is interrupted: .html,
    /// .svg, or .json for ui.perfetto.dev and chrome://tracing.
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) timeline: Option<TimelineFile>,
    /// Print the summary as JSON on standard output.
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Print neither progress nor recoveries, only warnings and the result.
    #[arg(long, short, global = true)]
    pub(super) quiet: bool,
    /// Print progress and a summary. Without this option, Plurix adds to an executable's
    /// output only when something fails.
    #[arg(long, short, global = true, conflicts_with = "quiet")]
    pub(super) verbose: bool,
    #[command(flatten)]
    pub(super) backup: BackupArgs,
    #[command(flatten)]
    pub(super) hosts: HostOptions,
    #[command(flatten)]
    pub(super) settings: ServerSettings,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Several hosts")]
pub(super) struct HostOptions {
    /// Run on these hosts, or on those in @FILE, over SSH. A host that is listed twice gets two
    /// stations [default: the nodes of the Slurm allocation, or else only this machine].
    #[arg(long, global = true, value_name = "HOST,...", value_delimiter = ',')]
    pub(super) hosts: Vec<String>,
    /// Remote shell, called as `COMMAND HOST ARGS...` [default: ssh in batch mode].
    #[arg(long, global = true, value_name = "COMMAND")]
    pub(super) ssh: Option<String>,
    /// Run the page server and each station in a network namespace of its own, with this bandwidth
    /// per link, such as 100mbit or 10gbit. With the suffix -shared, all hosts share one link.
    #[arg(long, global = true, value_name = "RATE", conflicts_with_all = ["hosts",  "ssh"])]
    pub(super) emulate_network: Option<plurix_netns::Link>,
    /// Number of hosts that store the shards of team checkpoints. Those beyond --page-servers run a
    /// store-only page server [default: all hosts].
    #[arg(long, global = true, value_name = "N")]
    pub(super) shard_servers: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OnFailure {
    /// Restart the station.
    Respawn,
    /// The surviving stations take over its work. The last station is always restarted.
    Shrink,
}

impl Options {
    /// Makes the run print nothing but warnings.
    pub(crate) fn silence(&mut self) {
        self.quiet = true;
        self.verbose = false;
        self.json = false;
    }

    pub(super) fn verbosity(&self) -> Level {
        if self.quiet {
            Level::Warnings
        } else if self.verbose {
            Level::Progress
        } else {
            Level::Failures
        }
    }

    pub(super) fn shrinks_on_failure(&self) -> bool {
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
    pub(super) has_stations: bool,
    /// Whether `--page-servers` was given. Its default depends on the hosts.
    pub(super) has_page_servers: bool,
}

impl ForwardedArgs {
    /// Collects the options that the user has set, grouped by the processes that need them.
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
}

/// Returns the options of `A` that the user set, as arguments to forward to a child process.
pub(super) fn explicit_args<A: Args>(matches: &ArgMatches) -> Vec<OsString> {
    let mut args = Vec::new();
    for option in A::augment_args(clap::Command::new("")).get_arguments() {
        if matches.value_source(option.get_id().as_str()) != Some(ValueSource::DefaultValue) {
            args.extend(given_args(option, matches));
        }
    }
    args
}

/// Returns `--NAME` or `--NAME=VALUE` for each value that `option` has in `matches`.
pub(crate) fn given_args(option: &Arg, matches: &ArgMatches) -> Vec<OsString> {
    let values = matches.get_raw(option.get_id().as_str());
    Vec::from_iter(values.unwrap_or_default().map(|value| {
        let mut argument = OsString::from(format!("--{}", option.get_long().unwrap_or_default()));
        if option.get_action().takes_values() {
            argument.extend(["=".as_ref(), value]);
        }
        argument
    }))
}
