//! The configuration of a run.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use plurix::net::{Address, Credentials};
use serde::{Deserialize, Serialize};

use crate::hosts::Hosts;

/// The cluster that [`run`](crate::run()) starts.
#[derive(Debug, Default)]
pub struct Config {
    /// `None` for a run on this machine.
    pub hosts: Option<Hosts>,
    /// The data directory on every host. `None` selects a temporary directory.
    pub dir: Option<PathBuf>,
    /// Number of stations.
    pub stations: u32,
    /// Number of voting page servers.
    pub page_servers: u32,
    /// Whether the run may start with one page server if too few hosts are usable.
    pub may_run_standalone: bool,
    /// Number of hosts that store shards. `None` selects all hosts.
    pub shard_servers: Option<u32>,
    /// The address of a local page server. `None` selects a socket in the data directory.
    pub listen: Option<Address>,
    /// Gives each member of a local run a network namespace with this link.
    pub emulated_link: Option<plurix_netns::Link>,
    /// The credentials for a local page server. Other runs generate their own.
    pub credentials: Credentials,
    /// Whether the program is an unmodified executable, which depends on its first CPU.
    pub is_unmodified: bool,
    /// Time after which the run fails.
    pub timeout: Option<Duration>,
    /// The part of the configuration that agents receive.
    pub settings: Settings,
}

/// How agents start and supervise the members of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// What the program resumes from.
    pub recovery: Recovery,
    /// The timeout of the cluster's failure detector.
    pub failure_timeout: Duration,
    /// Whether a failed station of a local run is restarted only if it was the last one.
    pub shrinks_on_failure: bool,
    /// Further arguments of `plurix cluster station`.
    pub station_arguments: Vec<OsString>,
    /// Further arguments of `plurix cluster page-server`.
    pub server_arguments: Vec<OsString>,
    /// Arguments that roll the heap back. Restarted page servers do not get them.
    pub restore_arguments: Vec<OsString>,
    /// The backup location of the voting page servers, and their further arguments.
    pub backup: Option<(String, Vec<OsString>)>,
}

/// What a job resumes from after one of its stations has been stopped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recovery {
    /// The heap, to which its tasks or transactional phases commit.
    #[default]
    Heap,
    /// Its team's latest checkpoint.
    Checkpoint,
    /// The beginning, because its team takes no checkpoints.
    Restart,
}
