//! The tests of the command, with real processes. One program for all of them is linked once, and while one test
//! waits, another goes on.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod backup_faults;
mod backup_restore;
mod chaos;
mod checkpoint_command;
mod checkpoint_corruption;
mod checkpoints;
mod common;
mod compare;
mod deploy;
mod disk_full;
mod file_descriptors;
mod guide;
mod hostile_peers;
mod introspection;
mod jobs;
mod keys;
mod launcher;
mod limits;
mod members;
mod multi_host;
mod outbox;
mod raytrace_scenes;
mod replica_offload;
mod replication;
mod replication_links;
mod run;
mod silent_failures;
mod snoop;
mod stalls;
mod subcommands;
mod teams;
mod timeline;
mod top;
mod traces;
mod wal_recovery;
