//! Off-host backups of a page server's checkpoints, in a directory (which may be a network mount)
//! or in an S3-compatible object store.
//!
//! ```text
//!   page server ──writes──► images/ ◄──reads── BackupAgent ──► LOCATION/images/…
//!   shard stores ◄──────────────────reads──────┘               LOCATION/shards/…
//!                                                              LOCATION/checkpoints/…
//!   a new page server ◄── DIR ◄──────── restore ◄──────────────────┘
//! ```
//!
//! Checkpoint files (in `images/`) and the shards of team checkpoints are immutable, so each is
//! uploaded once, unmodified. A checkpoint's description lists its files and shards and is uploaded
//! after them, so it never refers to an object that is still being uploaded. Each data directory
//! writes to its own [`Timeline`], so a restored heap never replaces or expires the backups of
//! another.
//!
//! A [`BackupAgent`] reads the page server's data directory, as `plurix cluster checkpoint list`
//! does, and gets the shards from a [`ShardReader`](plurix_server::shards::ShardReader).

mod agent;
mod catalog;
mod error;
mod location;
mod objects;
mod restore;
mod timeline;
mod uploader;

pub use agent::{BackupAgent, BackupEvent, BackupOptions};
pub use catalog::Backup;
pub use error::BackupError;
pub use location::{Location, ParseLocationError};
pub use restore::Backups;
pub use timeline::{Selection, Timeline, TimelineChoice};
