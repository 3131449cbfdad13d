//! Checkpoint and restore of a tree of unmodified Linux processes, and of the files they change.
//!
//! A *companion* process runs the program as its child and controls it with `ptrace`. No library is
//! loaded into the program, and no privileges are needed. The companion of a restored program is
//! the first process of a [private PID namespace](enter_namespaces), so the program keeps its
//! process and thread ids. Where that is forbidden, the companion translates them.
//!
//! ```text
//!   program ── writes, renames, … (selected by seccomp) ──► ProcessTree ──► Host: undo log, output
//!      ├────── registers, signals, descriptors, mappings ──► Image
//!      └────── modified pages (PAGEMAP_SCAN, soft-dirty) ──► Tracker, Snapshot
//! ```
//!
//! This crate does not store anything. Its user implements [`Host`] and [`PageSource`], and decides
//! when to take a checkpoint.
//!
//! **Invariants**
//! 1. An [`Image`] and its pages describe all processes at one instant, at which all threads are
//!    stopped. State that cannot be restored prevents the checkpoint; see [`Error::Unsupported`].
//! 2. A change to a file is in the undo log before it takes effect, and can be undone after a
//!    power failure.
//! 3. A rollback removes only bytes that the program has written.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]
// The system call numbers have the names that `libc` gives them.
#![allow(non_upper_case_globals)]

mod arch;
mod container;
pub mod distributed;
mod error;
mod files;
mod image;
mod inspection;
mod memory;
mod probe;
mod procfs;
#[allow(unsafe_code)]
mod sys;
mod tracer;

pub use arch::{CpuFeatures, CpuLevel};
pub use error::{Error, Result};
pub use files::roll_back_files;
pub use image::{Image, MappingFlags};
pub use memory::{
    Digest, Digests, IdenticalCode, Loader, PAGE_BYTES, PAGES_END, PageHasher, PageIndex,
    PageSource, ReadAhead, Snapshot, Tracker,
};
pub use plurix_undo::{
    Diverged, Files, History, LineOrder, OnConflict, Policy, RangeSet, Replay, Root, Unsynced,
};
pub use probe::{Probe, probe_host};
pub use procfs::{path_of, processes, read_text as read_proc_file};
pub use sys::descriptors::duplicate as duplicate_descriptor;
pub use sys::namespaces::{Isolation, Namespaces, enter_namespaces};
pub use sys::termination_signals::redirect_stop_signals;
pub use sys::{Limit, limits, open_terminal, resident_buffer, signal_name};
pub use tracer::srun::{SRUN_COMMAND, execute_real_srun};
pub use tracer::{
    Allocations, Exit, Host, Launch, Library, Origin, Orphans, ProcessTree, Resources, Writers,
};
