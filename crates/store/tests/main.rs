//! The tests of the store, on a simulated disk and on real ones.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod checkpoints;
mod common;
mod crash;
mod damage;
mod disk_errors;
mod format;
mod real_disk;
mod rollback;
mod space;
mod transfer;
