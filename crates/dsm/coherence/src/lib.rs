//! Page coherence for the threads of one process that run on several hosts.
//!
//! This is a directory-based invalidation protocol with a single writer per page (Li and Hudak,
//! "Memory coherence in shared virtual memory systems", TOCS 1989). The process's own address space
//! plays the role of main memory, and each *node* that runs threads has a [`Cache`].
//!
//! ```text
//!   node 1: Cache ◄── Recall, Grant ───┐              ┌─── Recall, Grant ──► node 2: Cache
//!              └─── Request, Released ─► Directory ◄──┴── Request, Released ───┘
//!                                            │ Load, Store
//!                                        main memory ◄── system calls, checkpoints
//! ```
//!
//! Atomic instructions, fences and spin loops need no special treatment, because a page is always
//! written on one machine, whose processor then provides its usual guarantees.
//!
//! The state machines use no I/O, clocks or threads. Messages between a cache and the directory
//! must arrive in order. A lost node is not tolerated: the whole process rolls back.
//!
//! **Invariants**
//! 1. *Single writer.* While a node can write a page, no other node can access it.
//! 2. *Data value.* Every accessible copy of a page contains the latest write.
//! 3. *Pinning.* While a page is [pinned](Directory::pin), main memory has its latest contents and
//!    no node can write it. If it is pinned for writing, no node can read it either.
//! 4. *Progress.* Every request is granted, provided that contended pins are released.

mod cache;
mod directory;
mod futex;
mod message;
mod pages;

pub use cache::{Cache, Fault, Frames, Invalidation, NodeState};
pub use directory::{Claim, Command, Directory, PinId};
pub use futex::{Futexes, NodeFutexes, Waiter, Wake};
pub use message::{Access, Grant, NodeId, Recall, ToCache, ToDirectory};
pub use pages::{BLOCK_BYTES, Contents, PAGE_BYTES, Pages};

/// A point in time or a duration, in microseconds.
pub type Micros = u64;
/// The id of one of the program's threads.
pub type ThreadId = i32;
