//! Page coherence for the threads of one process that run on several hosts.
//!
//! This is an invalidation protocol with a single writer per page and a dynamic distributed manager
//! (Li and Hudak, "Memory coherence in shared virtual memory systems", TOCS 1989). Each *node* that
//! runs threads has a [`Cache`]. So has the process's own address space, [`MEMORY`], which owns all
//! pages initially and takes back those that a system call accesses.
//!
//! ```text
//!   requester ── Request ──► probable owner ── … ──► owner ── Invalidate ──► other holders
//!       ▲                                             │  ▲                        │
//!       └────────── Supply: a copy, or ownership ─────┘  └────── Invalidated ─────┘
//! ```
//!
//! The owner of a page creates and invalidates its copies, through a tree of nodes if there are
//! many. It passes ownership on only when no third cache has a copy from it. A request is therefore
//! merely a hint. It can be repeated, sent ahead of a [`Barrier`], or made up by the owner, without
//! affecting safety.
//!
//! Atomic instructions, fences and spin loops need no special treatment, because a page is always
//! written on one machine, whose processor then provides its usual guarantees.
//!
//! The state machines use no I/O, clocks or threads. Messages between two caches must arrive in
//! order. A lost node is not tolerated: the whole process rolls back.
//!
//! **Invariants**
//! 1. *Ownership.* A page has one owner, or its ownership is in transit in one message. Each other
//!    cache knows a *probable owner*, which has owned the page more recently than that cache.
//! 2. *Single writer.* Only the owner can write a page, and only while no other cache has a copy.
//! 3. *Data value.* Every valid copy of a page contains the latest write.
//! 4. *Pinning.* A cache retains the access that it has [pinned](Cache::pin).
//! 5. *Snapshot.* The pages of a [snapshot](Cache::begin_snapshot) are returned with the contents
//!    that they had when it began.
//! 6. *Progress.* Every fault is resolved, provided that contended pins are released.

mod barrier;
mod cache;
mod futex;
mod message;
mod pages;

pub use barrier::{Arrival, Barrier};
pub use cache::{Cache, Fault, Frames, Invalidation, NodeState, OwnedPages, Ownership, PinId};
pub use futex::{Futex, FutexCommand, FutexMessage, Futexes, Outcome, Waiter};
use message::ByAccess;
pub use message::{Access, Claim, Lease, MEMORY, Message, NodeId, Request, Supply};
pub use pages::{BLOCK_BYTES, Contents, Dictionary, PAGE_BYTES, Pages};

/// A point in time or a duration, in microseconds.
pub type Micros = u64;
/// The id of one of the program's threads.
pub type ThreadId = i32;
/// The number of barriers that the program has passed. It is zero if they cannot be observed.
pub type Phase = u64;
