//! The messages between the home and the nodes. Threads are named by the ids of their deputies.

use bytes::Bytes;
use plurix_coherence::{
    Contents, FutexMessage, Micros, NodeId, Outcome, Ownership, Pages, Phase, Supply, Waiter,
};
use plurix_wire::Error;
use plurix_wire::frame::Message;
use serde::{Deserialize, Serialize};

use super::affinity::Cpus;
use super::channel::Supplying;
use super::layout::Region;
use super::openmp::Team;
use super::profile::{PageProfile, Usage};
use crate::arch::{Context, Registers};
use crate::image::Vdso;
use crate::sys::Pid;
use crate::sys::abi::SignalInfo;

/// A message between two nodes, or between a node and the home's memory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Envelope {
    /// The sender's latest [round](ToNode::Round). The receiver may not have reached it yet.
    pub(super) round: u64,
    pub(super) sender: NodeId,
    pub(super) receiver: NodeId,
    pub(super) body: Body,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Body {
    Pages(plurix_coherence::Message),
    Barrier {
        phase: Phase,
        /// The [description of the current region](super::openmp::REGION), if a parent sends this.
        region: Vec<u64>,
    },
    Futex(FutexMessage),
}

/// What a node needs before it runs the threads of a process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) id: NodeId,
    /// Number of nodes.
    pub(super) nodes: NodeId,
    /// The addresses of all nodes, unless they are the same as before.
    pub(super) addresses: Option<Vec<String>>,
    /// The CPUs to which the node is restricted.
    pub(super) cpus: Cpus,
    /// The program's vDSO, and its code.
    pub(super) vdso: Vdso,
    pub(super) code: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToNode {
    Peer(Envelope),
    /// Discards all threads, pages and mappings, and the messages of the rounds up to this one.
    /// The node answers with [`ToHome::Cleared`].
    Clear(u64),
    Prepare(Box<Setup>),
    /// Begins a round, which lasts until the threads stop. A frozen node thaws.
    Round {
        number: u64,
        team: Team,
        /// The node of each thread of the OpenMP team.
        placement: Vec<NodeId>,
    },
    /// Changes the permissions of address ranges. The node answers with [`ToHome::Mapped`].
    Map(Vec<Region>),
    /// Runs a thread. If its registers are [restarting](Registers::is_restarting) a system call,
    /// the thread begins with that call.
    Start {
        id: Pid,
        context: Box<Context>,
        /// The time that is left if that call is a futex wait with a timeout.
        timeout: Option<Micros>,
    },
    /// Completes a thread's system call with a result.
    Return(Pid, i64),
    /// Wakes the waiters of a futex that the node manages, because the kernel has changed its word.
    WakeAll(u64),
    /// A thread has a signal to handle, so it does not continue after a futex call in this round.
    Signaled(Pid),
    /// Removes a thread that has exited.
    Exit(Pid),
    /// Removes all threads. The node answers with [`ToHome::Stopped`].
    Stop,
    /// Forgets the transfers that the node has learned in the current phase.
    Unlearn,
    /// Freezes the cache. The node answers with [`ToHome::Owned`].
    Freeze,
    /// Begins the snapshot with this number.
    Save(u64, Vec<Pages>),
    /// Asks for one [`ToHome::Saved`].
    SendSaved,
    EndSnapshot,
    /// A message of the snapshot with this number, for the node's [`Uploader`](super::Uploader).
    Upload(u64, Vec<u8>),
    /// The available memory of each node, in bytes.
    Available(Vec<u64>),
    /// Sets the interval between two [reports](ToHome::Report).
    ReportEvery(Micros),
    /// Asks for [`ToHome::Profile`].
    GetProfile,
    /// Orders the node to read pages from the checkpoint. It answers with [`ToHome::Loaded`].
    Load(Vec<u8>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToHome {
    Peer(Envelope),
    Cleared,
    Mapped,
    /// A thread waits for its deputy to execute a system call.
    Call(Pid, Box<Call>),
    /// A thread can continue only at home. The text is phrased to follow "the program".
    Gather(String),
    /// An instruction of a thread has raised a signal.
    Fault(Pid, SignalInfo),
    /// A thread has changed the members of the OpenMP team, and waits for the next round.
    TeamChanged,
    SerialCost(SerialCost),
    Stopped {
        threads: Vec<StoppedThread>,
        team: Team,
        /// The futex waits that the node has ended on any node.
        ended_waits: Vec<(Waiter, Outcome)>,
    },
    Owned(Ownership),
    /// Some pages of the snapshot with this number, or its end.
    Saved(u64, Option<Contents>),
    /// A message from the node's [`Uploader`](super::Uploader).
    Uploaded {
        snapshot: u64,
        report: Vec<u8>,
        /// Whether this is the last report for the snapshot.
        is_last: bool,
    },
    Report(Box<Report>),
    /// The connection to another node has failed.
    Unreachable(String),
    Profile(Vec<PageProfile>),
    /// The pages of the oldest [`ToNode::Load`] are ready for their transfer.
    Loaded(Vec<u8>),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) usage: Usage,
    /// The CPU time of threads since the last report, in nanoseconds.
    pub(super) times: Vec<(Pid, u64)>,
    /// For how long threads have wanted to run since the last report.
    pub(super) active_times: Vec<(Pid, Micros)>,
    /// The available memory of the node's host, and the size of its valid pages, in bytes.
    pub(super) available: u64,
    pub(super) resident: u64,
    pub(super) modified_pages: u64,
}

/// Transfers of [`BYTES`](Self::BYTES) that the OpenMP team's primary thread has caused between two
/// regions.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct SerialCost {
    /// Identifies the serial section.
    pub(super) phase: Phase,
    /// The node on which the thread would have avoided the transfers.
    pub(super) node: NodeId,
    /// Whether the threads of the sender have mostly waited in this round.
    pub(super) is_stalled: bool,
}

impl SerialCost {
    /// Transferring this much takes somewhat longer than moving the thread.
    pub(super) const BYTES: u64 = 4 << 20;
}

/// A system call of a thread on a node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Call {
    pub(super) registers: Registers,
    /// For a call that creates a thread, all registers, which the new thread inherits.
    pub(super) inherited: Option<Context>,
    /// Whether the node's vDSO makes the call. The thread cannot move until it has returned.
    pub(super) is_from_vdso: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoppedThread {
    pub(super) id: Pid,
    pub(super) context: Context,
    /// Whether the thread waits for a [`ToNode::Return`].
    pub(super) awaits_result: bool,
    /// Its futex wait, and the time that is left if that has a timeout.
    pub(super) waiter: Option<Waiter>,
    pub(super) timeout: Option<Micros>,
}

/// Implements [`Message`] for a type whose values have contents if they match a pattern.
macro_rules! attach_contents {
    ($type:ty, $contents:ident in $pattern:pat) => {
        impl Message for $type {
            fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
                if let $pattern = self {
                    visit($contents.attachment());
                }
            }

            fn attach(
                &mut self,
                mut take: impl FnMut() -> Result<Bytes, Error>,
            ) -> Result<(), Error> {
                match self {
                    $pattern => $contents.attach(take()?),
                    _ => Ok(()),
                }
            }
        }
    };
}

/// The pattern of an [`Envelope`] that supplies pages, which binds their contents.
macro_rules! supply {
    ($contents:ident) => {
        Envelope {
            body: Body::Pages(plurix_coherence::Message::Supply(Supply {
                contents: $contents,
                ..
            })),
            ..
        }
    };
}

attach_contents!(ToNode, it in Self::Peer(supply!(it)));
attach_contents!(ToHome, it in Self::Peer(supply!(it)) | Self::Saved(_, Some(it)));

impl Supplying for ToNode {
    fn supplied_mut(&mut self) -> Option<&mut Contents> {
        match self {
            Self::Peer(supply!(contents)) => Some(contents),
            _ => None,
        }
    }
}

impl Supplying for ToHome {
    fn supplied_mut(&mut self) -> Option<&mut Contents> {
        match self {
            Self::Peer(supply!(contents)) => Some(contents),
            _ => None,
        }
    }
}
