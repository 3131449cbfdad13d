//! Data directories and socket addresses of a local run's page servers.

use std::path::PathBuf;

use anyhow::{anyhow, bail};
use plurix::TemporaryDir;
use plurix::net::Address;

/// Maximum value of `--page-servers`.
pub(super) const SERVERS_MAX: u32 = 9;

/// The data directory of a run. A temporary directory is removed on drop.
#[derive(Debug)]
pub(super) struct RunDir {
    /// Path of the data directory. Replicated page servers each use a subdirectory.
    pub(super) heap: PathBuf,
    /// Listen address of a standalone page server.
    listen: Address,
    servers: u32,
    /// Whether the heap outlives the run.
    pub(super) is_persistent: bool,
    _temporary: Option<TemporaryDir>,
}

impl RunDir {
    pub(super) fn new(
        dir: Option<PathBuf>,
        listen: Option<Address>,
        servers: u32,
    ) -> anyhow::Result<Self> {
        let is_persistent = dir.is_some();
        let (heap, temporary) = match dir {
            Some(dir) => (dir, None),
            None => {
                let created = TemporaryDir::new().map_err(|error| {
                    let parent = std::env::temp_dir();
                    let parent = parent.display();
                    anyhow!(
                        "cannot create a directory in {parent}: {error}; set TMPDIR or use --dir"
                    )
                })?;
                (created.heap(), Some(created))
            }
        };
        Ok(Self {
            listen: listen.unwrap_or_else(|| Address::in_directory(&heap)),
            heap,
            servers,
            is_persistent,
            _temporary: temporary,
        })
    }

    /// Returns whether the data directory may hold the heap of an earlier run.
    pub(super) fn has_files(&self) -> bool {
        let mut entries = std::fs::read_dir(&self.heap).into_iter().flatten();
        self.is_persistent && entries.next().is_some()
    }

    /// Fails if the data directory holds the heap or the shards of a page server that this run does
    /// not start. The run would otherwise start over, or miss parts of its checkpoint.
    pub(super) fn check_layout(&self) -> anyhow::Result<()> {
        let is_heap = |server: &u32| self.dir(*server).join("cluster").exists();
        let mut entries = std::fs::read_dir(&self.heap)
            .into_iter()
            .flatten()
            .flatten();
        let is_from_hosts = entries.any(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            matches!(
                name.split('-').collect::<Vec<_>>()[..],
                ["server" | "store", _, _]
            )
        });
        let remedy = match (0..=SERVERS_MAX).rfind(is_heap) {
            _ if is_from_hosts => "--hosts".to_owned(),
            Some(0) if self.servers > 1 => "--page-servers 1".to_owned(),
            Some(last @ 1..) if last > self.servers || self.servers == 1 => {
                format!("--page-servers {}", last.max(2))
            }
            _ => return Ok(()),
        };
        let dir = self.heap.display();
        bail!("{dir} holds a run with {remedy}; resume it with {remedy}, or use a new --dir")
    }

    /// Returns the data directory of a page server. Number 0 is the standalone server.
    pub(super) fn dir(&self, server: u32) -> PathBuf {
        match server {
            0 => self.heap.clone(),
            number => self.heap.join(format!("server-{number}")),
        }
    }

    /// Returns the listen address of a page server. Number 0 is the standalone server.
    pub(super) fn address(&self, server: u32) -> Address {
        match server {
            0 => self.listen.clone(),
            number => Address::in_directory(&self.dir(number)),
        }
    }

    /// Returns the addresses of all page servers, or `None` if there is only one.
    pub(super) fn addresses(&self) -> Option<Address> {
        let all = (1..=self.servers).map(|number| self.address(number));
        (self.servers > 1).then(|| Address::Any(all.collect()))
    }
}
