//! The protocol checked exhaustively for small bounds: every order of every event, instead of the
//! many orders that seeds draw. The machines are those that run in production; around them stand a
//! network, a log, clocks and programs that are small enough to be enumerated.
//!
//! ```text
//!   cluster ---- process      a station with its memory and its program
//!      |    ---- page_server  the leader, its log, its restarts
//!      |    ---- rules        what no reachable state may break
//!      v
//!   membership  snapshot  claims      the models: programs, bounds, what must be seen to happen
//! ```
//!
//! [`weak`] and [`sequential`] stand for themselves: members of a team, a page or two, and what they say to each other.
//!
//! `cargo xtask model` checks all bounds; `cargo test` the smaller ones.

mod check;
mod cluster;
mod connection;
mod copy_on_write;
mod invariants;
mod membership;
mod memory;
mod page_server;
mod peer_channels;
mod sequential;
#[path = "../../protocol/tests/harness/mock_view.rs"]
mod sketch;
mod snapshot_reads;
mod station_process;
mod task_claims;
mod wal;
mod weak;
