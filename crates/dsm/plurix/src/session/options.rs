//! Station options.

use std::time::Duration;

use plurix_protocol::Span;
use plurix_wire::{PAGE_BYTES, StationId};

use plurix_net::Credentials;

/// Time after which a handshake with a page server is abandoned.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Options for joining a cluster and running transactions. The defaults suit a station on the same
/// host or local network as its page server.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// The station number to use, for example that of a failed predecessor. If `None`, the page
    /// server assigns a number, which may change when the station rejoins.
    pub station: Option<u32>,
    /// Whether the station is an observer, which inspects or sets up the heap and is not counted
    /// among the computing members.
    pub observer: bool,
    /// Credentials for mutual authentication with other members.
    pub credentials: Credentials,
    /// Time for which a waiting station busy-polls its connection before it blocks. Blocking costs
    /// the station about 20 µs per wake-up, and the page server several more. Polling uses
    /// processor time, but yields to other runnable threads. The default of 400 µs covers a durable
    /// commit on a fast disk.
    pub spin: Duration,
    /// If the station has not polled its connection for this long, it polls before starting a
    /// transaction, which limits the staleness of the snapshot. Default: 100 µs.
    pub freshness: Duration,
    /// Interval at which a background thread sends heartbeats and receives updates while the
    /// program computes. A long interval also makes heartbeats rarer. Both are shortened if the
    /// cluster's failure timeout requires that. Default: 20 ms.
    pub service_period: Duration,
    /// Maximum time for which [`Station::join`](crate::Station::join) retries while no page server
    /// is listening. It never exceeds `connect_timeout`. Default: 10 s. Zero makes a single
    /// attempt.
    pub join_timeout: Duration,
    /// Maximum time for which the station tries to reconnect to an unreachable page server.
    /// Default: 60 s.
    pub connect_timeout: Duration,
    /// Maximum time for which a transaction is retried while the page server's write-ahead log is
    /// full. Default: 30 s.
    pub log_full_timeout: Duration,
    /// Maximum number of attempts of a transaction whose snapshot keeps expiring. Default: 16.
    pub snapshot_tries: u32,
    /// Number of consecutive conflicts after which a transaction requests the priority token. While
    /// it holds the token, other commits wait, for at most the page server's `--token-max`.
    /// Default: 8.
    pub token_after_conflicts: u32,
    /// Number of conflicts despite the priority token after which a transaction fails as too long.
    /// Default: 4.
    pub token_tries: u32,
    /// Maximum number of pages per read-ahead request during sequential misses. Up to twice as many
    /// are in flight. Default: 256.
    pub read_ahead: u32,
    /// Capacity of the station's page cache in bytes, at least one page. The least recently used
    /// pages are evicted between transactions. A running transaction keeps every page that it
    /// touches, so data larger than the cache must be read in several transactions. Default:
    /// unlimited, because a station does not know how many others share the machine.
    pub cache_bytes: u64,
    /// Whether to use the shared-memory transport instead of the Unix socket when the page server
    /// is on the same host. Default: true.
    pub shm_transport: bool,
    /// Whether to emulate the heap mapping in ordinary memory, so that Miri and sanitizers can
    /// check it.
    pub emulated_memory: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            station: None,
            observer: false,
            credentials: Credentials::default(),
            spin: Duration::from_micros(400),
            freshness: Duration::from_micros(100),
            service_period: crate::platform::SERVICE_PERIOD,
            join_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(60),
            log_full_timeout: Duration::from_secs(30),
            snapshot_tries: 16,
            token_after_conflicts: 8,
            token_tries: 4,
            read_ahead: 256,
            cache_bytes: u64::MAX,
            shm_transport: true,
            emulated_memory: false,
        }
    }
}

impl Options {
    /// The protocol settings for a station in `process`; see
    /// [`Platform::process_id`](crate::platform::Platform::process_id).
    pub(super) fn protocol_settings(&self, process: u64) -> plurix_protocol::station::Settings {
        let defaults = plurix_protocol::station::Settings::default();
        // A station that is polled rarely should not wake the page server often either.
        let relaxed = Span(self.service_period.as_nanos().saturating_mul(5).div_ceil(2) as u64);
        plurix_protocol::station::Settings {
            heartbeat_interval: defaults.heartbeat_interval.max(relaxed),
            process,
            station: self.station.map(StationId),
            observer: self.observer,
            read_ahead: self.read_ahead,
            cache_pages_max: (self.cache_bytes / PAGE_BYTES as u64).max(1) as usize,
            ..defaults
        }
    }
}
