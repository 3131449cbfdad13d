//! Errors of teams.

use std::io;
use std::sync::Arc;

use plurix_net::{Address, ConnectError, NetError};
use plurix_protocol::team::{Error as ProtocolError, InvalidSetting};
use plurix_wire::message::peer::TEAM_SIZE_MAX;
use plurix_wire::message::team_checkpoint::TeamCheckpointError;
use plurix_wire::{CommitNumber, Consistency, Rank};
use rustix::io::Errno;

/// The reason why a team cannot start or continue.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum TeamError {
    /// The team does not have 1 to 1,024 stations and at least one worker.
    #[error("invalid team size: expected 1 to {TEAM_SIZE_MAX} stations and at least 1 worker")]
    InvalidSize,
    /// A [tuning parameter](crate::team::TeamOptions::tuning) is outside its valid range.
    #[error(transparent)]
    InvalidSetting(InvalidSetting),
    /// Two [`TeamOptions`](crate::team::TeamOptions) cannot be combined. The message names them by
    /// their command-line spelling.
    #[error("{0}")]
    IncompatibleOptions(&'static str),
    /// A team with this name has a different number of stations, and some of them are alive.
    #[error(
        "the team is running with {found} stations, not {requested}; stop its stations first, or \
         use another team name"
    )]
    SizeMismatch {
        /// Number of stations in the existing team.
        found: u16,
        /// Number of stations requested.
        requested: u16,
    },
    /// All ranks of the team are held by live stations.
    #[error(
        "all {0} ranks of the team are held by live stations; start no more than {0}, or use \
         another team name"
    )]
    Full(u16),
    /// The team has already run its program to completion.
    #[error("the team has already finished; to run it again, call plurix::team::remove first")]
    Finished,
    /// The named team cannot be removed or run again, because live stations are still in it.
    #[error("team '{0}' is still in use; wait for its stations to finish, or stop them")]
    InUse(String),
    /// The named team has an unfinished run with another
    /// [fingerprint](crate::team::TeamOptions::fingerprint).
    #[error(
        "team '{0}' has an unfinished run with a different program, arguments or input; repeat the \
         original command to resume it, or start over with another heap or team name, or after \
         plurix::team::remove (TeamOptions::fingerprint defines what is compared)"
    )]
    FingerprintMismatch(String),
    /// The processes of a job passed different programs to [`launch`](crate::team::launch()).
    #[error(
        "the processes of this job passed different values to launch; the Debug output of the \
         program must be the same on every host and after every restart, so check for an input \
         file that differs or has changed, a random seed, a clock or a HashMap"
    )]
    InputMismatch,
    /// [`launch`](crate::team::launch()) cannot run in this process, for the given reason.
    #[error("cannot launch the team: {0}")]
    Launch(String),
    /// A job has printed more than this many MiB.
    #[error("the job has printed more than {0} MiB; write large results to a file")]
    TooMuchOutput(u64),
    /// The station of this rank did not join in time.
    #[error(
        "timed out waiting for {0} of the team; check that all of its stations have been started"
    )]
    JoinTimeout(Rank),
    /// This station cannot listen for connections from its peers.
    #[error("cannot listen for the other stations of the team: {0}")]
    Listen(Arc<dyn std::error::Error + Send + Sync>),
    /// This station listens on a host-local address, but the team spans several hosts.
    #[error(
        "this station listens at {0}, which team members on other hosts cannot reach; set the \
         listen option to a network address"
    )]
    UnreachableAddress(Address),
    /// This station's listen address is too long to be stored in the team's record in the heap.
    #[error("the address {0} is too long; set the listen option to a shorter one")]
    AddressTooLong(String),
    /// Another station cannot be reached.
    #[error("cannot reach another station of the team: {0}")]
    Connect(Arc<ConnectError>),
    /// The connection to another station broke.
    #[error("lost the connection to {rank} of the team: {reason}")]
    PeerFailed {
        /// Rank of the other station.
        rank: Rank,
        /// Description of the connection error.
        reason: Arc<str>,
    },
    /// The page server no longer has the checkpoint from which the team resumed, or has removed
    /// this station from the cluster.
    #[error("the page server rejected the team's checkpoint request: {0}")]
    CheckpointLost(TeamCheckpointError),
    /// Replaying the [message logs](crate::team::TeamOptions::message_logging) does not reach the
    /// state of this station's workers. The team re-forms and the workers roll back.
    #[error("the message logs do not reach the state of this station's workers, so they roll back")]
    ReplayIncomplete,
    /// The team cannot read all shards of its checkpoint. Nothing has been deleted, so the team
    /// resumes if it is started again when the shards are available.
    #[error(
        "{prefix}: {0}; start the missing page servers with their data directories or check the \
         network, and run the team again if it has ended; if the disks are lost, restore a backup",
        prefix = Self::CHECKPOINT_UNAVAILABLE
    )]
    CheckpointUnavailable(TeamCheckpointError),
    /// The metadata of the team's checkpoint cannot be decoded.
    #[error(
        "{prefix}: checkpoint {0} was written by another version of Plurix; finish the run with \
         that version, or start over in a new directory or under another team name",
        prefix = Self::CHECKPOINT_UNAVAILABLE
    )]
    IncompatibleCheckpoint(CommitNumber),
    /// The process does not have enough address space for the team's mappings of the heap.
    #[error(
        "not enough address space to map the heap of {0} bytes three times, as a team requires; \
         raise `ulimit -v` or use a smaller heap (page-server --heap-bytes)"
    )]
    Reservation(u64),
    /// The kernel failed to map memory or to change its protection.
    #[error("cannot map or protect the team's memory: {0}")]
    Memory(Arc<plurix_memory::Error>),
    /// Another station aborted or violated the protocol.
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
    /// A region's block size, in bytes, is not supported.
    #[error("invalid block size {0}: expected a power of two from 4 KiB to 64 KiB")]
    InvalidBlockSize(usize),
    /// A region's [cyclic placement](crate::team::Placement::Cyclic) has stripes of zero pages.
    #[error("invalid placement Cyclic(0): expected at least 1 page per stripe")]
    EmptyStripe,
    /// The team has more regions than the maximum.
    #[error("a team can have at most {0} regions; combine several arrays into one region")]
    TooManyRegions(usize),
    /// Cells were used in a region whose consistency model does not make stores visible without
    /// synchronization.
    #[error("cells require Consistency::Sequential, but this region is {0}")]
    CellsUnsupported(Consistency),
    /// In a team with mixed consistency models, a worker accessed a transactional region outside an
    /// atomic section.
    #[error(
        "transactional region accessed outside Worker::atomically; this is not allowed in a team \
         that also has other regions, because its phases cannot be restarted"
    )]
    OutsideAtomicSection,
    /// A team with mixed consistency models used the lock number that its atomic sections need.
    #[error("lock {0} is reserved in a team that has transactional regions; use another number")]
    ReservedLock(u32),
    /// The named operation is not available in a transactional team.
    #[error("{0} is not supported in a transactional team; use Worker::atomically")]
    UnsupportedInTransactions(&'static str),
    /// A worker of a transactional team synchronized with other workers after writing in the same
    /// phase.
    #[error(
        "cannot synchronize after a write in a transactional phase, because writes become visible \
         only when the phase ends; end the phase first"
    )]
    SyncAfterWrite,
    /// A worker of a transactional team wrote in the program's last phase.
    #[error(
        "the last phase of a transactional team must not write; write in an earlier phase that \
         returns `Phase::Continue`"
    )]
    WriteInLastPhase,
    /// A worker synchronized with other workers inside an atomic section.
    #[error("cannot synchronize with other workers inside Worker::atomically")]
    SyncInAtomicSection,
    /// The cluster declared this station failed, so it can no longer affect the team.
    #[error(
        "this station was declared failed because its heartbeats did not reach the page server in \
         time; if it was only slow, raise --failure-timeout"
    )]
    Fenced,
    /// This station cannot reach another station of the team although both reach the page server.
    /// It has left the cluster, so that the team can continue without it.
    #[error(
        "host {host} is excluded from the team because it cannot reach host {peer}, although both \
         reach the page server; check the network and the firewall between the two hosts"
    )]
    Excluded {
        /// The host of this station.
        host: Arc<str>,
        /// The host that it cannot reach.
        peer: Arc<str>,
    },
    /// The team failed again immediately after each of many restarts.
    #[error(
        "the team was restarted {restarts} times in a row without progress; the last cause: {last}"
    )]
    RestartLimit {
        /// Number of consecutive restarts.
        restarts: u32,
        /// The error that caused the last restart.
        last: Arc<str>,
    },
    /// A team with this name already exists and has a different number of workers.
    #[error("the team already exists with {0} workers; use another team name")]
    WorkerCountMismatch(usize),
    /// The team needs additional sessions, but this station did not join through a page server
    /// address.
    #[error("a transactional team requires a station that joined through a page server address")]
    NoServerAddress,
    /// The workers called different collective operations at the same barrier.
    #[error(
        "mismatched collective operation; all workers must make the same calls in the same order"
    )]
    CollectiveMismatch,
    /// A worker has lost its [external state](crate::team::ExternalState), for the given reason.
    /// When a phase returns this error, the team rolls back to its latest checkpoint. On plain
    /// threads, which take no checkpoints, the program ends.
    #[error("a worker has lost its external state: {0}")]
    ExternalStateLost(Arc<dyn std::error::Error + Send + Sync>),
    /// This host lacks something that the program needs, such as a device. A job continues on
    /// other hosts, or stops and can be resumed once the cause has been removed.
    #[error("{0}")]
    UnsuitableHost(Arc<dyn std::error::Error + Send + Sync>),
    /// The worker has no [external state](crate::team::ExternalState) of the named type.
    #[error("the worker has no external state of type {0}; register it in Program::restore")]
    ExternalStateMissing(&'static str),
    /// The [external state](crate::team::ExternalState) of the named type is already borrowed.
    #[error("the external state {0} is already borrowed; drop the earlier borrow first")]
    ExternalStateBorrowed(&'static str),
    /// A worker of this station failed.
    #[error("another worker of this station has failed")]
    WorkerFailed,
    /// The program aborted with [`Worker::abort`](crate::team::Worker::abort).
    #[error("{}{}", .0, bad_address_hint(&**.0))]
    Aborted(Arc<dyn std::error::Error + Send + Sync>),
}

/// Returns an explanation if `EFAULT` is the cause of `error`. In safe code, that only happens when
/// a system call accesses a protected page of a region.
fn bad_address_hint(error: &(dyn std::error::Error + 'static)) -> &'static str {
    let is_efault = std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| Errno::from_io_error(error) == Some(Errno::FAULT));
    if is_efault {
        ": a system call cannot fetch the pages of a region; copy the data through a private buffer"
    } else {
        ""
    }
}

impl TeamError {
    const CHECKPOINT_UNAVAILABLE: &'static str = "cannot resume the team from its checkpoint";

    /// Whether the team can recover from this error, such as a station failure, by starting a new
    /// membership epoch.
    pub(crate) fn is_recoverable(&self) -> bool {
        matches!(
            self,
            Self::PeerFailed { .. }
                | Self::CheckpointLost(_)
                | Self::ReplayIncomplete
                | Self::ExternalStateLost(_)
                | Self::Protocol(ProtocolError::Diverged { .. })
        )
    }

    pub(crate) fn peer_failed(rank: Rank, source: &NetError) -> Self {
        let reason = source.to_string().into();
        Self::PeerFailed { rank, reason }
    }
}

impl From<io::Error> for TeamError {
    fn from(error: io::Error) -> Self {
        Self::Listen(Arc::new(error))
    }
}

impl From<plurix_checkpoint::Error> for TeamError {
    fn from(error: plurix_checkpoint::Error) -> Self {
        match error {
            plurix_checkpoint::Error::Connect(error) => Self::Connect(Arc::new(error)),
            plurix_checkpoint::Error::Lost(reason) => Self::CheckpointLost(reason),
            plurix_checkpoint::Error::Unavailable(reason) => Self::CheckpointUnavailable(reason),
        }
    }
}
