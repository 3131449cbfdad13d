//! The library's error types.

mod team;

use std::fmt;

use plurix_memory::AccessError;
pub use plurix_wire::message::SessionRejection;
use plurix_wire::{CommitNumber, Generation};

use plurix_net::ConnectError;
pub use team::TeamError;

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The library's error type. It is boxed so that the results of heap accesses fit in registers.
#[derive(thiserror::Error)]
#[error(transparent)]
pub struct Error(Box<ErrorKind>);

/// The kinds of [`Error`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The transaction must restart. Return this error from the closure, and the library runs the
    /// closure again.
    #[error("the transaction must restart; return this error from its closure")]
    Restart,
    /// The program aborted the transaction with [`Transaction::abort`](crate::Transaction::abort).
    #[error("the transaction was aborted: {0}")]
    Aborted(Box<dyn std::error::Error + Send + Sync>),
    /// The transaction did not run, because its station is unusable after abandoning a commit with
    /// an unknown outcome.
    #[error("the transaction was not run because its station is no longer usable; join again")]
    NotRun,
    /// A pointer is null.
    #[error("null pointer")]
    Null,
    /// A pointer is outside the heap.
    #[error("access of {length} bytes at {offset:#x} is outside the heap; the pointer is invalid")]
    OutOfBounds {
        /// Heap offset of the access.
        offset: u64,
        /// Length of the access, in bytes.
        length: u64,
    },
    /// A pointer is not aligned for its type.
    #[error("pointer {offset:#x} is not aligned to {align} bytes, as its type requires")]
    Misaligned {
        /// Heap offset of the access.
        offset: u64,
        /// Required alignment, in bytes.
        align: usize,
    },
    /// Two values that were borrowed mutably together overlap.
    #[error("the values at {first:#x} and {second:#x} overlap; borrow them one at a time")]
    Overlap {
        /// Heap offset of the first value.
        first: u64,
        /// Heap offset of the second value.
        second: u64,
    },
    /// The source and destination of a slice write have different lengths.
    #[error("cannot copy {found} elements into a heap slice of length {expected}")]
    LengthMismatch {
        /// Length of the slice in the heap.
        expected: usize,
        /// Length of the source slice.
        found: usize,
    },
    /// A string is too long for the type that stores it.
    #[error(
        "string of {bytes} bytes exceeds the limit of {limit}; shorten it or use a larger type"
    )]
    StringTooLong {
        /// Length of the string, in bytes.
        bytes: usize,
        /// Maximum length, in bytes.
        limit: usize,
    },
    /// Too many keys of a map have the same hash.
    #[error("{keys} keys of a map have the same hash; change the representation of the keys")]
    HashCollision {
        /// Number of colliding keys.
        keys: usize,
    },
    /// The heap has no free block that is large enough.
    #[error("out of heap memory: cannot allocate {bytes} bytes; free memory or use a larger heap")]
    OutOfMemory {
        /// Size of the failed allocation, in bytes.
        bytes: u64,
    },
    /// The pointer passed to `free` does not refer to an allocated block.
    #[error(
        "cannot free {offset:#x}: no allocated block of {bytes} bytes starts there (double free?)"
    )]
    InvalidFree {
        /// Heap offset of the pointer.
        offset: u64,
        /// Size of the pointer's target type, in bytes.
        bytes: u64,
    },
    /// A data structure in the heap is inconsistent because a program has overwritten it.
    #[error("corrupt {what} in the heap; a program wrote through an invalid pointer")]
    Corrupt {
        /// Name of the corrupt structure.
        what: &'static str,
    },
    /// The heap's format version is not supported by this release.
    #[error(
        "unsupported heap format {found}: expected {expected}; use the release that created the \
         heap"
    )]
    HeapFormat {
        /// Format version of the heap.
        found: u64,
        /// Format version that this release supports.
        expected: u64,
    },
    /// No root has this name.
    #[error("the heap has no root named '{0}'")]
    NoSuchRoot(String),
    /// A root name is empty or too long.
    #[error("invalid name '{name}': expected 1 to {limit} bytes")]
    InvalidName {
        /// The invalid name.
        name: String,
        /// Maximum length, in bytes.
        limit: usize,
    },
    /// A root, task or collection in the heap has a different type layout than this program
    /// expects.
    #[error(
        "layout of '{name}' in the heap does not match this program; it was created with other \
         types"
    )]
    LayoutMismatch {
        /// Name of the root or task, or the kind of collection.
        name: String,
    },
    /// A pending task's type is not registered in this program.
    #[error("task '{0}' is not registered in this program; call Station::register first")]
    NotRegistered(String),
    /// A task ended with an error.
    #[error("task '{name}' failed: {reason}")]
    TaskFailed {
        /// Name of the task type.
        name: String,
        /// The task's error message.
        reason: String,
    },
    /// A sink failed to accept an outbox entry.
    #[error("entry {number} of outbox '{outbox}' was not delivered: {source}")]
    NotDelivered {
        /// Name of the outbox.
        outbox: String,
        /// Number of the entry, which remains in the outbox.
        number: u64,
        /// The error that the sink returned.
        source: std::io::Error,
    },
    /// A sink has recorded more entries than were ever pushed to the outbox.
    #[error(
        "the sink of outbox '{outbox}' is at entry {last_number}, but only {pushed} were pushed; \
         it belongs to another heap, so use a new sink"
    )]
    SinkMismatch {
        /// Name of the outbox.
        outbox: String,
        /// Number of the last entry that the sink has recorded.
        last_number: u64,
        /// Number of entries ever pushed to the outbox.
        pushed: u64,
    },
    /// No commit has this number.
    #[error("{0} has not been committed; the number may be from another generation or heap")]
    NoSuchCommit(CommitNumber),
    /// The transaction's write set exceeds the commit size limit.
    #[error("the transaction wrote {bytes} bytes, but the limit is {limit}; split it up")]
    TooLarge {
        /// Size of the write set, in bytes.
        bytes: usize,
        /// Maximum size of a commit, in bytes.
        limit: usize,
    },
    /// The transaction's snapshot repeatedly expired from the page server's version store before
    /// the transaction had finished reading.
    #[error(
        "the transaction ran so long that its snapshot expired {tries} times; raise the page \
         server's --version-store-bytes or shorten the transaction"
    )]
    SnapshotTooOld {
        /// Number of attempts whose snapshot expired.
        tries: u32,
    },
    /// The transaction keeps conflicting because it takes longer than it may hold the priority
    /// token.
    #[error(
        "the transaction takes {milliseconds} ms and conflicted {tries} times despite the priority \
         token; shorten it or raise the page server's --token-max"
    )]
    TooLong {
        /// Duration of the last attempt, in milliseconds.
        milliseconds: u64,
        /// Number of attempts that conflicted despite the priority token.
        tries: u32,
    },
    /// A transaction timed out while waiting for a change to the data that it had read.
    #[error(
        "timed out after {seconds} s waiting for a change to the data that the transaction read"
    )]
    TimedOut {
        /// Time spent waiting, in seconds.
        seconds: f64,
    },
    /// A transaction tried to wait for a change without a timeout, but had not read anything.
    #[error(
        "the transaction would wait forever because it has read nothing; read the data to watch \
         first, or wait with a timeout"
    )]
    NothingToWaitFor,
    /// The page server could not take a checkpoint. The heap and earlier checkpoints are
    /// unaffected.
    #[error("checkpoint failed: {0}")]
    CheckpointFailed(String),
    /// The page server did not [discard](crate::Station::discard) memory in time.
    #[error("the page server did not release unused memory: {0}; try again later")]
    DiscardFailed(String),
    /// The page server's write-ahead log remained full for longer than
    /// [`Options::log_full_timeout`](crate::Options::log_full_timeout).
    #[error("the page server's log is full; free space on its disk and try again")]
    LogFull,
    /// The station was declared failed while its commit was in flight.
    #[error(
        "the station was declared failed during a commit; the transaction may or may not have \
         committed"
    )]
    OutcomeUnknown,
    /// The heap was rolled back after this station joined, and acknowledged commits were lost. This
    /// is reported whether or not the station had observed them.
    #[error("the heap was rolled back to {rollback_point} (generation {generation}); join again")]
    RolledBack {
        /// The new generation.
        generation: Generation,
        /// The commit to which the heap was rolled back.
        rollback_point: CommitNumber,
    },
    /// The page server rejected this station's session.
    #[error("the page server rejected this station: {0}")]
    Refused(SessionRejection),
    /// Connecting to the page server failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The page server was unreachable for longer than
    /// [`Options::connect_timeout`](crate::Options::connect_timeout).
    #[error("the page server has been unreachable for {seconds} s: {last_error}")]
    ServerUnreachable {
        /// Duration of the outage, in seconds.
        seconds: u64,
        /// The error of the last connection attempt.
        last_error: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The station cannot reserve enough address space for the heap.
    #[error(
        "cannot map a heap of {needed} bytes: only {available} are available; raise the address \
         space limit (ulimit -v) or use a smaller heap (page-server --heap-bytes)"
    )]
    Reservation {
        /// Address space that could be reserved, in bytes.
        available: u64,
        /// Size of the heap, in bytes.
        needed: u64,
    },
    /// An index range is out of bounds for a region.
    #[error("range {start}..{end} is out of bounds for a region of length {len}")]
    OutOfRegion {
        /// Start of the range.
        start: usize,
        /// End of the range (exclusive).
        end: usize,
        /// Number of elements in the region.
        len: usize,
    },
    /// Another worker of this station has borrowed an overlapping slice.
    #[error(transparent)]
    AlreadyBorrowed(AccessError),
    /// A team cannot start or continue.
    #[error(transparent)]
    Team(Box<TeamError>),
    /// The operating system failed to provide a resource such as memory or a thread.
    #[error("system error: {0}")]
    System(Box<dyn std::error::Error + Send + Sync>),
    /// The program interrupted the station.
    #[error("interrupted")]
    Interrupted,
}

impl ErrorKind {
    pub(crate) fn system(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::System(Box::new(error))
    }
}

impl Error {
    /// Returns the kind of error.
    #[must_use]
    pub fn kind(&self) -> &ErrorKind {
        &self.0
    }

    /// Converts the error into its kind.
    #[must_use]
    pub fn into_kind(self) -> ErrorKind {
        *self.0
    }

    /// Returns the cause, if this is the error of a team.
    pub(crate) fn team(&self) -> Option<&TeamError> {
        match self.kind() {
            ErrorKind::Team(cause) => Some(cause),
            _ => None,
        }
    }

    /// Converts an invalid-pointer error, caused by following a link inside the structure `what`,
    /// into a corruption error.
    #[cold]
    #[inline(never)]
    fn into_corruption(self, what: &'static str) -> Self {
        use ErrorKind::{InvalidFree, Misaligned, Null, OutOfBounds};
        match self.kind() {
            Null | OutOfBounds { .. } | Misaligned { .. } | InvalidFree { .. } => corrupt(what),
            _ => self,
        }
    }
}

/// Whether an error is caused by the state of the station rather than by the work that it was
/// doing.
pub(crate) fn is_station_error(kind: &ErrorKind) -> bool {
    if let ErrorKind::Team(reason) = kind {
        return matches!(**reason, TeamError::Fenced | TeamError::Excluded { .. });
    }
    matches!(
        kind,
        ErrorKind::OutcomeUnknown
            | ErrorKind::NotRun
            | ErrorKind::RolledBack { .. }
            | ErrorKind::Refused(_)
            | ErrorKind::Connect(_)
            | ErrorKind::ServerUnreachable { .. }
            | ErrorKind::LogFull
            | ErrorKind::System(_)
            | ErrorKind::Interrupted
    )
}

/// Whether a station cannot open its endpoint or use the address of another member.
pub(crate) fn is_address_error(error: &Error) -> bool {
    use TeamError::{Connect, Listen, UnreachableAddress};
    let reason = error.team();
    matches!(reason, Some(Connect(_) | Listen(_) | UnreachableAddress(_)))
}

/// Whether a team cannot read its checkpoint. The work must not be recorded as failed, because it
/// can resume when the missing page servers return, or with the version that wrote the checkpoint.
pub(crate) fn is_checkpoint_unavailable(error: &Error) -> bool {
    use TeamError::{CheckpointUnavailable, IncompatibleCheckpoint};
    matches!(
        error.team(),
        Some(CheckpointUnavailable(_) | IncompatibleCheckpoint(_))
    )
}

impl<K: Into<ErrorKind>> From<K> for Error {
    // Inlining this would make fallible callers too large to be inlined themselves.
    #[cold]
    #[inline(never)]
    fn from(kind: K) -> Self {
        Self(Box::new(kind.into()))
    }
}

/// Reports failures as corruption, for code that follows links or computes with values from the
/// heap.
pub(crate) trait OrCorrupt<T> {
    /// Turns `None` or an invalid-pointer error into a corruption error for the structure `what`,
    /// since the caller did not supply the bad value.
    fn or_corrupt(self, what: &'static str) -> Result<T>;
}

impl<T> OrCorrupt<T> for Result<T> {
    #[inline]
    fn or_corrupt(self, what: &'static str) -> Self {
        self.map_err(|error| error.into_corruption(what))
    }
}

impl<T> OrCorrupt<T> for Option<T> {
    #[inline]
    fn or_corrupt(self, what: &'static str) -> Result<T> {
        self.ok_or_else(|| corrupt(what))
    }
}

/// Creates the error for an inconsistency in the structure `what`.
#[cold]
#[inline(never)]
pub(crate) fn corrupt(what: &'static str) -> Error {
    ErrorKind::Corrupt { what }.into()
}

/// Fails with the error for an inconsistency in the structure `what` if `is_corrupt` holds.
#[inline]
pub(crate) fn corrupt_if(is_corrupt: bool, what: &'static str) -> Result<()> {
    if is_corrupt {
        return Err(corrupt(what));
    }
    Ok(())
}

impl From<AccessError> for ErrorKind {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::OutOfBounds { offset, length } => Self::OutOfBounds { offset, length },
            AccessError::Misaligned { offset, align } => Self::Misaligned { offset, align },
            AccessError::Overlap { first, second } => Self::Overlap { first, second },
            borrowed @ AccessError::AlreadyBorrowed { .. } => Self::AlreadyBorrowed(borrowed),
            // Missing pages are fetched before an access error reaches this point.
            _ => Self::Restart,
        }
    }
}

impl From<plurix_checkpoint::Error> for ErrorKind {
    fn from(error: plurix_checkpoint::Error) -> Self {
        TeamError::from(error).into()
    }
}

impl From<TeamError> for ErrorKind {
    fn from(error: TeamError) -> Self {
        Self::Team(Box::new(error))
    }
}

/// Prints the message, because `Debug` is what a user sees when `main` returns the error.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
