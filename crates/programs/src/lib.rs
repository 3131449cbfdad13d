//! Programs that the heap holds: an executable with its arguments, environment and input, the stations that run it, and
//! what it prints. So a program outlives every process that ever ran it, also the one that has brought it.
//!
//! ```text
//!   submit ──► record in the heap ◄── a station claims a seat, and starts the executable as a process of its own
//!                  │    ▲                      │ killed, or another one of the program is: it starts it again
//!                  │    └── finish: exit code, rest of the output ◄── the program
//!                  └──► output, as far as no death can take it back
//! ```
//!
//! A program runs as several processes, one for each of its *seats*. What they are to each other is theirs: the C
//! library (`crates/capi`) makes them a team on the memory that [`Layout`] describes. A Rust program forms its
//! team by calling [`plurix::team::launch`].

mod address_space;
mod catalog;
mod collector;
mod error;
mod executable;
mod launcher;
mod layout;
mod oom;
mod output;
mod record;
pub mod rendezvous;
mod restart;
mod rust_job;
mod slots;
mod submit;
mod supervisor;

pub use collector::{RETAINED_BYTES, RETAINED_JOBS};
pub use error::JobError;
pub use executable::{INTERFACE, Language, check as check_executable};
pub use launcher::{Launcher, LauncherOptions};
pub use layout::{CHUNK_BYTES, GLOBALS_BASE, Layout, MEMORY_BASE, OUTPUT_BYTES, STACK_BYTES};
pub use oom::OomWatch;
pub use output::{DEFAULT_MODELS, Entry, OutputReader, Stream};
pub use plurix::team::job::{EXIT_EXCLUDED, EXIT_RESTART, EXIT_RETRY, environment};
pub use record::{
    Job, JobExit, SLOTS_MAX, State, cancel, find, finish, list, poll, restart_with_workers,
};
pub use slots::{WaitReporter, is_registered, register};
pub use submit::{Submission, submit, submit_with};
