//! Snapshot transfer to a page server that has no heap, or has fallen too far behind.
//!
//! The snapshot is the leader's latest checkpoint. The WAL records after it arrive through normal
//! replication.
//!
//! ```text
//!   follower ── RequestSnapshot ──► leader: moves the connection to a dedicated thread
//!            ◄── Metadata, then the bytes of each checkpoint file ──
//! ```

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use plurix_net::Connection;
use plurix_store::{CheckpointDescriptor, Part, install_snapshot, prepare_incoming_dir};
use plurix_wire::ClusterId;
use plurix_wire::message::replication::{SnapshotChunk, ToServer};
use tracing::warn;

use super::links::connect;
use super::startup::random_server_id;
use super::transfer_link::TransferLink;
use crate::{ServerError, ServerOptions, checkpoints, spawn, system_error};

/// Maximum number of bytes of a checkpoint file in one message.
const CHUNK_BYTES: usize = 1 << 20;
/// A transfer fails if the peer sends nothing for this long.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the WAL is retained after a snapshot has been sent, so that the receiver can request
/// the records that follow it.
const WAL_RETENTION: Duration = Duration::from_secs(10);

/// Counts the outgoing snapshot transfers, during which the WAL must be retained. The thread of
/// each transfer holds a clone of the `Arc`.
#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers(Arc<()>);

impl SnapshotTransfers {
    /// Returns whether a receiver may still need the WAL from an older checkpoint onward.
    pub(super) fn any_in_flight(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Spawns a thread that sends the latest checkpoint in `dir` over `connection`.
    pub(super) fn send(&self, connection: Connection, dir: &Path) {
        let in_flight = Arc::clone(&self.0);
        let dir = dir.to_owned();
        let work = move || {
            let sent = TransferLink::run(connection, PEER_TIMEOUT, |link| {
                send(link, &dir).inspect_err(|error| {
                    if error.kind() != io::ErrorKind::TimedOut {
                        let failed = SnapshotChunk::Failed(error.to_string());
                        let _ = link.send(&ToServer::Snapshot(failed));
                    }
                })?;
                link.wait_for_close()
            });
            if let Err(error) = sent {
                warn!(target: "plurix::server", %error, "failed to send a snapshot");
            }
            std::thread::sleep(WAL_RETENTION);
            drop(in_flight);
        };
        // A failure closes the connection, so the receiver tries again.
        let _ = spawn("plurix-copy", work);
    }
}

fn send(link: &TransferLink, dir: &Path) -> io::Result<()> {
    let inspector = checkpoints::inspect(dir).map_err(io::Error::other)?;
    if inspector.checkpoints().is_empty() {
        let empty = SnapshotChunk::Empty {
            cluster: inspector.cluster(),
            heap_bytes: inspector.heap_bytes(),
        };
        return link.send(&ToServer::Snapshot(empty));
    }
    let descriptor = inspector.describe(None).map_err(io::Error::other)?;
    // Open all files first, so that they remain readable if the checkpoint is pruned meanwhile.
    let paths = descriptor.files().map(|file| inspector.file_path(file.id));
    let files: Vec<File> = paths.map(File::open).collect::<io::Result<_>>()?;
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

/// The outcome of a snapshot request.
#[derive(Debug)]
pub(super) enum FetchOutcome {
    /// The snapshot has replaced the heap in the directory.
    Installed,
    /// The cluster has no checkpoint yet, so its whole heap is in the WAL. Contains the cluster id
    /// and the heap size in bytes.
    Empty(ClusterId, u64),
    /// The server is not the leader. Contains the leader's address, if known.
    NotLeader(Option<String>),
}

/// Fetches a snapshot from the page server at `address` and installs it in `options.dir`, replacing
/// any existing heap.
pub(super) fn fetch(address: &str, options: &ServerOptions) -> Result<FetchOutcome, ServerError> {
    let failed = system_error("cannot fetch a snapshot from another page server");
    let connected = connect(address, &options.credentials).map_err(io::Error::other);
    let fetched = connected.and_then(|connected| {
        TransferLink::run(connected.connection, PEER_TIMEOUT, |link| {
            link.send(&ToServer::RequestSnapshot)?;
            receive(link, &options.dir, options.segment_bytes)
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
        } => return Ok(FetchOutcome::Empty(cluster, heap_bytes)),
        SnapshotChunk::NotLeader(leader) => return Ok(FetchOutcome::NotLeader(leader)),
        SnapshotChunk::Failed(reason) => return Err(io::Error::other(reason)),
        SnapshotChunk::Bytes(_) => return Err(io::ErrorKind::InvalidData.into()),
    };
    let incoming_dir = prepare_incoming_dir(dir)?;
    let descriptor =
        CheckpointDescriptor::decode(&encoded, &incoming_dir).map_err(io::Error::other)?;
    let mut rest = Bytes::new();
    let receive_file = |part, path: &Path| {
        // A snapshot includes no shards, because the stores re-replicate them.
        let Part::File(info) = part else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        let mut file = plurix_sys::private::create(path)?;
        let mut left = info.bytes as usize;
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
    let is_replica = true;
    let imported = descriptor.import(
        &incoming_dir,
        segment_bytes,
        is_replica,
        receive_file,
        &mut |_, _| {},
    );
    imported.map_err(io::Error::other)?;
    let id = random_server_id().map_err(io::Error::other)?;
    install_snapshot(dir, id).map_err(io::Error::other)?;
    Ok(FetchOutcome::Installed)
}
