//! End-to-end tests of the `plurix` command with real processes. They share one test binary, so
//! that it is linked only once and tests that wait can overlap.

#![allow(
    clippy::unwrap_used,
    reason = "a panic is the right way to fail a test"
)]

mod backup_faults;
mod backup_restore;
mod backup_shards;
mod c_clients;
mod c_teams;
mod chaos;
mod checkpoint_command;
mod checkpoint_corruption;
mod checkpoints;
mod common;
mod compare;
mod deploy;
mod disk_full;
#[cfg(target_arch = "x86_64")]
mod executables;
mod file_descriptors;
mod gpu;
mod guide;
mod hostile_peers;
mod introspection;
mod jobs;
mod keys;
mod launcher;
mod limits;
mod members;
mod multi_host;
mod option_compatibility;
mod outbox;
mod replica_checkpoints;
mod replication;
mod resume;
mod run;
mod shards;
mod silent_failures;
mod snoop;
mod stalls;
mod store_only;
mod subcommands;
mod team_checkpoints;
mod teams;
mod timeline;
mod top;
mod traces;
mod users;
mod wal_recovery;
