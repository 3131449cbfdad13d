//! Plans a run on this machine: a job with one host, whose agent is a thread of the launcher.
//!
//! On an emulated network, each member runs in a network namespace. Traffic is not encrypted, which
//! allows snooping.
//!
//! ```text
//!   launcher ── Unix socket ──► namespace 0: page server
//!                               namespace n: station n, and possibly store-only page server n
//! ```
//!
//! A *station* is a compute process. A *page server* stores the job's heap, except that a
//! *store-only* one holds only pieces of checkpoints. A *member* is a station or a page server.

mod run_dir;

use std::io::Write;
use std::net::SocketAddr;

use plurix::net::Secret;
use plurix::{TemporaryDir, private};
use plurix_netns::{Lan, Link};

use crate::agent::site::Site;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::error::{Context, Error, Result};
use crate::event::View;
use crate::job::keys::temporary_dir;
use crate::job::{Job, Server};
use crate::member::STANDALONE_SERVER;
use crate::random;
use run_dir::RunDir;
pub use run_dir::SERVERS_MAX;

const EMULATED_PORT: u16 = 7700;
/// The index of this machine among the job's hosts.
const ONLY_HOST: usize = 0;

/// The resources of a local run, which must outlive its agent.
pub(crate) struct Local {
    dir: RunDir,
    lan: Option<Lan>,
}

impl Local {
    /// Reserves the data directory, and creates the emulated network if the run has one.
    pub(crate) fn prepare(config: &Config, view: &View<'_>) -> Result<Self> {
        let dir = RunDir::reserve(config, view)?;
        let create = |link| create_network(config.stations as usize + 1, link);
        let lan = config.emulated_link.map(create).transpose()?;
        Ok(Self { dir, lan })
    }

    pub(crate) fn directory(&self) -> std::io::Result<std::path::PathBuf> {
        std::path::absolute(&self.dir.path)
    }

    /// Plans a run on this machine. Returns the job, with all page servers and stations on host 0,
    /// and its site: the executable, directory and network that its processes use. Fails if
    /// `config` does not match the page servers of an earlier run in the data directory, and
    /// otherwise records this run's page servers there, for the same check in the next run.
    pub(crate) fn plan(&self, config: &Config) -> Result<(Job, Site)> {
        let one_unnamed_host = vec![String::new()];
        let mut job = Job::new(random(), one_unnamed_host, config.settings.clone());
        job.is_local = true;
        job.is_resumed = self.dir.may_hold_earlier_run();
        job.dir = config.dir.clone().map(Into::into);
        // The host of each station.
        job.homes = vec![ONLY_HOST; config.stations as usize];
        self.dir.check_can_resume()?;
        self.dir.record_peers()?;
        job.servers = self.voting_servers(config.page_servers);

        let address = (self.dir.replicated_addresses())
            .unwrap_or_else(|| self.dir.address(STANDALONE_SERVER));
        let mut site = Site {
            executable: std::env::current_exe().context("cannot locate the plurix executable")?,
            dir: self.dir.path.clone(),
            cluster: Cluster::new(address, config.credentials.clone()),
            credential_arguments: Vec::new(),
            namespace_wrappers: Vec::new(),
            _runtime: None,
        };
        if let Some(lan) = &self.lan {
            // By default, each namespace gets a page server: one per station, and the main one.
            let servers = config.shard_servers.unwrap_or(config.stations + 1);
            emulate(lan, servers, &mut job, &mut site)?;
        }
        Ok((job, site))
    }

    /// Describes `count` page servers. A standalone one uses the data directory itself, and
    /// replicated ones each use a subdirectory.
    fn voting_servers(&self, count: u32) -> Vec<Server> {
        let server = |number, subdirectory| {
            Server::new(number, ONLY_HOST, self.dir.address(number), subdirectory)
        };
        if count == 1 {
            return vec![server(STANDALONE_SERVER, String::new())];
        }
        Vec::from_iter((1..=count).map(|it| server(it, format!("server-{it}"))))
    }
}

/// Changes a local `job` and its `site` (the environment of its processes) to run on the emulated
/// network `lan`, with a network namespace for each station and for the main page server. Adds
/// store-only page servers until there are `servers` in total.
fn emulate(lan: &Lan, servers: u32, job: &mut Job, site: &mut Site) -> Result<()> {
    // Holds the stores' directories and the secret. `site` keeps it until the run ends.
    let runtime = temporary_dir()?;

    // Page server `number` listens in namespace `number`.
    let address = |number| SocketAddr::from((Lan::address(number as usize), EMULATED_PORT));
    job.servers[0].address = address(0).to_string();
    for number in 1..servers {
        // A server's directory is joined to the data directory, which an absolute path overrides.
        let parent = std::path::absolute(runtime.path())?;
        let dir = format!("{}/{number}", parent.display());
        job.stores
            .push(Server::new(number, ONLY_HOST, address(number), dir));
    }

    use_shared_secret(site, &runtime)?;

    // For each namespace, the command that runs the executable in it.
    site.namespace_wrappers =
        Vec::from_iter(lan.hosts.iter().map(|it| it.command(&site.executable)));
    let open_key_files = Vec::new();
    site._runtime = Some((runtime, open_key_files));
    Ok(())
}

/// Has the processes of `site` authenticate with a new shared secret, over unencrypted connections.
/// The secret is stored in `runtime`. It need not be strong, because no process outside the
/// namespaces can reach their ports.
fn use_shared_secret(site: &mut Site, runtime: &TemporaryDir) -> Result<()> {
    let file = runtime.path().join("secret");
    let text = format!("{:016x}{:016x}", random(), random());
    private::create(&file)?.write_all(text.as_bytes())?;
    let secret = Secret::from_file(&file).context("cannot load the job's secret")?;
    site.cluster.credentials.secret = Some(secret);
    site.credential_arguments = vec![
        "--insecure-plain".into(),
        "--secret-file".into(),
        file.into(),
    ];
    Ok(())
}

/// Creates an emulated network, or explains what is missing.
pub fn create_network(hosts: usize, link: Link) -> Result<Lan> {
    Lan::new(hosts, Some(link)).map_err(|reason| {
        Error::Hosts(format!(
            "cannot emulate a {link} network: {}; this needs iproute2, util-linux, and root or \
             unprivileged user namespaces",
            reason.trim()
        ))
    })
}
