//! The reasons for which a station gives up its workers of a job that can still continue.

use plurix::team::job::{EXIT_EXCLUDED, EXIT_NO_CHECKPOINT, EXIT_UNSUITABLE};
use serde::{Deserialize, Serialize};

/// What keeps a job from running on a host. Worker slots store the discriminant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// The worker has failed on this host, and another host may succeed.
    Excluded = 1,
    /// This host lacks something that the program needs, such as a device.
    UnsuitableHost = 2,
    /// No other host has taken the job over.
    NoHost = 3,
    /// The job's checkpoint cannot be read.
    CheckpointUnavailable = 4,
    /// Like [`NoHost`](Self::NoHost), because of the CPU or the kernel of this host.
    NoSuitableHost = 5,
}

impl Obstacle {
    /// Returns the obstacle that a worker process reports by exiting with `code`.
    #[must_use]
    pub fn of_exit(code: i32) -> Option<Self> {
        match code {
            EXIT_EXCLUDED => Some(Self::Excluded),
            EXIT_UNSUITABLE => Some(Self::UnsuitableHost),
            EXIT_NO_CHECKPOINT => Some(Self::CheckpointUnavailable),
            _ => None,
        }
    }

    /// Returns the obstacle of an unmodified job whose worker has reported this one. Such a job has
    /// one worker that moves between hosts, so what matters is whether it `has_other_host`.
    pub(crate) fn of_unmodified_job(self, has_other_host: bool) -> Self {
        match self {
            Self::CheckpointUnavailable => self,
            _ if has_other_host => Self::Excluded,
            Self::UnsuitableHost => Self::NoSuitableHost,
            _ => Self::NoHost,
        }
    }

    /// Returns a message for the user that includes the worker's `reason`.
    #[must_use]
    pub fn describe(self, reason: &str) -> String {
        match self {
            Self::UnsuitableHost => format!("this host cannot run the program: {reason}"),
            Self::NoHost | Self::NoSuitableHost => format!("the job cannot continue: {reason}"),
            Self::Excluded | Self::CheckpointUnavailable => reason.to_owned(),
        }
    }
}
