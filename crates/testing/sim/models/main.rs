//! Exhaustive model checking of the protocol for small bounds.
//!
//! The seeded simulator samples event orders, whereas these tests explore all of them. They run the
//! production state machines against a network, a write-ahead log (WAL), clocks and programs that
//! are small enough to enumerate.
//!
//! ```text
//!   cluster ---- station_process  a station with its memory and its program
//!      |    ---- page_server      the leader, its WAL, its restarts
//!      |    ---- invariants       properties of every reachable state
//!      v
//!   membership  snapshot_reads  task_claims    models: programs, bounds, required coverage
//! ```
//!
//! [`weak`] and [`sequential`] are instances of the [`team`] model: a few stations, one or two
//! pages, and the messages between them.
//!
//! `cargo xtask model` checks all bounds. `cargo test` checks only the smaller ones.

mod check;
mod cluster;
mod connection;
mod copy_on_write;
mod invariants;
mod membership;
mod memory;
#[path = "../../../core/protocol/tests/harness/mock_view.rs"]
mod mock_view;
mod page_server;
mod sequential;
mod snapshot_reads;
mod station_process;
mod task_claims;
mod team;
mod wal;
mod weak;
