//! The messages between two caches.

use serde::{Deserialize, Serialize};

use crate::{Contents, Pages, Phase};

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
        [Self::Read, Self::Write][access as usize]
    }
}

impl From<Claim> for Access {
    fn from(claim: Claim) -> Self {
        [Self::Write, Self::Read][usize::from(claim == Claim::Read)]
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
    /// A logical time. A node's time slice defers only the requests that are younger than itself.
    pub age: u64,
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
