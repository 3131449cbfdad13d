//! Fault-tolerant distributed shared memory: restartable transactions on one heap that survives any
//! machine.
//!
//! A program's whole state lives in a heap that all its stations share. A [`Station`] runs
//! [transactions](Station::transaction) on it: closures that see one snapshot and happen as a whole
//! or not at all. What must be done once, whoever dies, is an [`task`]. Kill a station
//! and nothing is lost; kill the page server and it comes back from its log.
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
//! - [`Cluster`]: a page server and stations inside one process, the embedded default.
//! - [`Station`]: a member; [`Transaction`]: what a closure works with; [`Ptr`]: a pointer into the
//!   heap; [`plain`](macro@plain): what may live there.
//! - [`task`]: tasks in the heap, run exactly once.
//! - [`collections`]: maps, strings, counters and more, in the heap.
//! - [`team`]: SPMD programs, which compute on weakly consistent memory by plain loads and stores.
//! - [`outbox`]: what is told to the world outside, in order, and only when it is durable.
//! - [`PageServer`]: orders commits and keeps them.
//!
//! Safe code that uses this crate cannot cause undefined behaviour, whatever other stations do; the
//! argument is in `docs/safety.md`, with one exception: programs of [`team`]s that have data races between
//! stations.

extern crate self as plurix;

mod admin;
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
mod transaction;

pub use admin::{
    CacheLineConflicts, CheckpointStatus, Conflicts, LatencyHistogram, PageRangeInfo, Percentiles,
    ServerStatus, StationConflicts, StationStats, StationStatus, Status, change_servers,
    checkpoint, conflicts, page_holders, shutdown, status,
};
#[cfg(feature = "page-server")]
pub use cluster::{Cluster, ClusterOptions};
pub use collections::HeapCell;
pub use error::{Error, ErrorKind, Result};
pub use heap::{AddressInfo, HeapReport, PageSpan, PageUse, Root, Usage};
pub use plain::{Layout, Plain};
pub use plurix_derive::plain;
pub use plurix_memory::{retain_freed_memory, simd};
#[cfg(feature = "page-server")]
pub use plurix_server::{
    Checkpoint, CheckpointId, CheckpointOptions, Monitor, PageServer, RestorePoint, ServerError,
    ServerEvent, ServerOptions, Skipped, StartupInfo, StopHandle, TemporaryDir, Witness,
    checkpoints,
};
pub use plurix_wire::{
    CheckpointStrategy, Coherence, Compression, Durability, Incarnation, Snooping,
    StationCheckpoints, UdpAddress,
};
pub use ptr::{Pointee, Ptr};
pub use session::{Interrupt, LeaveHandle, Options};
pub use station::{Commit, Station, Statistics};
pub use transaction::Transaction;
pub use zerocopy;

/// Where members of a cluster are, and what protects the connections between them.
pub mod net {
    pub use plurix_net::{
        Address, AddressError, ConnectError, Credentials, CredentialsError, Keys, ListenError,
        NetError, Secret, SecretError, TlsError, keys,
    };
}
