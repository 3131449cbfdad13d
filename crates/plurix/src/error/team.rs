//! Why a team cannot begin or go on.

use std::io;
use std::sync::Arc;

use plurix_net::{Address, ConnectError, NetError};
use plurix_protocol::team::Error as ProtocolError;
use plurix_wire::message::peer::TEAM_SIZE_MAX;
use plurix_wire::message::team_checkpoint::TeamCheckpointError;
use plurix_wire::{CommitNumber, Consistency, Rank};

/// Why a team cannot begin or go on.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum TeamError {
    /// A team has 1 to 64 stations with one worker at least.
    #[error("a team has 1 to {TEAM_SIZE_MAX} stations, with 1 worker at least")]
    InvalidSize,
    /// Others have made it of another size.
    #[error("the team has {found} stations, not {requested}; choose another name for another team")]
    SizeMismatch {
        /// As it is in the heap.
        found: u16,
        /// As it was asked for.
        requested: u16,
    },
    /// All its places are taken by stations that live.
    #[error(
        "all {0} ranks of the team are held by live stations; start no more than {0}, or use another \
         team name"
    )]
    Full(u16),
    /// Its stations have come to the end of the program.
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
    /// Somebody did not come.
    #[error("{0} of the team has not come; are all its stations started?")]
    JoinTimeout(Rank),
    /// This station cannot be reached.
    #[error("cannot listen for the others of the team: {0}")]
    Listen(Arc<dyn std::error::Error + Send + Sync>),
    /// Other stations of the team are on other machines.
    #[error(
        "this station listens for the others of its team at {0}, which those on other machines cannot \
         reach; choose an address of the network (listen)"
    )]
    UnreachableAddress(Address),
    /// The address is longer than the heap has room for.
    #[error("the address {0} is too long; choose a shorter one (listen)")]
    AddressTooLong(String),
    /// Another station cannot be reached.
    #[error("cannot reach another station of the team: {0}")]
    Connect(Arc<ConnectError>),
    /// The connection to another station broke.
    #[error("{rank} of the team is lost: {reason}")]
    PeerFailed {
        /// Who.
        rank: Rank,
        /// What happened.
        reason: Arc<str>,
    },
    /// The recovery line that the team went on from is gone, or this station is none of the living.
    #[error("the team's recovery line: {0}")]
    CheckpointLost(TeamCheckpointError),
    /// What stations have [logged](crate::team::TeamOptions::message_logging) does not bring the team to where this station's workers are.
    /// It forms anew, and they begin again.
    #[error("the team's logs do not lead to where this station's workers are, so they go back")]
    ReplayIncomplete,
    /// Very many teams have had recovery lines since this one.
    #[error(
        "the page server has forgotten how the team goes on from its recovery line {0}, since very many \
         other teams have had lines after it; choose another name, and it begins anew"
    )]
    CheckpointExpired(CommitNumber),
    /// What the recovery line holds beside its pages cannot be read.
    #[error("the team's recovery line {0} was left by another version; use that, or another name")]
    IncompatibleCheckpoint(CommitNumber),
    /// The process has no addresses left for the regions.
    #[error(
        "a team maps the heap of {0} bytes three times, more than this process may; raise `ulimit -v`, or \
         make a smaller heap (page-server --heap-bytes)"
    )]
    Reservation(u64),
    /// The kernel refuses to open or close memory.
    #[error("weak memory: {0}")]
    Memory(Arc<plurix_memory::Error>),
    /// Another station gave up, or broke the protocol.
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
    /// The options of a region make no sense.
    #[error("a region's unit is 4 KiB to 64 KiB, a power of two, and a turn is not empty")]
    InvalidRegion,
    /// There are more regions than a team can have.
    #[error("a team has {0} regions at most; put several arrays into one")]
    TooManyRegions(usize),
    /// Other stations would not see at once what is stored to a cell.
    #[error(
        "only regions with Consistency::Sequential or TotalStoreOrder have cells; this one is {0}"
    )]
    CellsUnsupported(Consistency),
    /// A worker uses a transactional region of a team that has others as well.
    #[error(
        "a phase cannot run again once others have seen what it wrote: where a team has other regions too, a \
         transactional one is used within Worker::atomically"
    )]
    OutsideAtomicSection,
    /// A step uses a transactional region, and changes something else.
    #[error(
        "a step with a transactional region may run again, so it changes nothing else: return what shall be \
         written elsewhere from Worker::atomically, and write it then"
    )]
    MixedAtomicSection,
    /// What a worker does with pages has no meaning where phases are transactions.
    #[error("{0}: not in a transactional team, whose workers use Worker::atomically")]
    UnsupportedInTransactions(&'static str),
    /// A worker of a transactional team meets others after it has written.
    #[error(
        "in a transactional phase others see what a worker writes when the phase has ended; let it end \
         before you meet them"
    )]
    SyncAfterWrite,
    /// A worker of a transactional team writes in the program's last phase.
    #[error(
        "the last phase of a transactional team writes nothing: write in the phase before, and return \
         `Turn::Next` from that"
    )]
    WriteInLastPhase,
    /// A worker meets others in the middle of a step.
    #[error("within Worker::atomically a worker reads and writes, and does nothing with others")]
    SyncInAtomicSection,
    /// The cluster declared this station failed, so it can no longer affect the team.
    #[error(
        "this station was declared failed because the page server did not hear from it in time; if \
         it was only slow, raise --failure-timeout"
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
    /// Others have made it of another number of workers.
    #[error("the team has {0} workers; choose another name for another team")]
    WorkerCountMismatch(usize),
    /// More stations cannot be joined from here.
    #[error("a transactional team needs a page server that its stations can reach by an address")]
    NoServerAddress,
    /// The program wants something in a heap, and there is none.
    #[error("threads of one process have regions, and no heap for anything else")]
    NoHeap,
    /// Workers did not do the same.
    #[error("the workers brought different things to a barrier; all must come to the same ones")]
    CollectiveMismatch,
    /// A worker of this station failed.
    #[error("another worker of this station has failed")]
    WorkerFailed,
    /// The program gave itself up with [`Worker::abort`](crate::team::Worker::abort).
    #[error("{0}")]
    Aborted(Arc<dyn std::error::Error + Send + Sync>),
}

impl TeamError {
    /// The page that a worker of this station has touched, if the team cannot go on because it is in no region.
    #[must_use]
    pub fn page_outside_regions(&self) -> Option<u64> {
        match self {
            Self::Protocol(ProtocolError::NoRegion(page)) => Some(page.0.into()),
            _ => None,
        }
    }

    /// Whether a station was lost, or something else that the next formation can do without.
    pub(crate) fn is_recoverable(&self) -> bool {
        matches!(
            self,
            Self::PeerFailed { .. }
                | Self::CheckpointLost(_)
                | Self::ReplayIncomplete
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
