//! Turns the options of `plurix run` into an effective configuration, before any process starts.
//!
//! An explicit option either takes effect or is rejected. Only defaults adapt to other options.
//! Rules that also apply to library users are in [`ServerOptions::validate`] and
//! [`TeamOptions::validate`]. `docs/guide/reference/option-compatibility.md` lists all rules.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use plurix::ServerOptions;
use plurix::net::Address;
use plurix::team::{CheckpointPolicy, Consistency, Schedule, TeamError, TeamOptions};
use plurix_jobs::app::{App, Placement};
use plurix_launcher::hosts::Hosts;
use plurix_launcher::{MemberId, Recovery, Settings};

use super::chaos::{ChaosSchedule, RECOVERY_TAIL};
use super::kill_spec::Victim;
use super::options::Options;
use super::workload::Workload;
use crate::server_settings::CheckpointInterval;
use crate::{UsageError, executable};

/// The validated configuration of a run.
pub(super) struct Config {
    pub(super) app: Box<dyn App>,
    pub(super) cluster: plurix_launcher::Config,
    pub(super) chaos: Option<ChaosSchedule>,
}

/// What kind of program a run has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProgramKind {
    /// An application that is built into the stations.
    BuiltIn,
    /// An executable that is linked with Plurix.
    Linked,
    Unmodified,
}

/// Fills in the defaults that depend on other options, and rejects unsupported combinations.
pub(super) fn resolve(
    mut app: impl Workload,
    options: &mut Options,
    matches: &ArgMatches,
) -> anyhow::Result<Config> {
    let kind = match app.executable() {
        None => ProgramKind::BuiltIn,
        Some(program) if program.is_unmodified(options.dir.as_deref()) => ProgramKind::Unmodified,
        Some(_) => ProgramKind::Linked,
    };
    let hosts = apply_defaults(kind, options, matches)?;
    check_kill_targets(options)?;
    let chaos = (options.chaos).schedule(options.stations, options.page_servers)?;
    if let Some(time) = options.chaos.chaos {
        app.set_default_duration(time + RECOVERY_TAIL);
    }
    let server = check_server_options(options, matches)?;

    let team = app.team();
    let model = team.as_ref().map(|it| it.consistency.unwrap_or_default());
    let mut team_size = options.stations as u16;
    if let Some(program) = app.executable() {
        configure_executable(program, options, hosts.as_ref());
        // Validate the job's own size rather than the default station count. That default is one
        // station per host, which may be more than a job can use.
        let workers = program.start.workers;
        if kind == ProgramKind::Unmodified || workers.is_some() || !options.forwarded.has_stations {
            team_size = workers.unwrap_or(1);
        }
    }
    let mut placement = Placement::new(options.stations);
    placement.shrink_on_failure = options.shrinks_on_failure();
    if let Some((team, model)) = team.zip(model) {
        placement.checkpoints = team_checkpoints(options, &server, model)?;
        check_team(team, team_size, placement)?;
    }
    placement.checkpoints = options.team_checkpoints.apply(placement.checkpoints)?;

    let program = Program {
        kind,
        exchanges_pages: model.is_some_and(|it| it != Consistency::Transactional),
        has_checkpoints: placement.checkpoints.is_some(),
    };
    if let Some(message) = find_conflict(program, options, &server, matches) {
        return Err(UsageError::new(message).into());
    }
    Ok(Config {
        app: app.into_app(placement)?,
        cluster: cluster_config(program, options, hosts)?,
        chaos,
    })
}

/// The properties of a program that determine which options apply to it.
#[derive(Debug, Clone, Copy)]
struct Program {
    kind: ProgramKind,
    /// Whether it has a team with weak or sequential consistency.
    exchanges_pages: bool,
    /// Whether it takes checkpoints of its own, in addition to those of the page server.
    has_checkpoints: bool,
}

/// Returns whether the option with the clap id `id` is on the command line.
fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Sets the defaults that depend on the program and the hosts. Returns the hosts, or `None` for a
/// local run.
fn apply_defaults(
    kind: ProgramKind,
    options: &mut Options,
    matches: &ArgMatches,
) -> anyhow::Result<Option<Hosts>> {
    let is_unmodified = kind == ProgramKind::Unmodified;
    if is_unmodified && !options.forwarded.has_stations {
        options.stations = 1;
    }
    // The log of an unmodified job has no pages. A page server needs space for three segments.
    if is_unmodified && !is_given(matches, "segment_bytes") {
        (options.forwarded.settings).push("--segment-bytes=17MiB".into());
    }
    let hosts = super::hosts::resolve(options)?;
    // On one host, its streams bypass the heap too, so its transactions need few old versions.
    if is_unmodified && hosts.is_none() && !is_given(matches, "version_store_bytes") {
        (options.forwarded.settings).push("--version-store-bytes=8MiB".into());
    }
    // Such a job ends with its host, and syncs would only delay the program's own writes.
    let is_temporary = options.dir.is_none() && hosts.is_none();
    if is_unmodified && is_temporary && !is_given(matches, "durability") {
        options.forwarded.settings.push("--temporary".into());
    }
    Ok(hosts)
}

/// Validates the options that the page servers will get, and returns them without addresses.
fn check_server_options(options: &Options, matches: &ArgMatches) -> anyhow::Result<ServerOptions> {
    // The addresses are not known yet, and validation needs only their number.
    let placeholder = Address::Unix(PathBuf::new());
    let mut server = ServerOptions::new("", placeholder.clone());
    if options.page_servers > 1 {
        server.servers = vec![placeholder; options.page_servers as usize];
    }
    server.restore = options.restore.point;
    options.settings.resolve(&mut server, matches)?;
    (options.settings).check_servers(server.servers.len(), "--page-servers 3")?;
    options.restore.check(options.dir.as_deref())?;
    Ok(server)
}

/// Sets the fields of `program` that follow from the options of the run.
fn configure_executable(
    program: &mut executable::Options,
    options: &Options,
    hosts: Option<&Hosts>,
) {
    program.keeps_output = options.json;
    program.is_quiet = options.quiet;

    let start = &mut program.start;
    let dir = options.dir.as_deref();
    start.is_replicated = options.page_servers > 1;
    start.has_backups = options.backup.backup_to.is_some();
    start.stations = (options.forwarded.has_stations).then_some(options.stations as u16);
    start.is_temporary = dir.is_none();
    start.job_directory = dir.map(Into::into);
    start.is_batch_script = options.requeue;
    start.is_local = hosts.is_none();
    start.is_own_node = hosts.is_some_and(Hosts::is_own_node);
    // The directory may exist only on the other hosts.
    start.may_resume = dir.is_some_and(|dir| hosts.is_some() || dir.exists());
}

/// Returns the error message for the first unsupported combination of options, if there is one.
fn find_conflict(
    program: Program,
    options: &Options,
    server: &ServerOptions,
    matches: &ArgMatches,
) -> Option<&'static str> {
    let snoops = options.settings.is_snooping();
    let is_executable = program.kind != ProgramKind::BuiltIn;
    let tunes_checkpoints = is_given(matches, "keep_checkpoints") || is_given(matches, "compress");
    let message = if options.page_servers > 1 && options.listen.is_some() {
        "--listen requires --page-servers 1; use --hosts, or start the servers manually"
    } else if options.team_checkpoint_interval.is_some() && !program.has_checkpoints {
        "--team-checkpoint-interval requires a team and cannot be combined with --checkpoint none"
    } else if server.checkpoint.is_none() && tunes_checkpoints {
        "--keep-checkpoints and --compress cannot be combined with --checkpoint none"
    } else if snoops && (program.kind == ProgramKind::Unmodified || !program.exchanges_pages) {
        "--snoop requires a team with --model weak or sequential, because other stations \
         exchange no pages"
    } else if snoops && !program.has_checkpoints {
        "--snoop cannot be combined with --checkpoint none, because only checkpoints use its pages"
    } else if snoops && options.stations == 1 && !is_executable {
        "--snoop requires --stations 2 or more, because a single station exchanges no pages"
    } else if options.station_cache_bytes.is_some() && (program.exchanges_pages || is_executable) {
        "--station-cache-bytes does not limit executables or teams with --model weak or \
         sequential; remove it"
    } else {
        return None;
    };
    Some(message)
}

/// Returns the launcher's configuration for validated options.
fn cluster_config(
    program: Program,
    options: &Options,
    hosts: Option<Hosts>,
) -> anyhow::Result<plurix_launcher::Config> {
    let forwarded = &options.forwarded;
    let settings = &options.settings;
    let recovery = if program.has_checkpoints {
        Recovery::Checkpoint
    } else if program.exchanges_pages {
        Recovery::Restart
    } else {
        Recovery::Heap
    };
    let mut station_arguments = [&forwarded.security[..], &forwarded.logging].concat();
    let cache = options.station_cache_bytes;
    if program.kind == ProgramKind::Unmodified {
        station_arguments.push("--prestart-companion".into());
    }
    station_arguments.extend(cache.map(|bytes| format!("--cache-bytes={bytes}").into()));
    Ok(plurix_launcher::Config {
        hosts,
        is_unmodified: program.kind == ProgramKind::Unmodified,
        dir: options.dir.clone(),
        stations: options.stations,
        page_servers: options.page_servers,
        may_run_standalone: !forwarded.has_page_servers && settings.check_servers(1, "").is_ok(),
        shard_servers: options.hosts.shard_servers,
        listen: options.listen.clone(),
        emulated_link: options.hosts.emulate_network,
        credentials: settings.credentials()?,
        timeout: options.timeout,
        settings: Settings {
            recovery,
            failure_timeout: settings.failure_timeout,
            shrinks_on_failure: options.shrinks_on_failure(),
            station_arguments,
            server_arguments: [&forwarded.settings[..], &forwarded.logging].concat(),
            restore_arguments: forwarded.restore.clone(),
            backup: options.backup.forwarded(),
        },
    })
}

/// Returns the team's checkpoint policy, which by default follows that of the page server.
fn team_checkpoints(
    options: &Options,
    server: &ServerOptions,
    model: Consistency,
) -> Result<Option<CheckpointPolicy>, UsageError> {
    let Some(heap) = server.checkpoint else {
        return Ok(None);
    };
    let mut policy = CheckpointPolicy::default().strategy(heap.strategy);
    let heap_interval = options.settings.checkpoint_interval;
    policy.schedule = match (options.team_checkpoint_interval, heap_interval) {
        // A transactional team commits to the heap, so the page server's checkpoints cover it.
        (None, _) if model == Consistency::Transactional => return Ok(None),
        (Some(schedule), _) => schedule,
        (None, CheckpointInterval::Auto) => Schedule::default(),
        (None, CheckpointInterval::Time(interval)) => Schedule::Every(interval),
        (None, CheckpointInterval::ChangedBytes(bytes)) => {
            return Err(UsageError(format!(
                "--checkpoint-interval {bytes}B cannot apply to a team, because no station knows \
                 how much the team has changed; use a time, or with 'plurix demo', add \
                 --team-checkpoint-interval 1s"
            )));
        }
    };
    Ok(Some(policy))
}

/// Applies the library's rules to the team that the stations will form.
fn check_team(team: TeamOptions, size: u16, placement: Placement) -> Result<(), UsageError> {
    let mut team = team.stations(size);
    team.checkpoints = placement.checkpoints;
    team.shrink_on_failure = placement.shrink_on_failure;
    team.validate().map_err(|error| match error {
        TeamError::InvalidSize => UsageError(format!("--stations {size}: {error}")),
        error => UsageError::new(error),
    })
}

/// Rejects a `--kill` of a process that the run does not have.
fn check_kill_targets(options: &Options) -> Result<(), UsageError> {
    let stations = options.stations;
    let servers = options.page_servers;
    for kill in &options.kill {
        let available = match kill.target {
            Victim::Member(MemberId::Station(number)) if !(1..=stations).contains(&number) => {
                format!("stations 1 to {stations}")
            }
            Victim::Member(MemberId::Server(0)) if servers > 1 => {
                format!("{servers} page servers; use leader, or server1 to server{servers}")
            }
            Victim::Member(MemberId::Server(1..)) if servers == 1 => {
                "one page server; use server".to_owned()
            }
            Victim::Member(MemberId::Server(number)) if number > servers => {
                format!("page servers server1 to server{servers}")
            }
            _ => continue,
        };
        let message = format!("--kill {kill}: the run has {available}");
        return Err(UsageError(message));
    }
    Ok(())
}
