//! Experiments that compare DSM designs by running the same programs under each consistency model
//! and checkpoint strategy, with and without failures. This crate plans the runs and writes the
//! report. It starts no processes.
//!
//! ```text
//!   plan.toml ─► Plan ─► Configurations, in randomized blocks ─► command lines
//!                                                                     │ run by the caller
//!   report.html, results.json ◄─ Cells ◄─ Journal ◄─ Outcome ◄────────┘
//! ```
//!
//! [`Plan::due`] repeats a configuration until its [`Cell`] is conclusive, or the time is used up.
//! A [`Simulation`] holds the results of replaying a recorded trace on many stations.

mod cells;
mod configuration;
mod journal;
mod plan;
mod random;
mod report;
mod simulation;
mod statistics;

pub use cells::{Cell, Verdict};
pub use configuration::{Checkpoints, Configuration, Context, Faults, HOSTS, LOCAL};
pub use journal::{Journal, JournalError, Outcome, checksum_of};
pub use plan::{Plan, PlanError, Program, Study};
pub use report::{Machine, render_report};
pub use simulation::{Simulation, Validation, validate};
