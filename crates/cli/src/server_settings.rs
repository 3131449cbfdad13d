//! The settings of a page server, the same for one that is started alone and for that of a run.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use plurix::net::Credentials;
use plurix::team::CheckpointPolicy;
use plurix::{
    CheckpointOptions, CheckpointStrategy, Coherence, Compression, Durability, ServerOptions,
    Snooping, StationCheckpoints, UdpAddress,
};

use crate::UsageError;
use crate::connect_args::SecurityArgs;
use crate::units::{one_of, parse_bytes, parse_duration};

/// What is promised of a commit that was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum DurabilityLevel {
    /// It survives the death of every process; with several page servers, the same as replicated.
    #[default]
    Memory,
    /// It is on disk: a power cut as well; with several page servers, the same as replicated-durable.
    Durable,
    /// Most page servers have it: the loss of a minority with their disks.
    Replicated,
    /// Most page servers have it on disk: a power cut everywhere as well.
    ReplicatedDurable,
}

impl DurabilityLevel {
    fn needs_replication(self) -> bool {
        matches!(self, Self::Replicated | Self::ReplicatedDurable)
    }

    fn durability(self) -> Durability {
        match self {
            Self::Memory | Self::Replicated => Durability::Memory,
            Self::Durable | Self::ReplicatedDurable => Durability::Durable,
        }
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Page server")]
pub(crate) struct ServerSettings {
    /// What an answered commit survives.
    #[arg(
        long,
        global = true,
        value_name = "PROMISE",
        value_enum,
        default_value_t
    )]
    durability: DurabilityLevel,
    /// Where the bytes that a commit changes are: `update`: the page server has them, and sends them to whoever has a copy;
    /// `invalidate`: its station, until somebody needs them. What it alone has when it dies is lost.
    #[arg(long, global = true, default_value_t, value_parser = one_of(Coherence::ALL, Coherence::name))]
    pub(crate) coherence: Coherence,
    /// When a station hands over what it has kept, with `--coherence invalidate`: `induced`: all of it, before others see
    /// any, so that its death takes nobody back; `independent`: page by page, as others need them. If it dies when they
    /// have seen a part of what is lost, all go back to the newest checkpoint.
    #[arg(
        long,
        global = true,
        value_name = "WHEN",
        default_value_t,
        value_parser = one_of(StationCheckpoints::ALL, StationCheckpoints::name)
    )]
    pub(crate) station_checkpoints: StationCheckpoints,
    /// Hear the pages that stations of a team send each other, so that recovery lines bring only the rest:
    /// `multicast[=DEFAULT_MULTICAST_GROUP:PORT]`: stations send pages to a group; `capture[=INTERFACE]`: to each other, and the page server
    /// takes them from the wire, for which it needs root or CAP_NET_RAW. Pages cross the network as they are: not for
    /// clusters with keys or a secret.
    #[arg(long, global = true, value_name = "HOW", default_value = "off", value_parser = parse_snoop)]
    snoop: SnoopConfig,
    /// Memory for pages that were heard.
    #[arg(long, global = true, value_name = "SIZE", default_value = "256MiB", value_parser = parse_bytes)]
    snoop_bytes: u64,
    #[command(flatten)]
    protection: SecurityArgs,
    /// Size of a new heap: address space, not memory [default: 1TiB, or what the system allows].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_bytes)]
    heap_bytes: Option<u64>,
    /// Memory for older versions of what changed lately, for transactions that run long.
    #[arg(long, global = true, value_name = "SIZE", default_value = "64MiB", value_parser = parse_bytes)]
    history_bytes: u64,
    /// How long others' commits wait for a transaction that lost against them again and again.
    #[arg(long, global = true, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    token_max: Duration,
    /// How far a slow station may be behind before its changes are merged.
    #[arg(long, global = true, value_name = "SIZE", default_value = "4MiB", value_parser = parse_bytes)]
    backlog_bytes: u64,
    /// Size of a segment of the log. The largest commit must fit into one.
    #[arg(long, global = true, value_name = "SIZE", default_value = "64MiB", value_parser = parse_bytes)]
    segment_bytes: u64,
    /// How checkpoints are taken, so that the log stays short: `nonblocking`: nobody waits;
    /// `blocking`: nobody commits until it is on disk; `log`: the log is folded into pages;
    /// `independent`: the same, and several page servers take turns; `none`: the log keeps everything.
    #[arg(long, global = true, default_value = CheckpointStrategy::NonBlocking.name(), value_parser = checkpoint_mode_parser())]
    checkpoint: CheckpointMode,
    /// A checkpoint so often, if anything changed: a time like 1s or 5min, or a size of changed
    /// pages like 256MiB.
    #[arg(long, global = true, value_name = "TIME|SIZE", default_value = "1s", value_parser = parse_interval)]
    every: CheckpointInterval,
    /// Checkpoints that are kept, 2 to 1000; the heap can go back to each.
    #[arg(long, global = true, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..=1000))]
    keep: u32,
    /// How pages are compressed in checkpoints.
    #[arg(long, global = true, default_value_t, value_parser = one_of(Compression::ALL, Compression::name))]
    compress: Compression,
    /// Memory for pages that a checkpoint holds; others are read from it when they are needed
    /// [default: no limit].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_bytes)]
    cache_bytes: Option<u64>,
    /// Read the pages of the newest checkpoint into memory after the start, while stations work, and
    /// not only when they are asked for.
    #[arg(long, global = true)]
    preload: bool,
    /// Declare a station failed after it has sent nothing for this long.
    #[arg(long, global = true, value_name = "TIME", default_value = "2s", value_parser = parse_timeout)]
    failure_timeout: Duration,
    /// Elect a new leader after the leading page server has sent nothing for this long.
    #[arg(long, global = true, value_name = "TIME", default_value = "600ms", value_parser = parse_timeout)]
    election_timeout: Duration,
}

/// The group where pages are sent, unless another is given. Its addresses are for a network of one's own (RFC 2365).
const DEFAULT_MULTICAST_GROUP: SocketAddrV4 =
    SocketAddrV4::new(Ipv4Addr::new(239, 255, 80, 76), 7_686);

/// Whether and where the page server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SnoopConfig {
    mode: Snooping,
    interface: Option<String>,
}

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
            let group = group.ok_or("give a group and a port like 239.1.2.3:7000")?;
            let (host, port) = (group.ip().octets(), group.port());
            (Snooping::Multicast(UdpAddress { host, port }), None)
        }
        ("capture", interface) if interface != Some("") => {
            (Snooping::Capture, interface.map(str::to_owned))
        }
        _ => return Err("give off, multicast[=GROUP:PORT] or capture[=INTERFACE]".to_owned()),
    };
    Ok(SnoopConfig { mode, interface })
}

/// How checkpoints are taken, if they are.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckpointMode(Option<CheckpointStrategy>);

/// The name for no checkpoints.
const NONE: &str = "none";

fn checkpoint_mode_parser() -> impl TypedValueParser<Value = CheckpointMode> {
    let names = CheckpointStrategy::ALL.iter().map(|it| it.name());
    PossibleValuesParser::new(names.chain([NONE])).map(|name| CheckpointMode(name.parse().ok()))
}

/// When a checkpoint is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckpointInterval {
    Time(Duration),
    ChangedBytes(u64),
}

/// Checkpoints more often than this would leave no time for anything else.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// What the option says if it is not given.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// Time between checkpoints when they are due by size alone.
const SIZE_MODE_INTERVAL: Duration = Duration::from_secs(3600);

fn parse_interval(text: &str) -> Result<CheckpointInterval, String> {
    if let Ok(bytes) = parse_bytes(text)
        && !text.chars().all(|c| c.is_ascii_digit())
    {
        return match bytes {
            0 => Err("give a size of at least one page".to_owned()),
            _ => Ok(CheckpointInterval::ChangedBytes(bytes)),
        };
    }
    let interval = parse_duration(text)
        .map_err(|_| "give a time like 500ms, 1s, 5min, or a size like 64MiB".to_owned())?;
    if interval < MIN_INTERVAL {
        return Err("give 10ms or more".to_owned());
    }
    Ok(CheckpointInterval::Time(interval))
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
    /// What is shown to others, and wanted to be shown.
    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.protection.load_credentials()
    }

    /// Sets what the user wants.
    pub(crate) fn apply(&self, options: &mut ServerOptions) -> anyhow::Result<()> {
        options.credentials = self.credentials()?;
        options.durability = self.durability.durability();
        options.coherence = self.coherence;
        options.station_checkpoints = self.station_checkpoints;
        options.snooping = self.snoop.mode;
        options.snooped_interface.clone_from(&self.snoop.interface);
        options.snooped_bytes = usize::try_from(self.snoop_bytes)?;
        options.heap_bytes = self.heap_bytes;
        options.version_store_bytes = usize::try_from(self.history_bytes)?;
        options.token_lease_max = self.token_max;
        options.backlog_bytes = usize::try_from(self.backlog_bytes)?;
        options.segment_bytes = self.segment_bytes;
        options.failure_timeout = self.failure_timeout;
        options.election_timeout = self.election_timeout;
        options.checkpoint = self.checkpoint_options();
        options.keep_checkpoints = self.keep as usize;
        options.compression = self.compress;
        options.cache_bytes = self.cache_bytes.unwrap_or(u64::MAX);
        options.preload = self.preload;
        Ok(())
    }

    fn checkpoint_options(&self) -> Option<CheckpointOptions> {
        let mut options = CheckpointOptions::new(self.checkpoint.0?);
        match self.every {
            CheckpointInterval::Time(interval) => options.interval = interval,
            CheckpointInterval::ChangedBytes(bytes) => {
                (options.interval, options.changed_bytes) = (SIZE_MODE_INTERVAL, bytes);
            }
        }
        Some(options)
    }

    /// Time without a response after which a member is declared failed.
    pub(crate) fn failure_timeout(&self) -> Duration {
        self.failure_timeout
    }

    /// Whether `--snoop` is on.
    pub(crate) fn is_snooping(&self) -> bool {
        self.snoop.mode != Snooping::Off
    }

    /// Whether checkpoints shall be taken more often than by default.
    pub(crate) fn has_short_interval(&self) -> bool {
        matches!(self.every, CheckpointInterval::Time(interval) if interval < DEFAULT_INTERVAL)
    }

    /// Whether so many page servers can promise this, and take checkpoints like this.
    pub(crate) fn check_servers(&self, count: usize) -> Result<(), UsageError> {
        if count <= 1 && self.durability.needs_replication() {
            let text = "--durability replicated: there is one page server; give --page-servers 3, or --peers";
            return Err(UsageError(text.to_owned()));
        }
        if self.coherence == Coherence::Invalidate {
            self.check_invalidate(count)?;
        }
        let reason = match self.checkpoint.0 {
            None => "a server that comes back begins with a checkpoint of the others",
            Some(CheckpointStrategy::Blocking) => "nobody can wait for the disks of all",
            Some(_) => return Ok(()),
        };
        let name = self.checkpoint.0.map_or(NONE, CheckpointStrategy::name);
        match count {
            0 | 1 => Ok(()),
            _ => Err(UsageError(format!(
                "--checkpoint {name} is for one page server: {reason}; give nonblocking, log or independent"
            ))),
        }
    }

    /// Whether a heap can go back to its checkpoints when commits are lost with a station.
    fn check_invalidate(&self, servers: usize) -> Result<(), UsageError> {
        let reason = match (self.durability.durability(), self.checkpoint.0) {
            _ if servers > 1 => {
                "is for one page server: the others would have nothing but its checkpoints"
            }
            (Durability::Durable, _) => {
                "promises what the newest checkpoint holds, and no more; leave out --durability, or give --coherence \
                 update"
            }
            (_, Some(CheckpointStrategy::Blocking | CheckpointStrategy::NonBlocking)) => {
                return Ok(());
            }
            (_, _) => {
                "needs checkpoints of pages, for the log has no bytes; give --checkpoint nonblocking or blocking"
            }
        };
        Err(UsageError(format!("--coherence invalidate {reason}")))
    }

    /// When teams take recovery lines, if they shall: as often as checkpoints are taken. How much a team has
    /// changed is known to its stations one by one, and to none of them in all.
    pub(crate) fn team_checkpoint_policy(&self) -> Result<Option<CheckpointPolicy>, UsageError> {
        let Some(options) = self.checkpoint_options() else {
            return Ok(None);
        };
        match self.every {
            CheckpointInterval::Time(interval) => Ok(Some(
                CheckpointPolicy::every(interval).strategy(options.strategy),
            )),
            CheckpointInterval::ChangedBytes(bytes) => Err(UsageError(format!(
                "--every {bytes}B: a team takes its recovery lines by time; give one, like --every 1s, or \
                 --checkpoint none for no lines"
            ))),
        }
    }
}
