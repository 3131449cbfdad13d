//! Fault-tolerant distributed shared memory with restartable transactions on a persistent heap.
//!
//! A program keeps all of its state in a heap that its stations (compute processes) share. A
//! [`Station`] accesses the heap through [transactions](Station::transaction): closures that read
//! one consistent snapshot and commit atomically. Work that must take effect exactly once despite
//! failures is written as a [`task`]. Killing a station loses no committed data, and a killed page
//! server recovers from its write-ahead log.
//!
//! ```
//! use plurix::{Cluster, Result};
//!
//! #[plurix::plain]
//! struct Account {
//!     balance: u64,
//! }
//!
//! fn main() -> Result<()> {
//!     let mut cluster = Cluster::local(1)?; // or Station::join, in a process of its own
//!     let station = &mut cluster.stations()[0];
//!     let accounts = station.transaction(|tx| {
//!         let accounts = tx.alloc_slice_from(&[Account { balance: 100 }, Account { balance: 0 }])?;
//!         tx.set_root("accounts", accounts)?;
//!         Ok(accounts)
//!     })?;
//!     station.transaction(|tx| {
//!         let accounts = tx.get_mut(accounts)?;
//!         accounts[0].balance -= 30;
//!         accounts[1].balance += 30;
//!         Ok(())
//!     })?;
//!     let sum = station.transaction(|tx| {
//!         let accounts = tx.root::<[Account]>("accounts")?;
//!         Ok(tx.get(accounts)?.iter().map(|account| account.balance).sum::<u64>())
//!     })?;
//!     assert_eq!(sum, 100);
//!     Ok(())
//! }
//! ```
//!
//! - [`Cluster`]: an embedded cluster, with a page server and stations in one process.
//! - [`Station`]: a cluster member that runs transactions.
//! - [`Transaction`], [`Ptr`] and [`plain`](macro@plain): heap access, heap pointers, and the types
//!   that can be stored in the heap.
//! - [`task`]: a distributed task queue with exactly-once completion.
//! - [`collections`]: transactional maps, vectors, queues, strings and counters.
//! - [`team`]: SPMD programs that access weakly consistent memory with ordinary loads and stores.
//! - [`outbox`]: a transactional outbox that delivers external output in order, once it is durable.
//! - [`PageServer`]: the server that orders and stores commits.
//!
//! Safe code that uses this crate cannot cause undefined behavior, regardless of what other
//! stations do. The one exception is a [`team`] program with a data race between stations.
//! `docs/safety.md` contains the safety argument.

extern crate self as plurix;

mod admin;
pub mod checkpoint;
#[cfg(feature = "page-server")]
mod cluster;
pub mod collections;
pub mod error;
#[cfg(doctest)]
mod guide;
mod heap;
pub mod outbox;
pub mod plain;
pub mod platform;
mod ptr;
mod session;
mod station;
pub mod task;
pub mod team;
#[cfg(test)]
#[path = "../tests/common/mod.rs"]
mod test_support;
mod threading;
mod transaction;

pub use admin::{
    CacheLineConflicts, CheckpointStatus, CheckpointTiming, Conflicts, DistributionStats,
    LatencyHistogram, PageRangeInfo, Percentiles, ProcessStats, ProgramStats, RaftRole,
    ServerStatus, ShardStatus, StationConflicts, StationStats, StationStatus, Status, StoreStatus,
    Transfer, change_servers, checkpoint, conflicts, drain_store, page_holders, shutdown, status,
};
#[cfg(feature = "page-server")]
pub use cluster::{Cluster, ClusterOptions};
pub use collections::HeapCell;
pub use error::{Error, ErrorKind, Result};
pub use heap::{AddressInfo, HeapReport, PageSpan, PageUse, Root, Usage};
pub use plain::{Layout, Plain};
pub use plurix_derive::plain;
pub use plurix_memory::simd;
#[cfg(feature = "page-server")]
pub use plurix_server::{
    Checkpoint, CheckpointId, CheckpointOptions, Monitor, PageServer, RestorePoint, ServerError,
    ServerEvent, ServerOptions, Skipped, StartupInfo, StopHandle, StoreServer, TemporaryDir,
    checkpoints,
};
#[doc(hidden)]
pub use plurix_sys::{PeriodicRelease, cgroup, private, use_one_arena};
pub use plurix_sys::{STOP_REPORT, report_stop_signals, retain_freed_memory};
#[doc(hidden)]
pub use plurix_wire::envelope;
pub use plurix_wire::{
    CheckpointStrategy, Coherence, Compression, Durability, Incarnation, Snooping,
    StationCheckpoints, UdpAddress,
};
pub use ptr::{Pointee, Ptr};
pub use session::{Interrupt, LeaveHandle, Options};
pub use station::{Commit, Station, Statistics};
pub use transaction::Transaction;
pub use zerocopy;

/// Network addresses of cluster members, and the credentials that secure their connections.
pub mod net {
    pub use plurix_net::{
        Address, AddressError, ConnectError, Credentials, CredentialsError, Keys, ListenError,
        MAX_TIMEOUT, NetError, Secret, TlsError, keys,
    };
}
