//! Direct measurements of what communication and fault tolerance cost a station.

use std::time::Duration;

/// The traffic of one station, and the time that fault tolerance has taken from its workers. All
/// values count from the last start of the workers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Costs {
    /// Number of messages sent to peers. For a transactional team, the messages that the workers
    /// exchanged with the page server, in both directions.
    pub messages: u64,
    /// Size of those messages in bytes, including their framing. Checkpoint uploads are excluded.
    pub bytes: u64,
    /// Time that checkpoints took from a worker, on average: at checkpoint barriers, in
    /// copy-on-write faults, and while a checkpoint was blocking or saving external state. It
    /// excludes competition with the upload for CPUs and the network. Zero for a transactional
    /// team, whose checkpoints the page server takes.
    pub checkpointing: Duration,
    /// Time that a worker spent appending to the message log, on average.
    pub logging: Duration,
}

/// The time that a station's workers have lost to fault tolerance.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LostTime {
    /// Time in which the station started checkpoints, while all of its workers waited.
    pub(crate) at_barriers: Duration,
    /// Other time lost to checkpoints, summed over the workers.
    pub(crate) checkpointing: Duration,
    /// Time spent appending to the message log, summed over the workers.
    pub(crate) logging: Duration,
    /// Time spent waiting for pages from a checkpoint in this epoch, summed over the workers.
    pub(crate) loading: Duration,
}

impl Costs {
    /// Combines the traffic of a station with the time that its `workers` have lost.
    pub(crate) fn new((messages, bytes): (u64, u64), lost: LostTime, workers: usize) -> Self {
        let workers = workers.max(1) as u32;
        Self {
            messages,
            bytes,
            checkpointing: lost.at_barriers + lost.checkpointing / workers,
            logging: lost.logging / workers,
        }
    }
}
