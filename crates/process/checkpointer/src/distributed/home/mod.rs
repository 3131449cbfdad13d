//! The part of the companion that coordinates the nodes.
//!
//! The distribution is always in one [`Phase`]:
//!
//! ```text
//!          prepare_nodes          resume            stop_threads
//!   Local ───────────────► Paused ──────► Distributed ──────► Stopping
//!     ▲                     │  ▲                                 │ all nodes have answered
//!     └───── gather ────────┘  └─────────── Pausing ◄────────────┘
//!                                all deputies have stopped
//! ```
//!
//! Checkpoints, signal deliveries and [single steps](single_step) happen in `Paused`. If the process
//! dies in any phase, the home returns to `Local`. Any other error outside `Local` kills the job,
//! and leads to `Ended`.
//!
//! **Invariants**
//! 1. The phase changes only as described above ([`Home::enter`]).
//! 2. In `Local`, the home has no distributed threads and no delegated calls.
//! 3. In `Paused`, once the threads have stopped, each deputy has the registers of its thread.

mod checkpoint;
mod delegated_call;
mod deputy;
mod distribute;
mod distribution_payoff;
mod event_loop;
mod gather;
mod large_restore;
mod load_balancer;
mod memory;
mod monitor;
mod peers;
mod placement;
mod primary_thread;
mod profile;
mod schedule;
mod shared_mappings;
mod signals;
mod single_step;
mod snapshot;
mod socket_calls;
mod spawn;
mod speedup;
mod spin_yield;
mod stop_requests;
mod syscall_delegation;
mod syscall_plan;
mod thread;

use std::collections::BTreeSet;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use plurix_coherence::{Cache, NodeId};
use plurix_wire::message::introspection::DistributionStats;
use rustix::process::{Resource, getrlimit, setrlimit};

use super::node::{Node, RESERVE_BYTES};
use super::{Invalidation, Link, Offer, Profile, now};
use crate::error::{Context as _, Error, Result};
use crate::tracer::{Allocations, Events, Host, ProcessTree};
use crate::{CpuFeatures, Image};
use delegated_call::Calls;
use deputy::Deputies;
pub use large_restore::DelegatingSource;
pub(crate) use large_restore::Unloaded;
use load_balancer::LoadBalancer;
use memory::Memory;
use monitor::Monitor;
use peers::Peers;
use primary_thread::Primary;
use profile::ProfileCollector;
use schedule::Schedule;
use signals::DeliveryRate;
pub(crate) use snapshot::RemotePages;
use snapshot::Snapshot;
pub use snapshot::UploadProgress;
use speedup::Speedup;
use spin_yield::SpinSearch;
use stop_requests::{StopReason, StopRequests};
use syscall_delegation::CallParts;

/// The signal number with which a thread is resumed without delivering a signal.
const NO_SIGNAL: i32 = 0;
/// The signal mask that blocks every signal.
const ALL_SIGNALS: u64 = !0;

/// The configuration of a [`Home`].
#[derive(Debug, Clone)]
pub struct HomeOptions {
    /// Names this host's node in the profile.
    pub name: String,
    /// The expected number of threads, if it is known. Each node then gets consecutive threads.
    pub team_size: Option<NonZero<usize>>,
    /// Whether the nodes record their page faults. This makes page faults slower.
    pub is_profiling: bool,
    /// Whether the threads stay distributed even if the home alone would be faster.
    pub always_distributes: bool,
    /// When the nodes stop reading pages that they have given up.
    pub invalidation: Invalidation,
    /// Is set periodically to the number of modified pages that only the nodes have.
    pub modified_pages: Arc<AtomicU64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The threads run at home, and the caches are empty.
    Local,
    Distributed,
    /// The nodes are stopping their threads.
    Stopping,
    /// The threads have stopped, and their deputies are being stopped.
    Pausing,
    /// The deputies are stopped, and have the registers of their threads.
    Paused,
    /// A node has failed, and the job has been killed.
    Ended,
}

impl Phase {
    /// Returns whether the distribution of the threads may go from this phase to `next`.
    ///
    /// Threads leave the home host (`Local`) through `Paused`. They then cycle through running on
    /// the nodes (`Distributed`), being stopped there (`Stopping`), having their stand-ins at home
    /// stopped (`Pausing`), and `Paused`. Any phase can lead back to `Local`, or to `Ended` after a
    /// failure, which is final.
    fn can_precede(self, next: Self) -> bool {
        if self == Self::Ended {
            return false;
        }
        matches!(
            (self, next),
            (Self::Local | Self::Pausing, Self::Paused)
                | (Self::Paused, Self::Distributed)
                | (Self::Distributed, Self::Stopping)
                | (Self::Stopping, Self::Pausing)
                | (_, Self::Local | Self::Ended)
        )
    }
}

/// Distributes the threads of a [`ProcessTree`] over this host and those that are
/// [attached](crate::ProcessTree::attach).
#[derive(Debug)]
pub struct Home {
    options: HomeOptions,
    offer: Offer,
    phase: Phase,

    /// Node 0. It is dropped when the process ends.
    node: Option<Node>,
    peers: Peers,

    primary: Primary,
    calls: Calls,
    deputies: Deputies,

    stops: StopRequests,
    delivery_rate: DeliveryRate,

    /// The address space of the process whose threads are distributed, and its cache.
    memory: Memory,
    cache: Cache,
    snapshot: Snapshot,
    /// The unread reports of the nodes that load pages during a restore.
    load_reports: Vec<(NodeId, Vec<u8>)>,

    schedule: Schedule,
    load_balancer: LoadBalancer,
    spin_search: SpinSearch,
    monitor: Monitor,
    speedup: Speedup,
    profile: ProfileCollector,
    /// The warnings that have been shown.
    warnings: BTreeSet<String>,
}

impl Home {
    /// Creates the *home*: the coordinator, on the host of the original process, that distributes
    /// the process's threads over nodes. This host's own node is created too. The threads run
    /// locally until another host is attached.
    ///
    /// Call this before the process is started, or is restored from the checkpoint `image`.
    ///
    /// # Errors
    /// [`Error::Incompatible`] if this host cannot run distributed threads.
    pub fn new(options: HomeOptions, image: Option<&Image>) -> Result<Self> {
        // This process writes returning pages to the program's stack. Such a write grows that stack
        // only up to the limit of the writing process, so raise the limit.
        let mut limit = getrlimit(Resource::Stack);
        limit.current = limit.maximum;
        setrlimit(Resource::Stack, limit).context("raise the stack limit")?;

        // Other hosts must match the CPU features and the clocks that the program has seen so far.
        let offer = Offer {
            cpu: image.map_or_else(CpuFeatures::of_host, |it| it.cpu().clone()),
            is_profiling: options.is_profiling,
            invalidation: options.invalidation,
            clock_shifts: image.map_or([0; 2], Image::clock_shifts),
        };
        Ok(Self {
            phase: Phase::Local,
            node: Some(Node::new(&mut Events::default(), &offer)?),
            peers: Peers::new(options.name.clone()),
            primary: Primary::default(),
            calls: Calls::new(&options),
            deputies: Deputies::new(options.team_size),
            stops: StopRequests::default(),
            delivery_rate: DeliveryRate::default(),
            memory: Memory::default(),
            cache: Cache::default(),
            snapshot: Snapshot::default(),
            load_reports: Vec::new(),
            schedule: Schedule::default(),
            load_balancer: LoadBalancer::default(),
            spin_search: SpinSearch::default(),
            monitor: Monitor::new(),
            speedup: Speedup::new(now()),
            profile: ProfileCollector::default(),
            warnings: BTreeSet::new(),
            options,
            offer,
        })
    }

    /// Returns what [`Link::open`](super::Link::open) offers to other hosts.
    #[must_use]
    pub fn offer(&self) -> &Offer {
        &self.offer
    }

    /// Returns the number of bytes that a restore can load on this host.
    #[must_use]
    pub fn room(&self) -> u64 {
        plurix_sys::cgroup::available_memory().saturating_sub(2 * RESERVE_BYTES)
    }

    /// Moves the distribution of the threads to the phase `next`.
    ///
    /// Panics if that transition is not allowed, or if a new distribution, which begins by pausing
    /// the local threads, finds threads or system calls left over from an earlier one.
    fn enter(&mut self, next: Phase) {
        assert!(
            self.phase.can_precede(next),
            "{next:?} cannot follow {:?}",
            self.phase
        );
        if self.phase == Phase::Local && next == Phase::Paused {
            assert!(
                self.deputies.count() == 0 && self.calls.by_tid.is_empty(),
                "threads remain from an earlier distribution"
            );
        }
        self.phase = next;
    }

    /// Returns the delegated calls, with the other parts of the home that they use.
    fn calls_and_parts(&mut self) -> (&mut Calls, CallParts<'_>) {
        let parts = CallParts {
            phase: self.phase,
            deputies: &mut self.deputies,
            memory: &mut self.memory,
            cache: &mut self.cache,
            peers: &mut self.peers,
            stops: &mut self.stops,
        };
        (&mut self.calls, parts)
    }

    /// Calls a method of node 0. The end of its shadow process is not the end of the program.
    fn with_home_node<T>(&mut self, method: impl FnOnce(&mut Node) -> Result<T>) -> Result<T> {
        method(self.node.as_mut().ok_or(Error::Gone)?).map_err(|error| match error {
            Error::Gone => Error::NodeLost("its threads were killed".to_owned()),
            error => error,
        })
    }

    /// Shows a warning, unless it has been shown before.
    fn warn(&mut self, host: &mut dyn Host, text: String) {
        if self.warnings.insert(text.clone()) {
            host.warn(text);
        }
    }

    /// Adds a node. Distributed threads are gathered if they fit, because the set of nodes changes
    /// only between two distributions.
    pub(crate) fn attach(&mut self, link: Link) {
        self.peers.join(link);
        if self.is_distributed() && self.fits_at_home() {
            self.stops.request_gather();
        }
    }

    /// Returns whether the threads are on their nodes, or are paused there.
    pub(crate) fn is_distributed(&self) -> bool {
        self.phase != Phase::Local
    }

    /// Returns the number of nodes that the threads are distributed over, or else 1.
    pub(crate) fn node_count(&self) -> usize {
        if self.is_distributed() {
            self.peers.len()
        } else {
            1
        }
    }

    /// Returns what the job has gained from its other stations, once that can be estimated.
    pub(crate) fn stats(&mut self) -> Option<DistributionStats> {
        self.speedup.stats(now(), self.node_count() as u16)
    }

    /// Returns the nodes' measurements, with the mappings and `allocations` that name their
    /// addresses.
    pub(crate) fn take_profile(&mut self, allocations: Allocations) -> Profile {
        self.profile
            .take(&mut self.peers, &self.memory.layout, allocations)
    }

    /// Calls `method`, and kills the distributed process if that call fails. Fails with
    /// `Error::Gone` if an earlier error has ended the job.
    pub(crate) fn call_or_kill<T>(
        &mut self,
        tree: &mut ProcessTree,
        method: impl FnOnce(&mut Self, &mut ProcessTree) -> Result<T>,
    ) -> Result<T> {
        let result = match self.phase {
            Phase::Ended => Err(Error::Gone),
            _ => method(self, tree),
        };
        if let Err(error) = &result
            && self.is_distributed()
        {
            self.kill_after_error(tree, error);
        }
        result
    }

    /// Kills the distributed process after an `error`. Its registers and pages are on
    /// the nodes, so its original threads must never continue.
    ///
    /// `Error::Gone` means that something else has already ended that process. The job's other
    /// processes then continue locally. After any other error, the whole job is killed.
    fn kill_after_error(&mut self, tree: &mut ProcessTree, error: &Error) {
        // The job was already killed after an earlier error.
        if self.phase == Phase::Ended {
            return;
        }

        // The call fails if the process has already exited, which is harmless.
        let _ = crate::sys::kill(self.memory.pid, libc::SIGKILL);
        if matches!(error, Error::Gone) {
            // Discard the state of the distribution. If that fails, the job is killed after all.
            let is_cleared = self.clear(tree).is_ok();
            if is_cleared {
                return;
            }
        }

        // Kill every process of the job.
        let _ = crate::sys::kill(tree.id(), libc::SIGKILL);
        self.enter(Phase::Ended);

        // Dropping this host's node kills the process in which it runs threads.
        self.node = None;
    }
}
