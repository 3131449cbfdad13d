//! The tests of the command, with real processes. One program for all of them is linked once, and while one test
//! waits, another goes on.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod backups;
mod chaos;
mod checkpoint_command;
mod checkpoints;
mod common;
mod compare;
mod copies;
mod deploy;
mod descriptors;
mod disk;
mod grammar;
mod guide;
mod hostile_peers;
mod hosts;
mod images;
mod insight;
mod jobs;
mod keys;
mod launcher;
mod limits;
mod logs;
mod members;
mod outbox;
mod replay;
mod replication_links;
mod run;
mod scenes;
mod servers;
mod shares;
mod silent_failures;
mod snoop;
mod stalls;
mod teams;
mod timeline;
mod top;
