//! The client side of checkpointing, which teams and unmodified executables share.
//!
//! A [`Scheduler`] decides when a checkpoint is due, from a [`CheckpointPolicy`] and the measured
//! cost of earlier checkpoints. A [`ConnectedClient`] uploads the pages to the shard stores, has
//! the leader commit them, and loads them again after a failure. The caller supplies the pages.

mod bulk_reads;
mod client;
mod connector;
mod cost;
mod mailbox;
mod policy;
mod scheduler;
mod session_watch;
mod store_links;

use plurix_net::ConnectError;
use plurix_wire::message::team_checkpoint::TeamCheckpointError;

pub use client::{ConnectedClient, Event};
pub use connector::{CHECK_PERIOD, CheckpointConnector};
pub use mailbox::Mailbox;
pub use policy::{CheckpointPolicy, Schedule};
pub use scheduler::{Attempt, Scheduler};
pub use session_watch::SessionWatch;

/// The reason why a client cannot store or load checkpoints.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The page server has been unreachable for too long, or has refused the connection.
    #[error("cannot reach the page server: {0}")]
    Connect(ConnectError),
    /// The page server no longer has the checkpoint, or has removed this station.
    #[error("the page server rejected the checkpoint request: {0}")]
    Lost(TeamCheckpointError),
    /// No shard store can supply a shard of the checkpoint.
    #[error("cannot read the checkpoint: {0}")]
    Unavailable(TeamCheckpointError),
}
