//! Hosts that fail without closing their connections, with real processes, TLS and default
//! settings. Every scenario must end with the result of an undisturbed run.

pub(crate) mod cluster;
mod jobs;
mod replication_links;
mod teams;
