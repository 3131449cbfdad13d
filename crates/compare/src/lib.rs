//! A comparison of designs of distributed memory: the same programs on each of them, with all ways to take checkpoints,
//! with and without deaths. This crate says which runs are to be made and in which order, and writes the report; it starts
//! no process itself.
//!
//! ```text
//!   plan.toml ─► Plan ─► Cell, Cell, … in random order, block by block ─► command lines
//!                                                                            │ the caller runs them
//!   report.html, runs.csv ◄─ Report ◄─ questions ◄─ Journal ◄─ Outcome ◄─────┘
//!                               └─ Estimated: what was recorded, played on many stations
//! ```
//!
//! All numbers and sentences of a report are computed from the outcomes. A run that failed is in it as failed.

mod analysis;
mod configuration;
mod journal;
mod plan;
mod random;
mod report;
mod simulation;
pub mod statistics;

pub use configuration::{Checkpoints, Configuration, Faults};
pub use journal::{Journal, JournalError, Outcome};
pub use plan::{Plan, PlanError, Program, Study};
pub use report::{Machine, render_report};
pub use simulation::Simulation;
