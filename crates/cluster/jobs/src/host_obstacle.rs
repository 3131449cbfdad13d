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

    /// Returns a message for the user that includes the worker's `reason`.
    #[must_use]
    pub fn describe(self, reason: &str) -> String {
        match self {
            Self::UnsuitableHost => format!("this host cannot run the program: {reason}"),
            Self::NoHost => format!("the job cannot continue: {reason}"),
            Self::Excluded | Self::CheckpointUnavailable => reason.to_owned(),
        }
    }
}
