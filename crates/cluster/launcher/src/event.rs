//! What a run reports to its caller, and what its threads report to the run.

use std::cell::RefCell;
use std::fmt::Display;
use std::time::{Duration, Instant};

use plurix::Status;
use plurix_jobs::app::Progress;

use crate::checkpoint::CheckpointError;
use crate::cluster::Cluster;
use crate::coordinator::CoordinatorEvent;
use crate::decisions::final_checkpoint::StopCause;
use crate::hosts::ssh::LinkEvent;
use crate::member::{Alert, Failure, Fault, MemberId, Report};

/// Presents and measures a run, and may inject faults into it.
pub trait Observer {
    /// Handles an event that reached the launcher `at` an instant.
    fn on_event(&mut self, at: Instant, event: Event);

    /// Called after events, and several times per second, until [`Event::Stopping`].
    fn poll(&mut self) -> Injection;

    /// Returns the next request of the user. Called as often as [`poll`](Self::poll).
    fn poll_request(&mut self) -> Option<UserRequest>;
}

/// What an [`Observer`] can ask a run to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserRequest {
    /// Take a checkpoint, and answer with [`Event::Checkpointed`] and this id.
    Checkpoint(u64),
    /// Stop after a final checkpoint, for the given reason.
    Stop(&'static str),
}

/// The faults that an [`Observer`] injects into a local run.
#[derive(Debug, Default)]
pub struct Injection {
    /// The faults that are due, each with the id of its process.
    pub faults: Vec<(i32, Fault)>,
    /// Time until the next fault.
    pub next: Option<Duration>,
    /// Whether to request the status every [`FAST_PERIOD`](crate::FAST_PERIOD).
    pub is_measuring: bool,
}

/// An event of a run.
#[derive(Debug)]
pub enum Event {
    /// A line for the user.
    Message(Level, String),
    /// A report about a member, with the name of its host unless the run is local.
    Member(MemberId, Option<String>, Report),
    /// The job starts without the named host, for the given reason.
    HostExcluded(String, String),
    /// The leader's status, and when it was requested.
    Status(Instant, Box<Status>),
    /// The program's setup is complete as of this commit.
    SetUp(u64),
    /// The program's progress as of a commit.
    Progress(Progress, u64),
    /// The result of the [`UserRequest::Checkpoint`] with this id.
    Checkpointed(u64, Result<(), CheckpointError>),
    /// All work is done, and the result is being verified.
    WorkDone,
    /// The shutdown begins.
    Stopping,
    /// The peak resident memory of a member, in bytes.
    Memory(MemberId, u64),
    /// A page server has not completed its final backup.
    BackupFailed(Failure),
}

/// The importance of a message, in descending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Warnings, and other messages that the user must see.
    Warnings,
    /// Failures and recoveries.
    Failures,
    /// Normal operation.
    Progress,
}

/// Something that wakes the thread of a run.
pub(crate) enum Input {
    Link(usize, LinkEvent),
    Event(Event),
    Alert(MemberId, Alert),
    Stop(StopCause),
    Status(Instant, plurix::Result<Box<Status>>),
    Coordinator(CoordinatorEvent),
    FinalCheckpoint(Result<(), CheckpointError>),
}

impl Input {
    /// Requests the leader's status.
    pub(crate) fn status_of(cluster: &Cluster) -> Self {
        Self::Status(Instant::now(), cluster.status().map(Box::new))
    }
}

/// Shared access to the observer of a run.
pub(crate) struct View<'a> {
    observer: RefCell<&'a mut dyn Observer>,
}

impl<'a> View<'a> {
    pub(crate) fn new(observer: &'a mut dyn Observer) -> Self {
        let observer = RefCell::new(observer);
        Self { observer }
    }

    pub(crate) fn poll_injection(&self) -> Injection {
        self.observer.borrow_mut().poll()
    }

    pub(crate) fn poll_request(&self) -> Option<UserRequest> {
        self.observer.borrow_mut().poll_request()
    }

    pub(crate) fn emit(&self, at: Instant, event: Event) {
        self.observer.borrow_mut().on_event(at, event);
    }

    pub(crate) fn print(&self, level: Level, text: impl Display) {
        self.emit(Instant::now(), Event::Message(level, text.to_string()));
    }

    pub(crate) fn warning(&self, text: impl Display) {
        self.print(Level::Warnings, format_args!("warning: {text}"));
    }
}
