//! Events that the supervisor receives from its helper threads.

use std::time::Instant;

use plurix::{Interrupt, Status};
use plurix_jobs::app::{AppError, Progress, Report};

use super::kill_spec::MemberId;

#[derive(Debug)]
pub(super) enum Event {
    /// An event of a member's process. `attempt` counts the member's starts, so that stale events
    /// of its earlier processes can be recognized.
    Process {
        member: MemberId,
        attempt: u32,
        at: Instant,
        event: ProcessEvent,
    },
    Coordinator(CoordinatorEvent),
    /// The leader's reply to a status request.
    Probe {
        requested_at: Instant,
        at: Instant,
        status: Box<Status>,
    },
    /// A status request failed for this reason.
    ProbeFailed(String),
    /// A stop signal. Only SIGINT is an interrupt, which may cut a wait short.
    Stop {
        is_interrupt: bool,
    },
    /// The final checkpoint after a preemption has committed or failed.
    FinalCheckpoint(anyhow::Result<()>),
}

#[derive(Debug)]
pub(super) enum ProcessEvent {
    /// The process printed a line.
    Line(String),
    /// The process closed its output, which means that it has exited.
    Exited,
}

#[derive(Debug)]
pub(super) enum CoordinatorEvent {
    /// The coordinator has joined the cluster, and this handle interrupts it.
    Joined(Interrupt),
    /// The program's setup is complete as of this commit.
    SetUp(u64),
    /// The program's progress as of `commit`.
    Progress { progress: Progress, commit: u64 },
    /// The leader's status.
    Status(Box<Status>),
    /// All work is done, and the result is being verified.
    WorkDone,
    /// Another launcher coordinates the job, so this one must leave it running.
    Displaced,
    /// The coordinator has finished with this result.
    Finished(Result<Report, AppError>),
}
