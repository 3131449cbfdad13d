//! Runs the threads of an unmodified process on several hosts.
//!
//! The process stays on its *home* host, with all of its kernel state. Each thread's registers move
//! to a *node*, where the thread runs in a *shadow process* whose memory is a cache of the real
//! one. The thread that remains at home is its *deputy*, and executes its system calls (Barak and
//! La'adan, "The MOSIX multicomputer operating system", FGCS 1998). The home host is also node 0.
//!
//! ```text
//!        home                                                          other hosts
//!   ┌───────────────────────────────────────────────────────┐     ┌──────────────────┐
//!   │ process: deputies, unused pages    shadow: threads    │     │ shadow: threads  │┐
//!   │       ▲ system calls                  ▲ faults, calls │     │   ▲              ││
//!   │       └───────► Home ◄──────────► Node ◄── pages, barriers ──► Node ◄──► ...   ││
//!   └───────────────────▲───────────────────────────────────┘     └┬───▲─────────────┘│
//!                       └─────────────── calls, registers ─────────┴───┴──────────────┘
//! ```
//!
//! [`plurix_coherence`] keeps the nodes' memories coherent and emulates futexes, so the program's
//! own libraries work unchanged. Only barriers and OpenMP's fork and join are replaced. For a
//! checkpoint, the registers are copied home, and the nodes take a snapshot of their pages.
//! Anything that a deputy cannot do, such as `fork`, *gathers* the threads: they continue at home
//! with all pages, and are distributed again later.
//!
//! **Invariants**
//! 1. A thread executes the program's code in one place: in a shadow while the threads are
//!    distributed, and at home only while all caches are empty.
//! 2. A deputy executes a system call only while all memory that the call accesses is pinned.
//! 3. A call that changes mappings returns only after every node has applied the change.

mod affinity;
mod channel;
mod handshake;
mod home;
mod layout;
mod loaded_pages;
mod mesh;
mod message;
mod node;
mod openmp;
mod profile;
mod remote_node;
pub(crate) mod syscall_buffers;

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use plurix_coherence::{Micros, NodeId};
use plurix_net::Connection;
use rustix::event::{PollFd, poll};

use crate::error::{Context as _, Result};
pub use handshake::{Link, Offer};
pub use home::{DelegatingSource, Home, HomeOptions, UploadProgress};
pub(crate) use home::{RemotePages, Unloaded};
pub use mesh::Connect;
pub use node::{RECORDING_VARIABLE, Record};
pub use openmp::preload_library;
pub use plurix_coherence::{Contents, Invalidation};
pub use profile::{NodeProfile, PageProfile, Profile, Usage};
pub use remote_node::{UploadEvent, UploadRequest, Uploader, check_host, serve};

/// The node that runs in the home's companion.
const HOME_NODE: NodeId = 0;
/// Number of bytes of pages that are supplied between two checks of the connections, unless that
/// many are still queued.
const SEND_BUDGET_BYTES: usize = 256 << 10;
/// Bounds of the interval between two reports of a node. Each report interrupts its threads and the
/// home's, so they are frequent only while the home may have to act on them soon.
const REPORT_PERIOD_MIN: Micros = 20_000;
const REPORT_PERIOD_MAX: Micros = 320_000;

/// A deadline that has always passed.
const IMMEDIATELY: Micros = 0;

/// Returns how many bytes of pages may be queued on any of the `connections` now.
fn send_budget<'a>(mut connections: impl Iterator<Item = &'a Connection>) -> usize {
    if connections.all(|it| it.queued_bytes() < SEND_BUDGET_BYTES) {
        SEND_BUDGET_BYTES
    } else {
        0
    }
}

/// Returns the time since the first call.
fn now() -> Micros {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_micros() as Micros
}

/// Returns the earlier of two optional deadlines.
fn earliest(one: Option<Micros>, other: Option<Micros>) -> Option<Micros> {
    one.into_iter().chain(other).min()
}

/// What [`wait`] has found for one descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readiness {
    Idle,
    Ready,
}

impl Readiness {
    fn of(fd: &PollFd<'_>) -> Self {
        if fd.revents().is_empty() {
            Self::Idle
        } else {
            Self::Ready
        }
    }
}

/// How an event loop waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waiting {
    Sleep,
    /// Polls until this time before it sleeps, because a core is idle anyway. Waking a sleeping
    /// core takes about as long as a round trip in a fast network.
    SpinUntil(Micros),
}

/// Waits until one of `fds` is ready or the `deadline` has passed, and returns for each whether it
/// is ready. Without a deadline, it waits indefinitely.
fn wait(
    fds: &mut [PollFd<'_>],
    deadline: Option<Micros>,
    waiting: Waiting,
) -> Result<Vec<Readiness>> {
    let is_any_ready = match waiting {
        Waiting::Sleep => false,
        Waiting::SpinUntil(end) => spin_until_ready(fds, deadline.map_or(end, |it| it.min(end)))?,
    };
    if !is_any_ready {
        poll_until(fds, deadline)?;
    }
    Ok(fds.iter().map(Readiness::of).collect())
}

/// Polls `fds` without sleeping until the time `end`. Returns whether one of them has become ready.
fn spin_until_ready(fds: &mut [PollFd<'_>], end: Micros) -> Result<bool> {
    while now() < end {
        if poll_until(fds, Some(IMMEDIATELY))? > 0 {
            return Ok(true);
        }
        std::thread::yield_now();
    }
    Ok(false)
}

/// Sleeps until one of `fds` is ready or the `deadline` has passed. Returns how many are ready.
fn poll_until(fds: &mut [PollFd<'_>], deadline: Option<Micros>) -> Result<usize> {
    let remaining = deadline.map(|end| Duration::from_micros(end.saturating_sub(now())));

    // A timeout that is too long for a `timespec` becomes infinite.
    let timeout = remaining.and_then(|it| it.try_into().ok());
    rustix::io::retry_on_intr(|| poll(fds, timeout.as_ref())).context("poll")
}
