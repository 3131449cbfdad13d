//! Starts the page servers and stations of a job, keeps them running, and stops them.
//!
//! ```text
//!   run ── coordinator: setup, progress, result ─────────────────────────────► cluster
//!    ├──── a run on this machine ──────────────────────────► agent ──► page servers, stations
//!    └──── ssh or srun ──► relay ── Unix socket ──► daemon ─► agent ──► page server, stations
//! ```
//!
//! Each host has one *agent*, a thread that executes the decisions of the state machines in the
//! `decisions` module. The launcher has no persistent state, because the program's entire state is
//! in the heap. Any process may crash, including this one. Calling [`run()`] again with the same
//! directory resumes the program.
//!
//! Members and daemons are subcommands of the current executable, which must be `plurix`.

pub mod admin;
mod agent;
pub mod checkpoint;
mod claim;
mod clock;
pub mod cluster;
mod config;
mod coordinator;
pub mod daemon;
mod decisions;
pub mod directory_lease;
pub mod doctor;
mod error;
mod event;
pub mod hosts;
mod job;
pub mod join;
mod local;
mod member;
mod pacer;
mod protocol;
mod remove_job;
pub mod resume_gate;
mod run;
pub mod signals;
mod stall;
mod status_probe;
pub mod threads;
pub mod version;

pub use clock::format_duration;
pub use config::{Config, Recovery, Settings};
pub use error::{Error, Result};
pub use event::{Event, Injection, Level, Observer, UserRequest};
pub use local::{SERVERS_MAX, create_network};
pub use member::{Alert, EXIT_FATAL, ExitCause, Failure, Fault, MemberId, Report};
pub use remove_job::remove_job;
pub use run::{EXIT_PREEMPTED, Outcome, run};
pub use status_probe::FAST_PERIOD;

/// Returns a random number that is not suitable for secrets.
pub fn random() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}

/// Iterates over the UTF-8 names in `dir`. A directory that cannot be read has none.
fn file_names(dir: &std::path::Path) -> impl Iterator<Item = String> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.flat_map(|entry| entry.file_name().into_string())
}
