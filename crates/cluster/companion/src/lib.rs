//! Runs an unmodified executable as a job that survives the loss of its host.
//!
//! The client stores the executable and its libraries in the heap as a [bundle](bundle()). A
//! station starts a *worker* process, which is the companion of [`plurix_checkpointer`] and
//! connects it to the cluster:
//!
//! ```text
//!   program ◄─ ptrace ─► main thread ─────── undo records ──────────► heap
//!      │                 stream thread ◄──── input, output, signals ─► heap ◄──► plurix run
//!      └──── pages ────► checkpoint thread ◄─ checkpoints ───────────► shard stores
//! ```
//!
//! After a failure, a new worker loads the latest checkpoint, undoes the later changes to files,
//! restores the process, and drops the output that the program repeats.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

mod bundle;
mod checkpoint;
mod client;
mod error;
mod fallback;
mod file_settings;
mod heap;
mod input;
mod launch;
mod obstacles;
mod output;
mod output_file;
mod page_map;
mod peers;
mod processes;
mod profile;
mod script;
mod signals;
mod watchdog;
mod worker;

pub use bundle::{BundleError, BundleOptions, bundle};
pub use client::{ClientError, Input, adopt_directory, clean_up};
pub use file_settings::ClientFiles;
pub use output_file::OutputAccess;
pub use plurix_checkpointer::distributed::{Invalidation, RECORDING_VARIABLE, Record};
pub use plurix_checkpointer::{CpuFeatures, OnConflict, Policy, probe_host, redirect_stop_signals};
pub use worker::run_worker;

use std::sync::{Mutex, MutexGuard, PoisonError};

use error::{WorkerError, host_error};

/// An executable that checks whether it is restored correctly. It creates the file `ready`, and
/// waits for the file `resumed`. It exits with 0 only if it was started before that file existed.
pub const TEST_PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/test_program"));

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
