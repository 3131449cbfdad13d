//! Harness that drives the state machines without a network. The models in
//! `crates/testing/sim/models` share its `mock_view`.
//!
//! - `server`: a leader with a simulated driver.
//! - `cluster`: a leader and stations, connected by in-memory channels.
//! - `team`: the stations of a team, connected by in-memory channels.
//! - `mock_view`: an in-memory view of weakly consistent pages.

pub(crate) mod cluster;
pub(crate) mod mock_view;
pub(crate) mod server;
pub(crate) mod team;
