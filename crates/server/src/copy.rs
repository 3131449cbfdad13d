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
use plurix_store::{Description, RealDisk, adopt, copy_heap, incoming};
use plurix_wire::ClusterId;
use plurix_wire::message::replication::{HeapPart, ToServer};
use tracing::warn;

use super::among::draw_id;
use super::others::reach;
use super::transfer_link::TransferLink;
use super::{ServerError, checkpoints, system};

/// Bytes of an image sent at a time.
const PART_BYTES: usize = 1 << 20;
/// A server that says nothing for so long is given up.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The log behind a checkpoint is kept for so long after its copy was sent, until the new server has asked for it.
const GRACE: Duration = Duration::from_secs(10);

/// Copies under way, for whose sake the log is kept.
#[derive(Debug, Clone, Default)]
pub(super) struct Copies(Arc<AtomicUsize>);

impl Copies {
    /// Whether somebody needs the log from an older checkpoint on.
    pub(super) fn are_under_way(&self) -> bool {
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
        let of_thread = Arc::clone(&count);
        let work = move || {
            let sent = TransferLink::run(connection, SILENCE_MAX, |link| {
                send(link, &dir, cluster, heap_bytes).inspect_err(|error| {
                    if error.kind() != io::ErrorKind::TimedOut {
                        let _ = link.send(&ToServer::Heap(HeapPart::Failed(error.to_string())));
                    }
                })?;
                link.wait_for_close()
            });
            if let Err(error) = sent {
                warn!(target: "plurix::server", %error, "a copy of the heap was not sent");
            }
            std::thread::sleep(GRACE);
            of_thread.fetch_sub(1, Ordering::AcqRel);
        };
        let thread = std::thread::Builder::new().name("plurix-copy".to_owned());
        if thread.spawn(work).is_err() {
            count.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

fn send(link: &TransferLink, dir: &Path, cluster: ClusterId, heap_bytes: u64) -> io::Result<()> {
    let found = checkpoints::inspect(dir).map_err(io::Error::other)?;
    if found.checkpoints().is_empty() {
        let empty = HeapPart::Empty {
            cluster,
            heap_bytes,
        };
        return link.send(&ToServer::Heap(empty));
    }
    let description = found.describe(None).map_err(io::Error::other)?;
    // What is open stays, if the checkpoint is removed meanwhile.
    let images = description
        .images()
        .map(|it| File::open(found.image_path(it.id)));
    let images: Vec<File> = images.collect::<io::Result<_>>()?;
    let encoded = HeapPart::Description(description.encode().into());
    link.send(&ToServer::Heap(encoded))?;
    for mut image in images {
        loop {
            let mut part = vec![0; PART_BYTES];
            let count = image.read(&mut part)?;
            part.truncate(count);
            if part.is_empty() {
                break;
            }
            let part = ToServer::Heap(HeapPart::Bytes(part.into()));
            link.send(&part)?;
        }
    }
    Ok(())
}

/// What came of asking for a copy.
#[derive(Debug)]
pub(super) enum Fetched {
    /// The heap in the directory is that of the cluster now.
    Copied,
    /// The cluster has no checkpoint yet: all is in the log.
    Empty { cluster: ClusterId, heap_bytes: u64 },
    /// This server leads, as far as the one that was asked knows.
    Elsewhere(Option<String>),
}

/// Puts a copy of the heap that the page server at `address` has into `dir`, in the place of what is there.
pub(super) fn fetch(
    address: &str,
    credentials: &Credentials,
    dir: &Path,
    segment_bytes: u64,
) -> Result<Fetched, ServerError> {
    let failed = system("cannot copy the heap of another page server");
    let connected = reach(address, credentials, None).map_err(io::Error::other);
    let fetched = connected.and_then(|connected| {
        TransferLink::run(connected.connection, SILENCE_MAX, |link| {
            link.send(&ToServer::WantHeap)?;
            take(link, dir, segment_bytes)
        })
    });
    fetched.map_err(failed)
}

fn take(link: &TransferLink, dir: &Path, segment_bytes: u64) -> io::Result<Fetched> {
    let encoded = match link.receive()? {
        HeapPart::Description(encoded) => encoded,
        HeapPart::Empty {
            cluster,
            heap_bytes,
        } => {
            return Ok(Fetched::Empty {
                cluster,
                heap_bytes,
            });
        }
        HeapPart::Elsewhere(leader) => return Ok(Fetched::Elsewhere(leader)),
        HeapPart::Failed(why) => return Err(io::Error::other(why)),
        HeapPart::Bytes(_) => return Err(io::ErrorKind::InvalidData.into()),
    };
    let copy = incoming(dir)?;
    let description = Description::decode(&encoded, &copy).map_err(io::Error::other)?;
    let mut disk = RealDisk::new(&copy);
    let mut rest = Bytes::new();
    let mut bring = |image: &plurix_store::ImageCopy, path: &Path| {
        let mut file = File::create(path)?;
        let mut left = image.bytes as usize;
        while left > 0 {
            if rest.is_empty() {
                rest = match link.receive()? {
                    HeapPart::Bytes(bytes) => bytes,
                    HeapPart::Failed(why) => return Err(io::Error::other(why)),
                    _ => return Err(io::ErrorKind::InvalidData.into()),
                };
            }
            let part = rest.split_to(left.min(rest.len()));
            file.write_all(&part)?;
            left -= part.len();
        }
        Ok(())
    };
    let copied = copy_heap(
        &description,
        &mut disk,
        segment_bytes,
        &mut bring,
        &mut |_, _| {},
    );
    copied.map_err(io::Error::other)?;
    drop(disk);
    let id = draw_id().map_err(io::Error::other)?;
    adopt(dir, id).map_err(io::Error::other)?;
    Ok(Fetched::Copied)
}
