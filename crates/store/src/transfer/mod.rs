//! A checkpoint as one file that needs nothing else, exported from a store and imported as a new one; or as
//! [`file_copy`] of its images.
//!
//! ```text
//!   store ──export──▶ FILE.new ──fsync, rename──▶ FILE ──verify, import──▶ a new store
//! ```
//!
//! The file is an image of all pages, but for its first block ([`header`]), which says what a store
//! says elsewhere: the heap's size, and which terms and generations were used.

mod export;
mod file_copy;
mod header;
mod import;

pub use export::{ExportOptions, Exported};
pub use file_copy::{CheckpointDescriptor, CheckpointFileRef, import_files, import_replica};
pub use import::{ImportOptions, Imported, import};
