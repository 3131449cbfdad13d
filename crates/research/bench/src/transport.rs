//! How the processes of a benchmark exchange messages and wait for them.

use std::path::Path;
use std::time::Duration;

use plurix::Options;
use serde::{Deserialize, Serialize};

/// The transport between two processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Transport {
    /// Shared memory with a Unix socket, the default between processes on one host.
    #[default]
    Shared,
    /// A Unix socket only, the fallback if shared memory is unavailable.
    Unix,
    Tcp,
}

impl Transport {
    /// The transports that stations use by default, within a host and between hosts.
    pub(crate) const DEFAULTS: [Self; 2] = [Self::Shared, Self::Tcp];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Shared => "shm",
            Self::Unix => "unix",
            Self::Tcp => "tcp",
        }
    }

    /// Returns the transport's name for reports.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Shared => "shared memory",
            Self::Unix => "Unix socket",
            Self::Tcp => "TCP",
        }
    }

    /// Returns station options that select this transport.
    pub(crate) fn station_options(self) -> Options {
        let mut options = Options::default();
        options.shm_transport = self == Self::Shared;
        options
    }

    /// Returns the listen address for a server whose files are in `directory`.
    pub(crate) fn listen_address(self, directory: &Path) -> String {
        match self {
            Self::Shared | Self::Unix => format!("unix:{}", directory.join("socket").display()),
            Self::Tcp => "127.0.0.1:0".to_owned(),
        }
    }
}

/// How client and server wait for messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WaitMode {
    /// Busy-poll the socket.
    Spinning,
    /// Sleep in the kernel until a message arrives.
    Blocking,
}

impl WaitMode {
    pub(crate) const ALL: [Self; 2] = [Self::Spinning, Self::Blocking];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Spinning => "spinning",
            Self::Blocking => "blocking",
        }
    }

    /// Returns how long to busy-poll a socket before sleeping.
    pub(crate) fn spin_duration(self) -> Duration {
        match self {
            Self::Spinning => Duration::from_secs(10),
            Self::Blocking => Duration::ZERO,
        }
    }
}
