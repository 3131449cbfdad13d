//! Data directories and socket addresses of a local run's page servers.
//!
//! A *page server* stores the job's heap. A run has either one *standalone* server, number 0, which
//! uses the data directory itself, or several *replicated* ones, which are numbered from 1 and each
//! have a subdirectory. The *peers* are the replicated servers that the previous run has recorded.

use std::io::Write;
use std::path::PathBuf;

use plurix::checkpoints::is_launcher_file;
use plurix::net::Address;
use plurix::{TemporaryDir, private};

use crate::config::Config;
use crate::directory_lease::Lease;
use crate::error::{Context, Result, bail, ensure};
use crate::event::{Level, View};
use crate::job::keys::temporary_dir;
use crate::member::STANDALONE_SERVER;

/// Maximum value of `--page-servers`.
pub const SERVERS_MAX: u32 = 9;
/// The file that lists the addresses with which the replicated page servers were last started.
const PEERS_FILE: &str = "peers";
const PEERS: plurix::envelope::Format = plurix::envelope::Format::new("peer list", 1);

/// The data directory of a run. A temporary directory is removed on drop.
#[derive(Debug)]
pub(super) struct RunDir {
    /// Path of the data directory. Replicated page servers each use a subdirectory.
    pub(super) path: PathBuf,
    /// Listen address of a standalone page server.
    listen: Address,
    server_count: u32,
    /// Whether the heap outlives the run.
    is_persistent: bool,
    _lease: Option<Lease>,
    _temporary: Option<TemporaryDir>,
}

impl RunDir {
    /// Provides the data directory of a local run. With `--dir`, acquires a lease that keeps other
    /// runs out of that directory. Otherwise creates a temporary one. Dropping the result releases
    /// the lease, or deletes the temporary directory.
    pub(super) fn reserve(config: &Config, view: &View<'_>) -> Result<Self> {
        let (path, lease, temporary) = if let Some(dir) = &config.dir {
            let lease = Lease::acquire(dir, crate::random(), |it| view.print(Level::Warnings, it))?;
            (dir.clone(), Some(lease), None)
        } else {
            let temporary = temporary_dir()?;
            (temporary.heap(), None, Some(temporary))
        };
        Ok(Self {
            listen: (config.listen.clone()).unwrap_or_else(|| Address::in_directory(&path)),
            path,
            server_count: config.page_servers,
            is_persistent: lease.is_some(),
            _lease: lease,
            _temporary: temporary,
        })
    }

    /// Returns whether the data directory may hold the heap of an earlier run.
    pub(super) fn may_hold_earlier_run(&self) -> bool {
        let entries = std::fs::read_dir(&self.path).into_iter().flatten();
        let mut names = entries.flatten().map(|it| it.file_name());
        self.is_persistent && names.any(|it| !is_launcher_file(&it.to_string_lossy()))
    }

    /// Fails if the data directory holds a run with another arrangement of page servers than this
    /// run has, and names the option with which to resume it. The run would otherwise start over,
    /// miss parts of its checkpoint, or never have a leader.
    pub(super) fn check_can_resume(&self) -> Result<()> {
        let peers = self.recorded_peers()?;
        let highest_with_data = (0..=SERVERS_MAX).rfind(|it| self.has_data(*it));

        if self.holds_run_on_hosts() {
            return self.fail_needing_option("--hosts");
        }
        match highest_with_data {
            None => Ok(()),
            Some(STANDALONE_SERVER) if self.server_count > 1 => {
                self.fail_needing_option("--page-servers 1")
            }
            Some(STANDALONE_SERVER) => Ok(()),
            Some(last) => self.check_can_resume_replicated(last, &peers),
        }
    }

    /// Fails unless this run can resume an earlier run with replicated page servers. `last` is the
    /// highest number of a server that has left data. `peers` are the addresses that the earlier
    /// run has recorded, and are empty if there is no record.
    fn check_can_resume_replicated(&self, last: u32, peers: &[Address]) -> Result<()> {
        if peers.len() == self.server_count as usize {
            // The number of servers matches, but some may have lost their data.
            let (intact, lost): (Vec<_>, Vec<_>) =
                (1..=self.server_count).partition(|it| self.has_data(*it));
            return self.check_lost_servers(&intact, &lost, peers);
        }
        if !peers.is_empty() {
            return self.fail_needing_option(&format!("--page-servers {}", peers.len()));
        }

        // Without a record, only a lower bound is known. A replicated run has at least two servers.
        let count_min = last.max(2);
        if self.server_count < count_min {
            return self.fail_needing_option(&format!("--page-servers {count_min}"));
        }
        Ok(())
    }

    /// Whether page server number `server` has left data, which the file `cluster` shows.
    fn has_data(&self, server: u32) -> bool {
        self.dir(server).join("cluster").exists()
    }

    /// Fails with the message that the run in the data directory can be resumed only with `option`.
    fn fail_needing_option(&self, option: &str) -> Result<()> {
        let dir = self.path.display();
        bail!(
            Directory: "{dir} holds a run with {option}; resume it with {option}, or use a new \
             --dir"
        )
    }

    /// Whether the data directory is from a run on several hosts, whose page server directories are
    /// named `server-N-ID` and `store-N-ID`.
    fn holds_run_on_hosts(&self) -> bool {
        crate::file_names(&self.path).any(|name| {
            let parts = Vec::from_iter(name.split('-'));
            matches!(parts[..], ["server" | "store", _, _])
        })
    }

    /// Returns the addresses of the replicated page servers that the previous run has recorded in
    /// the data directory. The list is empty if there is no such record, as for a standalone
    /// server.
    fn recorded_peers(&self) -> Result<Vec<Address>> {
        let bytes = std::fs::read(self.path.join(PEERS_FILE)).unwrap_or_default();
        if bytes.is_empty() {
            return Ok(Vec::new());
        }
        // `payload` checks and strips the file's format header. The rest is the text of a single
        // `Address`, which lists all servers. Text that cannot be parsed counts as no record.
        let payload = PEERS.payload(&bytes).map_err(std::io::Error::other)?;
        let list = str::from_utf8(payload)
            .ok()
            .and_then(|text| text.parse().ok());
        Ok(list.map_or_else(Vec::new, Address::into_vec))
    }

    /// Checks that a replicated run can resume although the page servers with the numbers `lost`
    /// have no data. The `intact` ones must be a quorum, and the first lost server must keep its
    /// address from the previous run, which `peers` lists.
    fn check_lost_servers(&self, intact: &[u32], lost: &[u32], peers: &[Address]) -> Result<()> {
        let (Some(first_intact), Some(lost_server)) = (intact.first(), lost.first()) else {
            // Either no server has lost its data, or none has any data to resume from.
            return Ok(());
        };
        let dir = self.path.display();
        let survivor_dir = self.dir(*first_intact);
        let survivor = survivor_dir.display();
        ensure!(
            intact.len() > lost.len(),
            Directory: "only {} of {} page servers in {dir} have their data, which is not a \
             quorum; restore a backup, or start and stop 'plurix cluster page-server \
             --force-new-cluster --dir {survivor}' and resume with --page-servers 1 --dir \
             {survivor}",
            intact.len(),
            self.server_count
        );
        // The others accept an empty server only at the address of the one that it replaces. All
        // addresses derive from the data directory's path, so checking one server suffices.
        let previous = &peers[*lost_server as usize - 1];
        ensure!(
            *previous == self.address(*lost_server),
            Directory: "page server {lost_server} in {dir} has lost its data, and can be replaced \
             only at its previous address {previous}; resume once with the previous --dir"
        );
        Ok(())
    }

    /// Records the addresses of replicated page servers for [`Self::check_can_resume`] in the next
    /// run. Does nothing for a temporary directory or a standalone server.
    pub(super) fn record_peers(&self) -> Result<()> {
        if !self.is_persistent {
            return Ok(());
        }
        let Some(peers) = self.replicated_addresses() else {
            return Ok(());
        };
        let path = self.path.join(PEERS_FILE);
        private::create(&path)
            .and_then(|mut file| file.write_all(&PEERS.wrap(peers.to_string().as_bytes())))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the data directory of a page server.
    pub(super) fn dir(&self, server: u32) -> PathBuf {
        match server {
            STANDALONE_SERVER => self.path.clone(),
            number => self.path.join(format!("server-{number}")),
        }
    }

    /// Returns the listen address of a page server.
    pub(super) fn address(&self, server: u32) -> Address {
        match server {
            STANDALONE_SERVER => self.listen.clone(),
            number => Address::in_directory(&self.dir(number)),
        }
    }

    /// Returns the addresses of all page servers, or `None` if there is only one.
    pub(super) fn replicated_addresses(&self) -> Option<Address> {
        let all = (1..=self.server_count).map(|number| self.address(number));
        (self.server_count > 1).then(|| Address::Any(all.collect()))
    }
}
