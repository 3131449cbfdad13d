//! Runs an unmodified executable as a job that survives the loss of its host.
//!
//! The *client*, `plurix run` or `plurix cluster submit`, stores the executable and its libraries
//! in the heap as a [bundle](bundle()). A station then starts a *companion* process, which controls
//! the program through [`plurix_checkpointer`] and connects it to the cluster:
//!
//! ```text
//!   program ◄─ ptrace ─► tracer thread ───── undo records ──────────► heap
//!      │                 stream thread ◄──── input, output, signals ─► heap ◄──► plurix run
//!      └──── pages ────► checkpoint thread ◄─ checkpoints ───────────► shard stores
//! ```
//!
//! After a failure, a new companion loads the latest checkpoint, undoes the later changes to files,
//! restores the processes, and drops the output that the program repeats.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

mod arch;
mod blocked_signals;
mod bundle;
mod checkpoint;
mod client;
mod error;
mod failure;
mod file_settings;
mod file_watchdog;
mod inherited_descriptors;
mod job_heap;
mod lifecycle;
mod node_connections;
mod pause_clock;
mod process_stats;
mod profile;
mod shared_state;
mod streams;
mod tracer_host;
mod tracer_thread;
mod waker;

pub use bundle::{BundleError, BundleOptions, bundle};
pub use client::{ClientError, ClientFiles, Input, JobHosts, ReadAhead, adopt_directory, clean_up};
pub use inherited_descriptors::InheritedDescriptors;
pub use lifecycle::run_companion;
pub use plurix_checkpointer::distributed::{Invalidation, RECORDING_VARIABLE, Record};
pub use plurix_checkpointer::{
    CpuFeatures, CpuLevel, OnConflict, Orphans, Policy, SRUN_COMMAND, execute_real_srun,
    probe_host, redirect_stop_signals,
};
pub use streams::output_file::OutputAccess;

use std::sync::{Mutex, MutexGuard, PoisonError};

use error::{CompanionError, host_error};

/// An executable that checks whether it is restored correctly. It creates the file `ready`, and
/// waits for the file `resumed`. It exits with 0 only if it was started before that file existed.
pub const TEST_PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/test_program"));

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
