//! Where a run keeps its heap and its socket.

use std::path::PathBuf;

use anyhow::anyhow;
use plurix::TemporaryDir;
use plurix::net::Address;

/// The directory of a run; a temporary one is removed with it.
#[derive(Debug)]
pub(super) struct RunDir {
    /// The page server's directory.
    pub(super) heap: PathBuf,
    /// Where it listens, if there is one.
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
                        "cannot make a directory in {parent}: {error}; set TMPDIR, or give --dir"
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

    /// The directory of a page server.
    pub(super) fn dir(&self, server: u32) -> PathBuf {
        match server {
            0 => self.heap.clone(),
            number => self.heap.join(format!("server-{number}")),
        }
    }

    /// Where a page server listens.
    pub(super) fn address(&self, server: u32) -> Address {
        match server {
            0 => self.listen.clone(),
            number => Address::in_directory(&self.dir(number)),
        }
    }

    /// Where all page servers listen, if there are several.
    pub(super) fn addresses(&self) -> Option<Address> {
        let all = (1..=self.servers).map(|number| self.address(number));
        (self.servers > 1).then(|| Address::Any(all.collect()))
    }
}
