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

mod catalog;
mod collector;
mod error;
mod executable;
mod host;
mod layout;
mod memory;
mod oom;
mod output;
mod record;
mod restart;
pub mod rounds;
mod rust;
mod slots;
mod submit;
mod supervisor;

pub use collector::{RETAINED_BYTES, RETAINED_JOBS};
pub use error::ProgramError;
pub use executable::{INTERFACE, Language, check as check_executable};
pub use host::{Host, HostOptions};
pub use layout::{GLOBALS, Layout, MEMORY, OUTPUT_BYTES, STACK_BYTES, UNIT_BYTES};
pub use oom::OomWatch;
pub use output::{Entry, MODELS, Output, Stream};
pub use plurix::team::job::{EXCLUDED, LOST, RETRY, environment};
pub use record::{Ending, Program, SEATS_MAX, State, cancel, find, finish, grow, list, poll};
pub use slots::{WaitReporter, is_registered, register};
pub use submit::{Submission, submit, submit_and};
