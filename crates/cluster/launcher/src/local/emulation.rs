//! `--emulate-network`: runs each member on a host of its own, which is a network namespace.
//!
//! ```text
//!   supervisor ── Unix socket ──► host 0: page server
//!                                 host n: station n, and possibly store-only page server n
//! ```
//!
//! The members are still children of the supervisor, so faults can be injected as in a local run.
//! Traffic is not encrypted, which allows snooping.

use std::ffi::OsString;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use plurix::net::{Credentials, Secret};
use plurix::{TemporaryDir, private};
use plurix_netns::{Lan, Link};

use super::kill_spec::MemberId;
use super::options::Options;
use super::random;
use crate::UsageError;

/// The port of the page servers.
const PORT: u16 = 7700;
const SECRET_FILE: &str = "secret";

/// The emulated hosts of a run.
#[derive(Debug)]
pub(super) struct Emulation {
    lan: Lan,
    /// Holds the cluster's secret and the data of the store-only page servers.
    dir: TemporaryDir,
    /// Number of store-only page servers.
    pub(super) stores: u32,
}

/// Creates an emulated network, or explains what is missing.
pub(crate) fn create_network(hosts: usize, link: Link) -> anyhow::Result<Lan> {
    Lan::new(hosts, Some(link)).map_err(|reason| {
        anyhow!(
            "cannot emulate a {link} network: {}; this needs iproute2, util-linux, and root or \
             unprivileged user namespaces",
            reason.trim()
        )
    })
}

impl Emulation {
    /// Rejects the options that cannot be combined with `--emulate-network`.
    pub(super) fn check(options: &Options) -> Result<(), UsageError> {
        let (given, hosts) = (&options.hosts, options.stations + 1);
        let conflicts = [
            ("--dir", options.dir.is_some()),
            ("--listen", options.listen.is_some()),
            ("--page-servers", options.page_servers > 1),
            ("--keys or a secret", !options.forwarded.security.is_empty()),
        ];
        let message = if let Some((name, _)) = conflicts.iter().find(|it| it.1) {
            format!("--emulate-network cannot be combined with {name}; remove one of them")
        } else if hosts as usize > Lan::HOSTS_MAX {
            format!(
                "--emulate-network allows at most {} stations",
                Lan::HOSTS_MAX - 1
            )
        } else if let Some(count) = given.shard_servers.filter(|it| !(1..=hosts).contains(it)) {
            format!("invalid --shard-servers {count}: expected 1 to {hosts}, the number of hosts")
        } else {
            return Ok(());
        };
        Err(UsageError(message))
    }

    /// Creates the hosts, or returns `None` without `--emulate-network`.
    pub(super) fn start(options: &Options) -> anyhow::Result<Option<Self>> {
        let Some(link) = options.hosts.emulate_network else {
            return Ok(None);
        };
        let hosts = options.stations + 1;
        let lan = create_network(hosts as usize, link)?;
        let dir = TemporaryDir::new()?;
        // No process outside the namespaces can reach their ports, so the secret need not be
        // strong.
        let secret = format!("{:016x}{:016x}", random(), random());
        private::create(&dir.path().join(SECRET_FILE))?.write_all(secret.as_bytes())?;
        let stores = options.hosts.shard_servers.unwrap_or(hosts) - 1;
        Ok(Some(Self { lan, dir, stores }))
    }

    /// Returns the credentials with which the supervisor connects to the page server.
    pub(super) fn credentials(&self) -> anyhow::Result<Credentials> {
        let mut credentials = Credentials::default();
        credentials.secret = Some(Secret::from_file(&self.dir.path().join(SECRET_FILE))?);
        Ok(credentials)
    }

    /// Returns the address of page server `number` on the emulated network.
    pub(super) fn server_address(number: u32) -> SocketAddr {
        (Lan::address(number as usize), PORT).into()
    }

    /// Returns the arguments of the store-only page server `number`, without common settings.
    pub(super) fn store_arguments(&self, number: u32) -> Vec<OsString> {
        let join = format!("--join={}", Self::server_address(0));
        let arguments = ["page-server", "--json", "--store-only", &join, "--dir"];
        let dir = self.dir.path().join(number.to_string());
        let arguments = arguments.into_iter().map(OsString::from);
        arguments.chain([dir.into()]).collect()
    }

    /// Returns the program and arguments that run `plurix` with `arguments` on the host of
    /// `member`.
    pub(super) fn command(
        &self,
        member: MemberId,
        plurix: &Path,
        arguments: &[OsString],
    ) -> (PathBuf, Vec<OsString>) {
        let (MemberId::Server(host) | MemberId::Station(host)) = member;
        let mut command = self.lan.hosts[host as usize].command(plurix);
        command
            .args(arguments)
            .args(["--insecure-plain", "--secret-file"]);
        command.arg(self.dir.path().join(SECRET_FILE));
        if member.is_server() {
            command.arg(format!("--listen={}", Self::server_address(host)));
        }
        let arguments = command.get_args().map(OsString::from);
        (command.get_program().into(), arguments.collect())
    }
}
