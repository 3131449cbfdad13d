//! The inputs and outputs of the leader's state machine.

use std::sync::Arc;

use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::wal_record::{Record, Stamp};
use plurix_wire::{CheckpointStrategy, CommitNumber, Incarnation, PageBytes, PageNumber};

use crate::ConnectionId;
#[cfg(doc)]
use {super::Leader, plurix_wire::Durability};

/// An input to the [`Leader`].
#[derive(Debug)]
pub enum Event {
    /// A message arrived on this connection.
    Message(ConnectionId, ToLeader),
    /// A part of a message arrived on this connection. On a slow link, a large commit can delay
    /// the heartbeats after it for longer than the failure timeout.
    Receiving(ConnectionId),
    /// A connection was closed.
    Closed {
        /// The closed connection.
        connection: ConnectionId,
        /// Whether the way the connection closed proves that the peer's process has exited.
        process_exited: bool,
    },
    /// The log is on disk, or replicated to a quorum, up to and including this commit.
    Logged(CommitNumber),
    /// All commits up to and including this one will survive a power failure, usually because a
    /// [`Command::Sync`] has completed. Not required with [`Durability::Durable`].
    Durable(CommitNumber),
    /// Size in bytes of the largest record that is guaranteed to fit in the log.
    LogSpace(u64),
    /// The deadline returned by [`Leader::next_timeout`] has passed.
    Tick,
    /// The checkpoint in progress is now on disk.
    Checkpointed,
    /// The checkpoint in progress could not be written.
    CheckpointFailed {
        /// Error message for the clients that requested the checkpoint.
        reason: String,
    },
    /// A [`Command::Load`] has completed.
    Loaded {
        /// The page that was read.
        page: PageNumber,
        /// The page's contents in the latest checkpoint.
        bytes: Arc<PageBytes>,
    },
}

/// An action that the driver must perform for the [`Leader`]. The driver must preserve the order of
/// commands.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Command {
    /// Append this record to the log, then report the remaining [`Event::LogSpace`].
    Append(Record),
    /// Start flushing the log to disk in the background, and report [`Event::Durable`] on
    /// completion. At most one sync is outstanding.
    Sync,
    /// Start a checkpoint of all records appended so far, fetch its pages with [`Leader::collect`],
    /// and report [`Event::Checkpointed`] or [`Event::CheckpointFailed`].
    BeginCheckpoint {
        /// The stamp of the last record that the checkpoint includes.
        position: Stamp,
        /// Leader state to store with the pages, for [`Leader::start_from`].
        state: Vec<u8>,
        /// How the checkpoint obtains its pages.
        strategy: CheckpointStrategy,
        /// Percentage of the changed pages that the leader already had, and so did not have to
        /// request from stations. `None` if not applicable.
        snooped_percent: Option<u8>,
    },
    /// Read a page from the latest checkpoint on disk and report [`Event::Loaded`]. The driver may
    /// handle other events in the meantime.
    ///
    /// If the read fails, the driver must end this term. No station has seen the corrupt data, and
    /// the next leader starts from a checkpoint that does not use the corrupt file.
    Load {
        /// The page to read.
        page: PageNumber,
    },
    /// Roll the heap back to the latest checkpoint and discard this leader. A station has failed
    /// with the only copy of some commits' data, and other stations have seen part of those
    /// commits.
    RollBack,
    /// Reports that a failed station took the only copy of its last commits with it. No other
    /// station has seen those commits, so they are undone without a rollback of the heap.
    CommitsLost {
        /// The failed incarnation.
        incarnation: Incarnation,
        /// The first commit that was lost.
        first: CommitNumber,
    },
    /// Send this message on a connection.
    Send(ConnectionId, ToStation),
    /// Reply with [`Leader::status`], after filling in the fields that only the driver knows.
    SendStatus {
        /// The connection to reply on.
        connection: ConnectionId,
    },
    /// Reply with a description of the latest checkpoint.
    SendCheckpoint {
        /// The connection to reply on.
        connection: ConnectionId,
    },
    /// Flush and close a connection, and report no further events for it.
    Close {
        /// The connection to close.
        connection: ConnectionId,
    },
    /// Shut down gracefully: call [`Leader::log_shutdown`], execute the resulting commands, reply
    /// to the requester, and exit.
    Shutdown {
        /// The connection that requested the shutdown.
        connection: ConnectionId,
    },
}
