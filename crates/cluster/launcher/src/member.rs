//! The members of a job, which are its stations and page servers, and what happens to them.

use std::fmt;

use plurix_jobs::Obstacle;
use serde::{Deserialize, Serialize};

/// Exit code of a member that would fail again if it were restarted on the same host.
pub const EXIT_FATAL: u8 = 3;

/// The number of a page server that is not replicated.
pub(crate) const STANDALONE_SERVER: u32 = 0;

/// Identifies a member of a run. The id stays the same when its process is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberId {
    /// A page server. Replicas are numbered from 1, and a standalone server is 0.
    Server(u32),
    /// A station, numbered from 1.
    Station(u32),
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(STANDALONE_SERVER) => f.write_str("page server"),
            Self::Server(number) => write!(f, "page server {number}"),
            Self::Station(number) => write!(f, "station {number}"),
        }
    }
}

impl MemberId {
    /// Whether the member is a voting or store-only page server.
    pub fn is_server(self) -> bool {
        matches!(self, Self::Server(_))
    }

    pub(crate) fn number(self) -> u32 {
        let (Self::Server(number) | Self::Station(number)) = self;
        number
    }
}

/// An event in the life of a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Report {
    /// A process with this id has started.
    Started(i32),
    /// The process has printed a line that is not an [`Alert`].
    Line(String),
    /// The process has failed.
    Failed(ExitCause),
    /// The process has exited during a shutdown.
    Stopped,
}

/// A line of JSON with which a member asks its launcher for a decision.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Alert {
    /// The member or one of its worker processes has received a stop signal.
    Signaled,
    /// The station cannot run the job. The text explains why.
    Blocked(Obstacle, String),
}

/// Why the process of a member has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ExitCause {
    #[error("exit code {0}")]
    Code(i32),
    #[error("signal {0}")]
    Signal(i32),
    /// A stop signal arrived before the process had installed its handler.
    #[error("signal {0}")]
    StopSignal(i32),
    #[error("killed, signal 9")]
    Killed,
    /// The process was killed by a [`Fault`].
    #[error("killed, signal 9")]
    Injected,
    /// The text names the memory limit.
    #[error("{0}")]
    OutOfMemory(String),
    #[error("declared failed")]
    Unresponsive,
    #[error("host {0} failed; restarting")]
    HostLost(String),
    #[error("unknown exit status")]
    Unknown,
}

/// Why an agent cannot do its part of a job.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Failure {
    /// The error message of the agent or of a page server.
    #[error("{0}")]
    Error(String),
    /// The member has exited with [`EXIT_FATAL`] and this message.
    #[error("{0}: {1}")]
    Fatal(MemberId, String),
    #[error("{0} failed {1} times in a row; last error: {2}")]
    CrashLoop(MemberId, u32, String),
    #[error(
        "{0} was killed {1} times ({2}); provide more memory, or use a smaller problem or more \
         hosts"
    )]
    OutOfMemory(MemberId, u32, ExitCause),
    #[error(
        "a page server did not confirm its final backup; check the latest backup with 'plurix \
         restore --list'"
    )]
    BackupUnconfirmed,
}

/// A fault that an agent injects into a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// Send SIGKILL.
    Kill,
    /// Kill a page server, and delete its data directory before it restarts.
    LoseDisk,
    /// Send SIGSTOP.
    Suspend,
    /// Send SIGCONT.
    Resume,
}
