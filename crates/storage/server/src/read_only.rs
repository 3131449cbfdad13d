//! Serves the latest checkpoint to read-only stations, as a snapshot of the heap.
//!
//! Both the leader and the followers can do so. Each reader gets its own thread, so it competes
//! with other stations only for the disk.
//!
//! ```text
//!   station ──► page server ── connection ──► thread with a private leader, whose
//!           ◄── pages as of one commit ──────  heap is frozen at the checkpoint
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use plurix_net::{Connection, NetError};
use plurix_protocol::leader::{Command, Event, Leader, Settings};
use plurix_protocol::{ConnectionId, Time};
use plurix_store::{InspectError, Snapshot};
use plurix_wire::message::{Request, SessionRejection, ToLeader, ToStation, Violation};
use plurix_wire::{Durability, PageBytes};
use tracing::{debug, warn};

use super::checkpoints;

/// Id of the reader's connection, the only one that its session's `Leader` instance has.
const READER: ConnectionId = ConnectionId(1);
/// A reader is disconnected if it does not accept the queued data within this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent readers. Each needs a thread and memory for a full page index.
const READERS_MAX: u32 = 64;

static READERS: AtomicU32 = AtomicU32::new(0);

/// Number of readers that are being served.
pub(super) fn reader_count() -> u32 {
    READERS.load(Ordering::Relaxed)
}

/// An error that ends a reader's session.
#[derive(Debug, thiserror::Error)]
enum SnapshotError {
    #[error(transparent)]
    Checkpoint(#[from] InspectError),
    #[error("invalid leader state in the checkpoint: {0}")]
    State(#[from] plurix_protocol::leader::ReplayError),
    #[error(transparent)]
    Net(#[from] NetError),
}

/// Spawns a thread that serves the latest checkpoint in `dir` to a station whose first message was
/// `first`.
pub(super) fn serve(mut connection: Connection, first: ToLeader, dir: &Path) {
    let dir = dir.to_owned();
    let work = move || {
        let served = match READERS.fetch_add(1, Ordering::Relaxed) {
            0..READERS_MAX => Session::serve(&mut connection, first, dir),
            _ => reject(&mut connection, SessionRejection::Full(READERS_MAX)),
        };
        READERS.fetch_sub(1, Ordering::Relaxed);
        match served {
            Ok(()) | Err(SnapshotError::Net(NetError::Closed)) => {}
            Err(error) => warn!(target: "plurix::server", %error, "snapshot session failed"),
        }
    };
    let thread = std::thread::Builder::new().name("plurix-snapshot".to_owned());
    if let Err(error) = thread.spawn(work) {
        warn!(target: "plurix::server", %error, "cannot start a thread for a snapshot session");
    }
}

fn reject(connection: &mut Connection, reason: SessionRejection) -> Result<(), SnapshotError> {
    connection.send(&ToStation::Rejected(reason))?;
    flush(connection)
}

/// Blocks until all queued data has been sent to the reader.
fn flush(connection: &mut Connection) -> Result<(), SnapshotError> {
    let deadline = Instant::now() + SEND_TIMEOUT;
    while !connection.flush()? {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(NetError::Closed.into());
        }
        connection.wait(left)?;
    }
    Ok(())
}

struct Session<'c> {
    connection: &'c mut Connection,
    snapshot: Snapshot,
    leader: Leader,
    started: Instant,
}

impl<'c> Session<'c> {
    fn serve(
        connection: &'c mut Connection,
        first: ToLeader,
        dir: PathBuf,
    ) -> Result<(), SnapshotError> {
        if !matches!(first, ToLeader::Join(_)) {
            // The station is trying to resume an earlier snapshot session, which no longer exists.
            return reject(connection, SessionRejection::UnknownIncarnation);
        }
        let inspector = checkpoints::inspect(dir)?;
        if inspector.checkpoints().is_empty() {
            let reason = SessionRejection::Violation(Violation::NoCheckpoint);
            return reject(connection, reason);
        }
        let snapshot = inspector.into_snapshot()?;
        let stamp = snapshot.stamp();
        debug!(target: "plurix::server", commit = stamp.number.0, "serving a snapshot");
        let mut leader = Leader::new(Settings::new(snapshot.heap_bytes(), Durability::Memory));
        leader.start_from(stamp, snapshot.state(), snapshot.pages())?;
        // This session's own `Leader` instance handles requests only after a term has started. The
        // WAL records that it emits are discarded.
        leader.start(Time(0), stamp.term.next(), None);
        let mut session = Self {
            connection,
            snapshot,
            leader,
            started: Instant::now(),
        };
        if session.handle_message(first)? {
            session.run()?;
        }
        flush(session.connection)
    }

    fn now(&self) -> Time {
        Time(self.started.elapsed().as_nanos() as u64)
    }

    /// Serves the reader until the session ends.
    fn run(&mut self) -> Result<(), SnapshotError> {
        loop {
            let received = self.connection.receive();
            while let Some(message) = self.connection.next::<ToLeader>()? {
                if !self.handle_message(message)? {
                    return Ok(());
                }
            }
            received?;
            let now = self.now();
            if self.leader.next_timeout() <= now {
                self.leader.handle(now, Event::Tick);
                if !self.execute_commands()? {
                    return Ok(());
                }
            }
            while let Some(reader) = self.leader.flushable(self.now()) {
                if let Some(batch) = self.leader.batch(self.now(), reader) {
                    self.connection.send(&batch)?;
                    flush(self.connection)?;
                }
            }
            let due = self.leader.next_timeout().since(self.now());
            self.connection.wait(Duration::from_nanos(due.0))?;
        }
    }

    /// Handles a message from the reader. Returns whether the session continues.
    fn handle_message(&mut self, message: ToLeader) -> Result<bool, SnapshotError> {
        if matches!(message, ToLeader::Request(_, Request::Commit(_))) {
            let reason = SessionRejection::Violation(Violation::ReadOnly);
            self.connection.send(&ToStation::Rejected(reason))?;
            return Ok(false);
        }
        let now = self.now();
        self.leader.handle(now, Event::Message(READER, message));
        self.execute_commands()
    }

    fn execute_commands(&mut self) -> Result<bool, SnapshotError> {
        while let Some(command) = self.leader.poll() {
            match command {
                Command::Load { page } => {
                    let bytes = self.snapshot.page(page)?;
                    let bytes = bytes.unwrap_or_else(|| Arc::new([0; size_of::<PageBytes>()]));
                    let now = self.now();
                    self.leader.handle(now, Event::Loaded { page, bytes });
                }
                Command::Send(_, message) => {
                    self.connection.send(&message)?;
                }
                Command::SendStatus { .. } => {
                    let status = self.leader.status(self.now());
                    self.connection.send(&ToStation::Status(Box::new(status)))?;
                }
                Command::Close { .. } | Command::Shutdown { .. } | Command::RollBack => {
                    return Ok(false);
                }
                Command::Append(_)
                | Command::Sync
                | Command::BeginCheckpoint { .. }
                | Command::CommitsLost { .. }
                | Command::SendCheckpoint { .. } => {}
            }
        }
        Ok(true)
    }
}
