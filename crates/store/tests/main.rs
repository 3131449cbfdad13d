//! The tests of the store, on a simulated disk and on real ones.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod checkpoints;
mod common;
mod crash;
mod damage;
mod faults;
mod format;
mod go_back;
mod real_disk;
mod room;
mod transfer;
