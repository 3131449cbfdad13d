//! Integration tests of the store, on simulated and real disks.

#![allow(clippy::unwrap_used, reason = "a panic is a test failure")]

mod checkpoints;
mod common;
mod crash;
mod crash_model;
mod damage;
mod disk_errors;
mod format;
mod real_disk;
mod rollback;
mod shards;
mod space;
mod sync;
mod transfer;
