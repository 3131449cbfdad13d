//! Transactional outboxes, through which transactions produce output outside the heap.
//!
//! A transaction's closure may run several times, so it must not perform I/O. Instead it
//! [pushes](Outbox::push) an entry to an outbox in the heap. If the transaction commits, the entry
//! exists exactly once and has a permanent sequence number; otherwise it never existed. A
//! *deliverer* passes the entries to a sink in order, once they are durable:
//!
//! ```text
//!  transactions            heap                          deliverer
//!   push ------>  [17][18][19][20]  --read at a snapshot--> wait until it is durable
//!                                                             |
//!                 [19][20]         <--remove through 18----- sink accepted 17, 18
//! ```
//!
//! ```
//! # let mut cluster = plurix::Cluster::local(1)?;
//! # let station = &mut cluster.stations()[0];
//! station.transaction(|tx| tx.outbox("receipts")?.push(b"paid 30"))?;
//! let mut delivered = Vec::new();
//! station.deliver("receipts", |entry| {
//!     delivered.push((entry.number, entry.content.clone()));
//!     Ok(())
//! })?;
//! assert_eq!(delivered, [(1, b"paid 30".to_vec())]);
//! # Ok::<_, plurix::Error>(())
//! ```
//!
//! **Guarantees.** Entries are numbered 1, 2, 3, … in commit order, and are delivered in that order
//! *at least once*. In both durability modes, an entry is delivered only after its commit would
//! survive a power failure on the page server's machine. If the deliverer fails after the sink has
//! accepted an entry but before the entry is removed, the next deliverer delivers it again with the
//! same number. A sink that records the number of its last entry can therefore provide
//! *exactly-once* delivery. [`Journal`] does so, and [`Printer`] comes close.
//!
//! **Conflicts.** Concurrent pushes to one outbox conflict, because the gap-free numbering is a
//! shared counter. If the order between stations does not matter, give each station its own outbox.
//! Pushes rarely conflict with delivery: only in the allocator, where delivery frees up to 256
//! entries at a time, and on the cache line of the last entry, where the deliverer is the one that
//! restarts.

mod deliver;
mod journal;
mod printer;
mod queue;

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plurix_sys::LockedFile;
use plurix_wire::envelope::Format;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

pub use deliver::Delivery;
pub use journal::Journal;
pub use printer::Printer;
pub use queue::Outbox;

/// An entry of an outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The entry's permanent sequence number. Numbers start at 1 in each outbox and have no gaps.
    pub number: u64,
    /// The bytes that were pushed.
    pub content: Vec<u8>,
}

/// The destination of outbox entries. Any closure that takes an [`Entry`] is a stateless sink.
pub trait Sink {
    /// The number of the last entry that the sink has recorded. Entries up to this number are not
    /// offered again. Zero if the sink is empty or stateless.
    fn last_number(&self) -> u64 {
        0
    }

    /// Processes an entry. Entries arrive in order, but may be repeated after a failure.
    ///
    /// # Errors
    /// An error ends the delivery, and the entry remains in the outbox.
    fn accept(&mut self, entry: &Entry) -> io::Result<()>;

    /// Called before the accepted entries are removed from the heap. A sink that must survive a
    /// power failure flushes them to disk here.
    ///
    /// # Errors
    /// After an error, the entries accepted since the previous call remain in the outbox.
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<F: FnMut(&Entry) -> io::Result<()>> Sink for F {
    fn accept(&mut self, entry: &Entry) -> io::Result<()> {
        self(entry)
    }
}

/// Opens or creates a sink's file and locks it until it is closed. `in_use` completes the error
/// message for a file that is already locked.
fn open_locked(path: &Path, in_use: &str) -> io::Result<LockedFile> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(false);
    let file = options.open(path)?;
    let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
    locked.map_err(|errno| {
        let path = path.display();
        let message = match errno {
            Errno::WOULDBLOCK => format!("{path} {in_use}"),
            _ => format!("cannot lock {path} ({errno}); use a file system that supports flock"),
        };
        io::Error::new(io::Error::from(errno).kind(), message)
    })?;
    Ok(LockedFile(file))
}

/// Checks the envelope of a sink's `file`, or writes it to a new one. Returns the payload's offset.
fn ensure_envelope(file: &File, path: &Path, format: Format) -> io::Result<u64> {
    let (header, mut found) = (format.wrap(&[]), Vec::new());
    file.take(2 * header.len() as u64).read_to_end(&mut found)?;
    // A crash during the file's creation can leave a part of the header, or zeros.
    if header.starts_with(&found) || found == vec![0; header.len()] {
        file.write_all_at(&header, 0)?;
        file.sync_all()?;
    } else if let Err(error) = format.payload(&found) {
        let message = format!("cannot use {}: {error}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(header.len() as u64)
}
