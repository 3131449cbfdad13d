//! A copy of the heap for a server that has none, or one that is too old: the newest checkpoint of the server that
//! leads. The log behind it comes by the usual way.
//!
//! ```text
//!   new server ── WantHeap ──► leader: a thread of its own has the connection from here on
//!              ◄── Description, the bytes of each image ──
//! ```

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use plurix_net::{Connection, Credentials};
use plurix_store::{
    CheckpointDescriptor, RealDisk, import_replica, install_snapshot, prepare_incoming_dir,
};
use plurix_wire::ClusterId;
use plurix_wire::message::replication::{SnapshotChunk, ToServer};
use tracing::warn;

use super::replica_links::connect;
use super::replica_startup::random_server_id;
use super::transfer_link::TransferLink;
use super::{ServerError, checkpoints, system_error};

/// Bytes of an image sent at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// A server that says nothing for so long is given up.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The log behind a checkpoint is kept for so long after its copy was sent, until the new server has asked for it.
const WAL_RETENTION: Duration = Duration::from_secs(10);

/// Copies under way, for whose sake the log is kept.
#[derive(Debug, Clone, Default)]
pub(super) struct SnapshotTransfers(Arc<AtomicUsize>);

impl SnapshotTransfers {
    /// Whether somebody needs the log from an older checkpoint on.
    pub(super) fn any_in_flight(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }

    /// Sends the newest checkpoint in `dir` on a connection, from a thread of its own.
    pub(super) fn send(
        &self,
        connection: Connection,
        dir: &Path,
        cluster: ClusterId,
        heap_bytes: u64,
    ) {
        let (count, dir) = (Arc::clone(&self.0), dir.to_owned());
        count.fetch_add(1, Ordering::AcqRel);
        let thread_count = Arc::clone(&count);
        let work = move || {
            let sent = TransferLink::run(connection, PEER_TIMEOUT, |link| {
                send(link, &dir, cluster, heap_bytes).inspect_err(|error| {
                    if error.kind() != io::ErrorKind::TimedOut {
                        let _ = link.send(&ToServer::Snapshot(SnapshotChunk::Failed(
                            error.to_string(),
                        )));
                    }
                })?;
                link.wait_for_close()
            });
            if let Err(error) = sent {
                warn!(target: "plurix::server", %error, "a copy of the heap was not sent");
            }
            std::thread::sleep(WAL_RETENTION);
            thread_count.fetch_sub(1, Ordering::AcqRel);
        };
        let thread = std::thread::Builder::new().name("plurix-copy".to_owned());
        if thread.spawn(work).is_err() {
            count.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

fn send(link: &TransferLink, dir: &Path, cluster: ClusterId, heap_bytes: u64) -> io::Result<()> {
    let inspector = checkpoints::inspect(dir).map_err(io::Error::other)?;
    if inspector.checkpoints().is_empty() {
        let empty = SnapshotChunk::Empty {
            cluster,
            heap_bytes,
        };
        return link.send(&ToServer::Snapshot(empty));
    }
    let descriptor = inspector.describe(None).map_err(io::Error::other)?;
    // What is open stays, if the checkpoint is removed meanwhile.
    let files = descriptor
        .files()
        .map(|it| File::open(inspector.file_path(it.id)));
    let files: Vec<File> = files.collect::<io::Result<_>>()?;
    let encoded = SnapshotChunk::Metadata(descriptor.encode().into());
    link.send(&ToServer::Snapshot(encoded))?;
    for mut file in files {
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let count = file.read(&mut chunk)?;
            chunk.truncate(count);
            if chunk.is_empty() {
                break;
            }
            let chunk = ToServer::Snapshot(SnapshotChunk::Bytes(chunk.into()));
            link.send(&chunk)?;
        }
    }
    Ok(())
}

/// What came of asking for a copy.
#[derive(Debug)]
pub(super) enum FetchOutcome {
    /// The heap in the directory is that of the cluster now.
    Installed,
    /// The cluster has no checkpoint yet: all is in the log.
    Empty { cluster: ClusterId, heap_bytes: u64 },
    /// This server leads, as far as the one that was asked knows.
    NotLeader(Option<String>),
}

/// Puts a copy of the heap that the page server at `address` has into `dir`, in the place of what is there.
pub(super) fn fetch(
    address: &str,
    credentials: &Credentials,
    dir: &Path,
    segment_bytes: u64,
) -> Result<FetchOutcome, ServerError> {
    let failed = system_error("cannot copy the heap of another page server");
    let connected = connect(address, credentials, None).map_err(io::Error::other);
    let fetched = connected.and_then(|connected| {
        TransferLink::run(connected.connection, PEER_TIMEOUT, |link| {
            link.send(&ToServer::RequestSnapshot)?;
            receive(link, dir, segment_bytes)
        })
    });
    fetched.map_err(failed)
}

fn receive(link: &TransferLink, dir: &Path, segment_bytes: u64) -> io::Result<FetchOutcome> {
    let encoded = match link.receive()? {
        SnapshotChunk::Metadata(encoded) => encoded,
        SnapshotChunk::Empty {
            cluster,
            heap_bytes,
        } => {
            return Ok(FetchOutcome::Empty {
                cluster,
                heap_bytes,
            });
        }
        SnapshotChunk::NotLeader(leader) => return Ok(FetchOutcome::NotLeader(leader)),
        SnapshotChunk::Failed(reason) => return Err(io::Error::other(reason)),
        SnapshotChunk::Bytes(_) => return Err(io::ErrorKind::InvalidData.into()),
    };
    let incoming_dir = prepare_incoming_dir(dir)?;
    let descriptor =
        CheckpointDescriptor::decode(&encoded, &incoming_dir).map_err(io::Error::other)?;
    let mut disk = RealDisk::new(&incoming_dir);
    let mut rest = Bytes::new();
    let mut receive_file = |file_ref: &plurix_store::CheckpointFileRef, path: &Path| {
        let mut file = File::create(path)?;
        let mut left = file_ref.bytes as usize;
        while left > 0 {
            if rest.is_empty() {
                rest = match link.receive()? {
                    SnapshotChunk::Bytes(bytes) => bytes,
                    SnapshotChunk::Failed(reason) => return Err(io::Error::other(reason)),
                    _ => return Err(io::ErrorKind::InvalidData.into()),
                };
            }
            let chunk = rest.split_to(left.min(rest.len()));
            file.write_all(&chunk)?;
            left -= chunk.len();
        }
        Ok(())
    };
    let imported = import_replica(
        &descriptor,
        &mut disk,
        segment_bytes,
        &mut receive_file,
        &mut |_, _| {},
    );
    imported.map_err(io::Error::other)?;
    drop(disk);
    let id = random_server_id().map_err(io::Error::other)?;
    install_snapshot(dir, id).map_err(io::Error::other)?;
    Ok(FetchOutcome::Installed)
}
