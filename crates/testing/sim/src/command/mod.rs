//! Implementation of the commands. Real clocks and threads are confined to this module and never
//! affect a run.

mod failure;
pub(crate) mod mutants;
mod pool;
pub(crate) mod seeds;

use std::time::Instant;

#[allow(
    clippy::disallowed_methods,
    reason = "wall-clock time only measures the simulator and does not affect a run"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}
