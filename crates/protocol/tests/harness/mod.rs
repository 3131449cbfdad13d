//! What drives the state machines by hand, without a network: tests here, models in `crates/sim/models`, fuzz
//! targets in `fuzz/`.
//!
//! - `server`: a leader and what its driver does.
//! - `cluster`: a leader and stations, joined by channels.
//! - `team`: the stations of a team on such channels, with `mock_view`, a view of weak pages in plain memory.

#![allow(dead_code, reason = "each of them uses its share")]

pub(crate) mod cluster;
pub(crate) mod mock_view;
pub(crate) mod server;
pub(crate) mod team;
