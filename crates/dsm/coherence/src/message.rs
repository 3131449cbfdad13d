//! The messages between a cache and the directory.

use serde::{Deserialize, Serialize};

use crate::{Contents, Pages};

/// The index of a node, starting at zero.
pub type NodeId = usize;

/// A kind of memory access, or the permission for it. Writing includes reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// A load or an instruction fetch.
    Read,
    /// A store or an atomic instruction.
    Write,
}

/// A message from a cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToDirectory {
    /// Asks for access to pages. A cache has at most one outstanding request for each page.
    Request {
        /// The pages that the cache needs.
        pages: Pages,
        /// The permission that it needs.
        access: Access,
        /// The mask of further pages, which it wants only if no other node would lose them.
        optional: u64,
    },
    /// Asks the directory to defer later requests for the cache's pages, because the node is
    /// thrashing. The requests of nodes whose slices have begun earlier are not deferred.
    BeginSlice,
    /// Ends the time slice.
    EndSlice,
    /// Confirms a [`Recall`].
    Released {
        /// The value of [`Recall::transfer`].
        transfer: u64,
        /// The pages in [`Recall::supply`].
        contents: Contents,
    },
}

/// A message from the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToCache {
    /// Takes permissions away, or asks for a copy of pages.
    Recall(Recall),
    /// Answers a request.
    Grant(Grant),
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The pages that the cache may now access.
    pub pages: Pages,
    /// The permission.
    pub access: Access,
    /// The mask of the optional pages that are not granted.
    pub declined: u64,
    /// The contents of those pages that the cache lacks.
    pub contents: Vec<Contents>,
}

/// The part that one cache has in serving a request of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// Identifies the request.
    pub transfer: u64,
    /// The pages to give up.
    pub pages: Pages,
    /// The access that the requester wants. For a read, the cache keeps a read-only copy.
    pub access: Access,
    /// The mask of the pages whose contents the requester needs from this cache.
    pub supply: u64,
}
