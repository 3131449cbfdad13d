//! Harness that drives the state machines without a network. It is shared by these tests, the
//! models in `crates/testing/sim/models` and the fuzz targets in `fuzz/`.
//!
//! - `server`: a leader with a simulated driver.
//! - `cluster`: a leader and stations, connected by in-memory channels.
//! - `team`: the stations of a team, connected by in-memory channels.
//! - `mock_view`: an in-memory view of weakly consistent pages.

#![allow(dead_code, reason = "each user of the harness needs only part of it")]

pub(crate) mod cluster;
pub(crate) mod mock_view;
pub(crate) mod server;
pub(crate) mod team;
