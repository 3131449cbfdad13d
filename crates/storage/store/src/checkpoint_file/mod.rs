//! Incremental checkpoint files. Each file holds the pages that changed since the previous
//! checkpoint and the leader's state. A chain of files holds the whole heap.
//!
//! ```text
//!  writer: pages ──encode──▶ images/N.image          reader: index ──▶ locations ──▶ a page
//! ```
//!
//! A checkpoint file is renamed to its final name after it has been synced, and is immutable from
//! then on.

mod compression;
pub(crate) mod format;
pub(crate) mod locations;
pub(crate) mod reader;
pub(crate) mod writer;

pub use format::CHECKPOINT_FILE_VERSION;
