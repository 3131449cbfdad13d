//! Jobs: programs that are stored in the heap and run by the cluster's stations.
//!
//! A job consists of an executable with its arguments, environment and input, the assignment of its
//! workers to stations, and its output. It therefore outlives every process that runs it, and the
//! client that submitted it.
//!
//! ```text
//!   submit ──► job record in the heap ◄── a station claims a slot and starts a worker process,
//!                  │    ▲                 and restarts it when it or another worker fails
//!                  │    │                                                    │
//!                  │    └── finish: exit code, remaining output ◄────────────┘
//!                  └──► output, once no rollback can undo it
//! ```
//!
//! A job runs as one process per *worker slot*. A Rust program forms its team by calling
//! [`plurix::team::launch`]. Any other executable runs as an [`unmodified`] job, whose worker
//! processes are *companions*. A job is identified by its `number`.

pub mod app;
mod catalog;
mod claim_policy;
mod error;
mod executable_check;
mod garbage_collector;
mod host_obstacle;
mod invocation_encoding;
mod journal;
mod output_reader;
mod prestart;
mod record;
pub mod restart_policy;
mod rust_job;
mod slot_runner;
mod slots;
mod submit;
mod supervisor;
pub mod unmodified;
mod wait_reason;
mod worker_command;
mod worker_exit;

pub use error::JobError;
pub use executable_check::{INTERFACE, Language, check as check_executable};
pub use garbage_collector::{RETAINED_BYTES, RETAINED_JOBS, cancel_with, collect_now};
pub use host_obstacle::Obstacle;
pub use output_reader::{Entry, OutputBatch, OutputReader, Stream};
pub use plurix::cgroup::OomWatch;
pub use plurix::team::job::{EXIT_EXCLUDED, EXIT_RESTART, EXIT_RETRY, environment};
pub use prestart::{HELD_OPTION, Prestarted, await_release};
pub use record::{
    Job, JobExit, SLOTS_MAX, State, cancel, find, finish, list, poll, set_checkpoint_policy,
};
pub use slot_runner::{SlotRunner, SlotRunnerOptions, rebalance};
pub use slots::{await_predecessor, is_registered, register_process};
pub use submit::{Submission, submit};
pub use supervisor::is_suspended;
pub use wait_reason::WaitReporter;
pub use worker_command::prestart_companion;

/// The environment variable with the path of the file that reserves the `--dir` of a run. Once
/// another run has removed that file, the processes of this run must not write anything.
pub const LEASE_VARIABLE: &str = "PLURIX_LEASE";
