//! Safe wrappers for the operating system facilities that need unsafe code. This crate depends on
//! no other part of Plurix.
//!
//! - [`MappedFile`]: a memory-mapped segment of a page server's write-ahead log.
//! - [`Rings`]: shared-memory ring buffers between two processes on one host.
//! - [`mapping`]: the raw memory beneath both, and beneath a station's heap and views.
//! - [`userfault`]: page fault handling in user space.
//! - [`cgroup`]: available memory and OOM kills.
//! - [`peer_uid`]: the user at the other end of a Unix socket.
//! - [`private`]: files and directories that are protected from other users.
//! - [`LockedFile`]: a file lock that child processes cannot prolong.
//! - [`DeferredFree`]: deletion of files without waiting for the disk.
//! - [`enable_promiscuous_mode`]: promiscuous mode for a packet socket.
//! - [`exit_immediately`]: process exit without exit handlers.
//! - [`withhold_descriptors_from_children`]: close-on-exec for inherited descriptors.
//! - [`report_stop_signals`]: survival of a SIGTERM that is meant for the whole job.
//! - [`retain_freed_memory`] and [`request_time_slice`]: allocator and scheduler tuning.

pub mod cgroup;
mod deferred_free;
mod exit;
mod inherited;
mod locked_file;
mod malloc_tuning;
mod mapped_file;
pub mod mapping;
#[cfg(loom)]
pub mod model_check;
mod peer_credentials;
pub mod private;
mod promiscuous;
mod ring;
mod scheduler;
mod stop_signals;
#[cfg(target_os = "linux")]
pub mod userfault;

pub use deferred_free::{DeferredFree, is_local_file_system};
pub use exit::exit_immediately;
pub use inherited::withhold_descriptors_from_children;
pub use locked_file::LockedFile;
pub use malloc_tuning::{
    PeriodicRelease, release_freed_memory, retain_freed_memory, use_one_arena,
};
pub use mapped_file::MappedFile;
pub use peer_credentials::peer_uid;
pub use promiscuous::enable_promiscuous_mode;
pub use ring::{Rings, WakeOn};
pub use scheduler::request_time_slice;
pub use stop_signals::{STOP_REPORT, report_stop_signals};
