//! The settings of a page server, the same for one that is started alone and for that of a run.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use plurix::net::Credentials;
use plurix::team::LineOptions;
use plurix::{
    CheckpointOptions, CheckpointStrategy, Coherence, Compression, Durability, ServerOptions,
    Snooping, StationCheckpoints, UdpAddress,
};

use crate::Usage;
use crate::contact::Protection;
use crate::units::{one_of, parse_bytes, parse_duration};

/// What is promised of a commit that was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Promise {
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

impl Promise {
    fn needs_several(self) -> bool {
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
    durability: Promise,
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
    /// `multicast[=GROUP:PORT]`: stations send pages to a group; `capture[=INTERFACE]`: to each other, and the page server
    /// takes them from the wire, for which it needs root or CAP_NET_RAW. Pages cross the network as they are: not for
    /// clusters with keys or a secret.
    #[arg(long, global = true, value_name = "HOW", default_value = "off", value_parser = parse_snoop)]
    snoop: Snoop,
    /// Memory for pages that were heard.
    #[arg(long, global = true, value_name = "SIZE", default_value = "256MiB", value_parser = parse_bytes)]
    snoop_bytes: u64,
    #[command(flatten)]
    protection: Protection,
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
    #[arg(long, global = true, default_value = CheckpointStrategy::NonBlocking.name(), value_parser = checkpoints())]
    checkpoint: Checkpoints,
    /// A checkpoint so often, if anything changed: a time like 1s or 5min, or a size of changed
    /// pages like 256MiB.
    #[arg(long, global = true, value_name = "TIME|SIZE", default_value = "1s", value_parser = parse_every)]
    every: Every,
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
const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(239, 255, 80, 76), 7_686);

/// Whether and where the page server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Snoop {
    how: Snooping,
    interface: Option<String>,
}

fn parse_snoop(text: &str) -> Result<Snoop, String> {
    let (how, place) = match text.split_once('=') {
        Some((how, place)) => (how, Some(place)),
        None => (text, None),
    };
    let (how, interface) = match (how, place) {
        ("off", None) => (Snooping::Off, None),
        ("multicast", place) => {
            let group = place.map_or(Ok(GROUP), str::parse);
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
    Ok(Snoop { how, interface })
}

/// How checkpoints are taken, if they are.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Checkpoints(Option<CheckpointStrategy>);

/// The name for no checkpoints.
const NONE: &str = "none";

fn checkpoints() -> impl TypedValueParser<Value = Checkpoints> {
    let names = CheckpointStrategy::ALL.iter().map(|it| it.name());
    PossibleValuesParser::new(names.chain([NONE])).map(|name| Checkpoints(name.parse().ok()))
}

/// When a checkpoint is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Every {
    Time(Duration),
    Changed(u64),
}

/// Checkpoints more often than this would leave no time for anything else.
const EVERY_MIN: Duration = Duration::from_millis(10);
/// What the option says if it is not given.
const EVERY_DEFAULT: Duration = Duration::from_secs(1);
/// Time between checkpoints when they are due by size alone.
const EVERY_SELDOM: Duration = Duration::from_secs(3600);

fn parse_every(text: &str) -> Result<Every, String> {
    if let Ok(bytes) = parse_bytes(text)
        && !text.chars().all(|c| c.is_ascii_digit())
    {
        return match bytes {
            0 => Err("give a size of at least one page".to_owned()),
            _ => Ok(Every::Changed(bytes)),
        };
    }
    let every = parse_duration(text)
        .map_err(|_| "give a time like 500ms, 1s, 5min, or a size like 64MiB".to_owned())?;
    if every < EVERY_MIN {
        return Err("give 10ms or more".to_owned());
    }
    Ok(Every::Time(every))
}

/// Parses a failure or election timeout.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    if !(Duration::from_millis(300)..=Duration::from_secs(3600)).contains(&timeout) {
        let why = "expected 300ms to 60min; a busy machine can pause for almost 300ms";
        return Err(why.to_owned());
    }
    Ok(timeout)
}

impl ServerSettings {
    /// What is shown to others, and wanted to be shown.
    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.protection.read()
    }

    /// Sets what the user wants.
    pub(crate) fn apply(&self, options: &mut ServerOptions) -> anyhow::Result<()> {
        options.credentials = self.credentials()?;
        options.durability = self.durability.durability();
        options.coherence = self.coherence;
        options.station_checkpoints = self.station_checkpoints;
        options.snooping = self.snoop.how;
        options.snooped_interface.clone_from(&self.snoop.interface);
        options.snooped_bytes = usize::try_from(self.snoop_bytes)?;
        options.heap_bytes = self.heap_bytes;
        options.history_bytes = usize::try_from(self.history_bytes)?;
        options.token_max = self.token_max;
        options.backlog_bytes = usize::try_from(self.backlog_bytes)?;
        options.segment_bytes = self.segment_bytes;
        options.failure_timeout = self.failure_timeout;
        options.election_timeout = self.election_timeout;
        options.checkpoint = self.checkpoint_options();
        options.checkpoints_kept = self.keep as usize;
        options.compression = self.compress;
        options.cache_bytes = self.cache_bytes.unwrap_or(u64::MAX);
        options.preload = self.preload;
        Ok(())
    }

    fn checkpoint_options(&self) -> Option<CheckpointOptions> {
        let mut options = CheckpointOptions::new(self.checkpoint.0?);
        match self.every {
            Every::Time(every) => options.every = every,
            Every::Changed(bytes) => {
                (options.every, options.changed_bytes) = (EVERY_SELDOM, bytes);
            }
        }
        Some(options)
    }

    /// Time without a response after which a member is declared failed.
    pub(crate) fn failure_timeout(&self) -> Duration {
        self.failure_timeout
    }

    /// Whether `--snoop` is on.
    pub(crate) fn snoops(&self) -> bool {
        self.snoop.how != Snooping::Off
    }

    /// Whether checkpoints shall be taken more often than by default.
    pub(crate) fn is_hasty(&self) -> bool {
        matches!(self.every, Every::Time(every) if every < EVERY_DEFAULT)
    }

    /// Whether so many page servers can promise this, and take checkpoints like this.
    pub(crate) fn check_servers(&self, count: usize) -> Result<(), Usage> {
        if count <= 1 && self.durability.needs_several() {
            let text = "--durability replicated: there is one page server; give --page-servers 3, or --peers";
            return Err(Usage(text.to_owned()));
        }
        if self.coherence == Coherence::Invalidate {
            self.check_invalidate(count)?;
        }
        let why = match self.checkpoint.0 {
            None => "a server that comes back begins with a checkpoint of the others",
            Some(CheckpointStrategy::Blocking) => "nobody can wait for the disks of all",
            Some(_) => return Ok(()),
        };
        let name = self.checkpoint.0.map_or(NONE, CheckpointStrategy::name);
        match count {
            0 | 1 => Ok(()),
            _ => Err(Usage(format!(
                "--checkpoint {name} is for one page server: {why}; give nonblocking, log or independent"
            ))),
        }
    }

    /// Whether a heap can go back to its checkpoints when commits are lost with a station.
    fn check_invalidate(&self, servers: usize) -> Result<(), Usage> {
        let why = match (self.durability.durability(), self.checkpoint.0) {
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
        Err(Usage(format!("--coherence invalidate {why}")))
    }

    /// When teams take recovery lines, if they shall: as often as checkpoints are taken. How much a team has
    /// changed is known to its stations one by one, and to none of them in all.
    pub(crate) fn line_options(&self) -> Result<Option<LineOptions>, Usage> {
        let Some(options) = self.checkpoint_options() else {
            return Ok(None);
        };
        match self.every {
            Every::Time(every) => Ok(Some(LineOptions::every(every).strategy(options.strategy))),
            Every::Changed(bytes) => Err(Usage(format!(
                "--every {bytes}B: a team takes its recovery lines by time; give one, like --every 1s, or \
                 --checkpoint none for no lines"
            ))),
        }
    }
}
