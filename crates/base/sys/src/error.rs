//! The error type of mapped files and rings.

use std::io;

/// Failure to map or share memory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file could not be mapped.
    #[error("cannot map {bytes} bytes of a file; check `ulimit -v` and the file's open mode")]
    MapFile {
        /// The requested length in bytes.
        bytes: u64,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The file is shorter than the requested mapping. Accessing the excess would raise `SIGBUS`.
    #[error("cannot map {requested} bytes of a {actual}-byte file; allocate its blocks first")]
    FileTooShort {
        /// The requested length in bytes.
        requested: u64,
        /// The file's length, in bytes.
        actual: u64,
    },
    /// Shared memory could not be created, or the memory offered by a peer is unsafe to map.
    #[error("cannot share {bytes} bytes of memory with a peer on this host")]
    Share {
        /// The requested length in bytes.
        bytes: u64,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The peer wrote an invalid head or tail position to a shared-memory ring.
    #[error("the peer corrupted the shared-memory ring buffer")]
    CorruptRing,
}
