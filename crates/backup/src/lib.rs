//! Copies of a page server's checkpoints outside of its machine: in a directory, which may be mounted from elsewhere, or
//! in a bucket of an object store that speaks S3.
//!
//! ```text
//!   page server ──writes──► images/ ◄──reads── Copier ──► LOCATION/images/…
//!                                                         LOCATION/checkpoints/…
//!   a new page server ◄── DIR ◄──────── restore ◄─────────────┘
//! ```
//!
//! An image never changes, so it is copied once, as it is. The description of a checkpoint names its images, and is
//! written behind them: what is described is there. Each data directory writes to its own
//! [`Timeline`], so a restored heap never replaces or expires the backups of another.
//!
//! The page server knows nothing of it: a [`BackupAgent`] looks at its directory, as `plurix checkpoint list` does.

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
