//! The messages between two caches.

use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

use crate::{Contents, Micros, Pages, Phase};

/// The index of a node, starting at zero, or [`MEMORY`].
pub type NodeId = u16;

/// The id of the process's own address space.
pub const MEMORY: NodeId = NodeId::MAX;

/// A kind of memory access, or the permission for it. Writing includes reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// A load or an instruction fetch.
    Read,
    /// A store or an atomic instruction.
    Write,
}

/// One value for reading and one for writing, which an [`Access`] selects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ByAccess<T> {
    pub(crate) read: T,
    pub(crate) write: T,
}

impl<T> Index<Access> for ByAccess<T> {
    type Output = T;

    fn index(&self, access: Access) -> &T {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }
}

impl<T> IndexMut<Access> for ByAccess<T> {
    fn index_mut(&mut self, access: Access) -> &mut T {
        match access {
            Access::Read => &mut self.read,
            Access::Write => &mut self.write,
        }
    }
}

/// What a cache needs of some pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Claim {
    /// A copy.
    Read,
    /// The only copy.
    Write,
    /// Ownership without the contents, because it has new ones, as after `mmap`.
    Discard,
}

impl From<Access> for Claim {
    fn from(access: Access) -> Self {
        match access {
            Access::Read => Self::Read,
            Access::Write => Self::Write,
        }
    }
}

impl From<Claim> for Access {
    fn from(claim: Claim) -> Self {
        match claim {
            Claim::Read => Self::Read,
            Claim::Write | Claim::Discard => Self::Write,
        }
    }
}

/// A message from one cache to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Travels along the probable owners. There is no reply if it has become unnecessary.
    Request(Request),
    /// Asks the requester's parent for copies, whether or not it owns the pages.
    Relay(Request),
    /// Gives the receiver copies or ownership.
    Supply(Supply),
    /// Takes away the receiver's copies of [`Request::pages`], in order to serve that request.
    Invalidate(Request),
    /// Confirms an [`Invalidate`](Self::Invalidate).
    Invalidated(Pages),
    /// Asks the source of the sender's copies to invalidate them, which frees their memory.
    Evict(Pages),
    /// Allows the receiver to drop copies without an [`Invalidate`](Self::Invalidate).
    Lease(Lease),
    /// Reports that the sender has dropped the copies of [`Lease::pages`].
    Returned(Lease),
}

/// The permission to drop copies upon arriving at a barrier, after which their source expects to
/// write the pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Distinguishes the leases of one source.
    pub id: u64,
    /// The pages.
    pub pages: Pages,
    /// The phase that begins at that barrier.
    pub until: Phase,
}

/// A cache's need for pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The cache that needs the pages.
    pub requester: NodeId,
    /// The pages.
    pub pages: Pages,
    /// The mask of further pages, which are supplied only if that is cheap.
    pub optional: u64,
    /// What the cache needs.
    pub claim: Claim,
    /// The phase in which it needs them. The request waits at the owner until that phase begins.
    pub phase: Phase,
    /// Time for which the owner's threads compute in that phase before the request is served. It is
    /// zero except for a timed push, which is dropped if that phase has passed.
    pub delay: Micros,
    /// A logical time. A node's time slice defers only the requests that are younger than itself.
    pub age: u64,
}

impl Request {
    /// The [age](Self::age) of update pushes and of the requests of [`MEMORY`], which no time slice
    /// defers.
    pub(crate) const OLDEST_AGE: u64 = 0;
    /// The [age](Self::age) of the requests that an eviction makes up. No other request has it.
    pub(crate) const EVICTION_AGE: u64 = 1;

    /// Returns the same request for other pages of the same block.
    pub(crate) fn with(self, mask: u64) -> Self {
        let pages = self.pages.with(mask);
        Self { pages, ..self }
    }

    pub(crate) fn is_eviction(self) -> bool {
        self.age == Self::EVICTION_AGE
    }

    /// Returns whether a node has made this request in advance, for an update push.
    pub(crate) fn is_prediction(self) -> bool {
        self.age == Self::OLDEST_AGE && self.requester != MEMORY
    }
}

/// Pages that one cache sends to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supply {
    /// The pages.
    pub pages: Pages,
    /// The access that the receiver needs.
    pub access: Access,
    /// Set if the receiver becomes the owner, to the mask of the pages that may have changed since
    /// the latest snapshot.
    pub ownership: Option<u64>,
    /// Whether the sender only has copies itself.
    pub is_relayed: bool,
    /// The contents of those pages that the receiver lacks.
    pub contents: Contents,
}
