//! Page server options shared by `plurix cluster page-server` and `plurix run`, and their
//! validation.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};
use plurix::net::Credentials;
use plurix::{
    CheckpointOptions, CheckpointStrategy, Coherence, Compression, Durability, ServerOptions,
    Snooping, StationCheckpoints, UdpAddress,
};

use crate::UsageError;
use crate::checkpoint_options::AUTO;
use crate::client::args::SecurityArgs;
use crate::units::{one_of, parse_bytes, parse_duration, parse_pages_in};

/// The failures that an acknowledged commit survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum DurabilityLevel {
    /// Survives the crash of any process. With several page servers, same as replicated.
    #[default]
    Memory,
    /// Synced to disk, so it also survives power loss. With several page servers, same as
    /// replicated-durable.
    Durable,
    /// Stored by a quorum of page servers. Survives the loss of a minority, including their disks.
    Replicated,
    /// Synced to disk by a quorum of page servers. Also survives power loss on all of them.
    ReplicatedDurable,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Page server")]
pub(crate) struct ServerSettings {
    /// The failures that an acknowledged commit must survive.
    #[arg(long, global = true, value_name = "LEVEL", value_enum, default_value_t)]
    durability: DurabilityLevel,
    /// Coherence protocol for transactions. `update`: commits carry their data to the page server,
    /// which forwards it to the stations that cache the page. `invalidate`: the data stays on the
    /// committing station until another station needs it, and is lost if that station fails first.
    #[arg(long, global = true, default_value_t, value_parser = one_of(Coherence::ALL, Coherence::name))]
    pub(crate) coherence: Coherence,
    /// When a station writes back its dirty pages with `--coherence invalidate`. `induced`: all of
    /// them before another station reads any, so that its failure rolls no other station back.
    /// `independent`: each page on demand; if the station fails after others have read part of its
    /// lost commits, all stations roll back to the newest checkpoint [default: induced].
    #[arg(long, global = true, value_name = "POLICY")]
    #[arg(value_parser = one_of(StationCheckpoints::ALL, StationCheckpoints::name))]
    station_checkpoints: Option<StationCheckpoints>,
    /// Snoop on the pages that a team's stations exchange, so that team checkpoints upload only the
    /// remaining pages. `multicast[=GROUP:PORT]`: stations send pages to a multicast group.
    /// `capture[=INTERFACE]`: the page server captures unicast packets, which requires root or
    /// CAP_NET_RAW. Pages are sent unencrypted, so this is not for clusters with keys or a secret.
    #[arg(long, global = true, value_name = "MODE", default_value = "off", value_parser = parse_snoop)]
    snoop: SnoopConfig,
    /// Memory limit for snooped pages.
    #[arg(long, global = true, value_name = "SIZE", default_value = "256MiB", value_parser = parse_bytes)]
    snoop_bytes: u64,
    #[command(flatten)]
    security: SecurityArgs,
    /// Address space to reserve for a new heap [default: 1TiB, or the system's limit].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_heap_bytes)]
    heap_bytes: Option<u64>,
    /// Memory limit for old page versions, which long-running transactions read.
    #[arg(long, global = true, value_name = "SIZE", default_value = "64MiB", value_parser = parse_bytes)]
    version_store_bytes: u64,
    /// Maximum time that other commits are blocked to let a repeatedly aborted transaction finish.
    #[arg(long, global = true, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    token_max: Duration,
    /// Size of the updates queued for a slow station at which they are coalesced.
    #[arg(long, global = true, value_name = "SIZE", default_value = "4MiB", value_parser = parse_bytes)]
    backlog_bytes: u64,
    /// Size of a write-ahead log segment. The largest commit must fit in one segment. For an
    /// unmodified executable, the default is 17MiB.
    #[arg(long, global = true, value_name = "SIZE", default_value = "64MiB", value_parser = parse_segment_bytes)]
    segment_bytes: u64,
    /// Checkpoint strategy. `nonblocking`: commits continue during a checkpoint. `blocking`:
    /// commits wait until it is on disk. `log`: build checkpoints from the write-ahead log.
    /// `none`: take no checkpoints and never truncate the log.
    #[arg(long, global = true, default_value = CheckpointStrategy::NonBlocking.name(), value_parser = checkpoint_mode_parser())]
    checkpoint: CheckpointMode,
    /// Interval between checkpoints: a time such as 5min, an amount of changed pages such as
    /// 256MiB, or `auto`. With `auto`, a team adapts its interval to the cost of its checkpoints,
    /// and the page server uses 1s. The page server takes no checkpoint if nothing has changed.
    #[arg(long, global = true, value_name = "TIME|SIZE", default_value = AUTO, value_parser = parse_interval)]
    pub(crate) checkpoint_interval: CheckpointInterval,
    /// Number of checkpoints to retain, from 2 to 1000. The heap can be rolled back to any of them.
    #[arg(long, global = true, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..=1000))]
    keep_checkpoints: u32,
    /// Number of page servers that store each shard of a team checkpoint, on different hosts if
    /// possible. A checkpoint survives the loss of N - 1 of them with their disks. Fewer copies are
    /// made while fewer page servers are running.
    #[arg(long, global = true, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(crate) replicas: u8,
    /// Compression of the pages in checkpoint files and shards.
    #[arg(long, global = true, default_value_t, value_parser = one_of(Compression::ALL, Compression::name))]
    compress: Compression,
    /// Memory limit for cached checkpoint pages. Evicted pages are read from disk on demand
    /// [default: no limit].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_bytes)]
    cache_bytes: Option<u64>,
    /// After startup, load the newest checkpoint into memory in the background instead of on
    /// demand.
    #[arg(long, global = true)]
    preload: bool,
    /// Declare a station failed after it has sent nothing for this long.
    #[arg(long, global = true, value_name = "TIME", default_value = "2s", value_parser = parse_timeout)]
    pub(crate) failure_timeout: Duration,
    /// Elect a new leader after the leading page server has sent nothing for this long [default:
    /// 600ms].
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_timeout)]
    election_timeout: Option<Duration>,
}

/// Default multicast group for snooping. The address is administratively scoped (RFC 2365).
const DEFAULT_MULTICAST_GROUP: SocketAddrV4 =
    SocketAddrV4::new(Ipv4Addr::new(239, 255, 80, 76), 7_686);

#[derive(Debug, Clone, PartialEq, Eq)]
struct SnoopConfig {
    mode: Snooping,
    interface: Option<String>,
}

/// Parses `--snoop`: `off`, `multicast[=GROUP:PORT]` or `capture[=INTERFACE]`.
fn parse_snoop(text: &str) -> Result<SnoopConfig, String> {
    let (mode, target) = match text.split_once('=') {
        Some((mode, target)) => (mode, Some(target)),
        None => (text, None),
    };
    let (mode, interface) = match (mode, target) {
        ("off", None) => (Snooping::Off, None),
        ("multicast", target) => {
            let group = target.map_or(Ok(DEFAULT_MULTICAST_GROUP), str::parse);
            let group = group.ok().filter(|group| group.ip().is_multicast());
            let group = group.ok_or("expected a multicast GROUP:PORT, such as 239.1.2.3:7000")?;
            let host = group.ip().octets();
            let port = group.port();
            (Snooping::Multicast(UdpAddress { host, port }), None)
        }
        ("capture", interface) if interface != Some("") => {
            (Snooping::Capture, interface.map(str::to_owned))
        }
        _ => return Err("expected off, multicast[=GROUP:PORT] or capture[=INTERFACE]".to_owned()),
    };
    Ok(SnoopConfig { mode, interface })
}

/// Parsed value of `--checkpoint`. `None` disables checkpoints.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckpointMode(Option<CheckpointStrategy>);

/// The value of `--checkpoint` that disables checkpoints.
const NONE: &str = "none";

fn checkpoint_mode_parser() -> impl TypedValueParser<Value = CheckpointMode> {
    let names = CheckpointStrategy::ALL.iter().map(|it| it.name());
    PossibleValuesParser::new(names.chain([NONE])).map(|name| CheckpointMode(name.parse().ok()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckpointInterval {
    Auto,
    Time(Duration),
    ChangedBytes(u64),
}

/// The ids of the options that only apply with `--backup-to`.
const BACKUP_TUNING: [&str; 3] = ["backup_interval", "backup_keep", "backup_timeout"];
/// Minimum checkpoint interval. A shorter one would leave no time for other work.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// Time limit between checkpoints when the interval is given as a size.
const SIZE_MODE_INTERVAL: Duration = Duration::from_secs(3600);

/// Parses `--checkpoint-interval`: `auto`, a time, or an amount of changed data.
fn parse_interval(text: &str) -> Result<CheckpointInterval, String> {
    if text == AUTO {
        return Ok(CheckpointInterval::Auto);
    }
    // `5m` is five minutes and `5M` is five megabytes, although both parsers accept both.
    if text.ends_with(char::is_uppercase) {
        return match parse_bytes(text)? {
            0 => Err("expected a size of at least one page".to_owned()),
            bytes => Ok(CheckpointInterval::ChangedBytes(bytes)),
        };
    }
    let interval = parse_duration(text)
        .map_err(|_| "expected auto, a time such as 5min, or a size such as 64MiB".to_owned())?;
    if interval < MIN_INTERVAL {
        return Err("expected at least 10ms".to_owned());
    }
    Ok(CheckpointInterval::Time(interval))
}

fn parse_heap_bytes(text: &str) -> Result<u64, String> {
    parse_pages_in(text, ServerOptions::heap_bytes_range())
}

fn parse_segment_bytes(text: &str) -> Result<u64, String> {
    parse_pages_in(text, ServerOptions::segment_bytes_range())
}

/// Parses a failure or election timeout.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    if !(Duration::from_millis(300)..=Duration::from_secs(3600)).contains(&timeout) {
        let reason = "expected 300ms to 60min; a busy machine can pause for almost 300ms";
        return Err(reason.to_owned());
    }
    Ok(timeout)
}

impl ServerSettings {
    /// Loads the credentials with which the page server and its peers authenticate.
    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.security.load_credentials()
    }

    /// Copies these settings into `options`, whose list of servers must be set, and rejects
    /// unsupported combinations. `matches` are those that the settings were parsed from.
    pub(crate) fn resolve(
        &self,
        options: &mut ServerOptions,
        matches: &ArgMatches,
    ) -> anyhow::Result<()> {
        options.credentials = self.credentials()?;
        options.durability = match self.durability {
            DurabilityLevel::Memory | DurabilityLevel::Replicated => Durability::Memory,
            DurabilityLevel::Durable | DurabilityLevel::ReplicatedDurable => Durability::Durable,
        };
        options.coherence = self.coherence;
        options.station_checkpoints = self.station_checkpoints;
        options.snooping = self.snoop.mode;
        options.snooped_interface.clone_from(&self.snoop.interface);
        options.snooped_bytes = usize::try_from(self.snoop_bytes)?;
        options.heap_bytes = self.heap_bytes;
        options.version_store_bytes = usize::try_from(self.version_store_bytes)?;
        options.token_lease_max = self.token_max;
        options.backlog_bytes = usize::try_from(self.backlog_bytes)?;
        options.segment_bytes = self.segment_bytes;
        options.failure_timeout = self.failure_timeout;
        options.election_timeout = self.election_timeout.unwrap_or(options.election_timeout);
        options.checkpoint = self.checkpoint_options();
        options.keep_checkpoints = self.keep_checkpoints as usize;
        options.replicas = self.replicas;
        options.compression = self.compress;
        options.cache_bytes = self.cache_bytes.unwrap_or(u64::MAX);
        options.preload = self.preload;
        options.validate().map_err(UsageError::new)?;
        Ok(self.check_explicit_options(matches)?)
    }

    /// Rejects explicit options that would have no effect. [`ServerOptions::validate`] cannot tell
    /// them from defaults.
    fn check_explicit_options(&self, matches: &ArgMatches) -> Result<(), UsageError> {
        let has_checkpoints = self.checkpoint.0.is_some();
        let is_given = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let message = if !has_checkpoints && is_given("checkpoint_interval") {
            "--checkpoint-interval cannot be combined with --checkpoint none; remove one of them"
        } else if !has_checkpoints && is_given("backup_to") {
            "--backup-to cannot be combined with --checkpoint none, because a backup is a copy of \
             a checkpoint"
        } else if !self.is_snooping() && is_given("snoop_bytes") {
            "--snoop-bytes requires --snoop"
        } else if !is_given("backup_to") && BACKUP_TUNING.into_iter().any(is_given) {
            "--backup-interval, --backup-keep and --backup-timeout require --backup-to"
        } else {
            return Ok(());
        };
        Err(UsageError::new(message))
    }

    /// Rejects the options that need replication if there is at most one page server. `remedy` is
    /// the option that adds page servers.
    pub(crate) fn check_servers(&self, count: usize, remedy: &str) -> Result<(), UsageError> {
        use DurabilityLevel::{Replicated, ReplicatedDurable};
        let option = match count {
            0 | 1 if matches!(self.durability, Replicated | ReplicatedDurable) => {
                "--durability replicated"
            }
            0 | 1 if self.election_timeout.is_some() => "--election-timeout",
            _ => return Ok(()),
        };
        let message = format!("{option} requires several page servers; use {remedy}");
        Err(UsageError(message))
    }

    /// Returns the page server's checkpoint options, or `None` with `--checkpoint none`.
    fn checkpoint_options(&self) -> Option<CheckpointOptions> {
        let mut options = CheckpointOptions::new(self.checkpoint.0?);
        match self.checkpoint_interval {
            CheckpointInterval::Auto => {}
            CheckpointInterval::Time(interval) => options.interval = interval,
            CheckpointInterval::ChangedBytes(bytes) => {
                options.interval = SIZE_MODE_INTERVAL;
                options.changed_bytes = bytes;
            }
        }
        Some(options)
    }

    /// Whether the failure of a station can roll the heap back.
    pub(crate) fn loses_commits(&self) -> bool {
        self.coherence == Coherence::Invalidate
    }

    pub(crate) fn is_snooping(&self) -> bool {
        self.snoop.mode != Snooping::Off
    }
}
