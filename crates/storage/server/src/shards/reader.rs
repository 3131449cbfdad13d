//! Reads the shards of a heap checkpoint for a backup: from the local data directory if possible,
//! and otherwise from the stores that hold them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_net::handshake::Client;
use plurix_net::{Address, Connection, Credentials, LeaderLocator};
use plurix_protocol::leader;
use plurix_store::{
    Inspector, SHARDS_DIRECTORY, ShardFile, ShardStore, StoreError, shard_directory,
};
use plurix_wire::message::shards::{Holder, ShardRef};
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::{CheckpointId, ClusterId, Compression};

use super::ShardCopy;
use crate::ServerOptions;
use crate::peers::Peers;

/// Maximum time to connect to a page server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of local shard files that are held open, which protects them even if the leader
/// does not.
const OPEN_FILES_MAX: usize = 128;

type Failure = Box<dyn std::error::Error>;

/// Provides the shards of a heap checkpoint, which may be on other hosts.
pub struct ShardReader {
    dir: PathBuf,
    remote: Option<RemoteShards>,
    /// The connection to the leader, which protects the pinned shards until it is closed.
    leader: Option<Connection>,
    /// The pinned shards, with their last known holders.
    pinned: BTreeMap<ShardRef, Vec<Holder>>,
    opened: BTreeMap<ShardRef, ShardFile>,
}

/// Access to the shard stores of a running cluster.
#[derive(Debug, Clone)]
pub struct RemoteShards {
    pub(super) leader: LeaderLocator,
    cluster: ClusterId,
    credentials: Credentials,
    /// Holds one fetched shard at a time. It is created, and then removed with all of its contents.
    scratch: PathBuf,
    /// Compression of the fetched shards.
    compression: Compression,
    /// Fetching fails rather than leave less than this many bytes of free disk space.
    pub(super) reserved_bytes: u64,
}

impl RemoteShards {
    /// Prepares to fetch shards on behalf of the page server that has these `options`.
    pub(crate) fn for_server(
        options: &ServerOptions,
        cluster: ClusterId,
        servers: &Address,
    ) -> Self {
        let scratch = options.dir.join(SHARDS_DIRECTORY).join("fetched");
        Self {
            compression: options.compression,
            // Leave room for the WAL's next segments, because a full WAL would stop all commits.
            reserved_bytes: 2 * options.segment_bytes,
            leader: LeaderLocator::new(servers),
            cluster,
            credentials: options.credentials.clone(),
            scratch,
        }
    }

    /// Like [`for_server`](Self::for_server), for a server that has a heap and listens on `peers`.
    pub(crate) fn for_peers(options: &ServerOptions, cluster: ClusterId, peers: &Peers) -> Self {
        // Try a local socket first, because this server may not reach its own public address.
        let local = peers.addresses().into_iter().take(1);
        let servers = Address::Any(local.chain(options.servers.iter().cloned()).collect());
        Self::for_server(options, cluster, &servers)
    }

    pub(super) fn client(&self, timeout: Duration) -> Client<'_> {
        Client::new(&self.credentials, Some(self.cluster), timeout)
    }

    /// Sends `request` to the leader, over `connection` if that is still open.
    pub(crate) fn request(
        &self,
        connection: &mut Option<Connection>,
        request: &ToLeader,
    ) -> Result<ToStation, Failure> {
        let exchange = |mut connection: Connection| -> Result<_, Failure> {
            let response = connection.exchange(request, Instant::now() + RESPONSE_TIMEOUT)?;
            Ok((response.ok_or("timed out")?, connection))
        };
        let (response, used) = match connection.take().map(exchange) {
            Some(Ok(exchanged)) => exchanged,
            _ => exchange(self.leader.connect(&self.client(CONNECT_TIMEOUT))?.0)?,
        };
        *connection = Some(used);
        Ok(response)
    }

    /// Copies `shard` from `holder`, and returns the copy as a file that is already unlinked.
    fn fetch(&self, shard: ShardRef, holder: &Holder) -> Result<ShardFile, Failure> {
        let fetch = || -> Result<ShardFile, Failure> {
            let mut connection =
                (self.leader).connect_to_store(&holder.address, &self.client(CONNECT_TIMEOUT))?;
            plurix_sys::private::secure_dir(&self.scratch)?;
            let disk = shard_directory(&self.scratch, false);
            let store = ShardStore::open(disk, self.compression, self.reserved_bytes)?;
            let copy = ShardCopy::start(&Arc::new(store), shard)?;
            copy.run(&mut connection, RESPONSE_TIMEOUT, &|| true)?;
            Ok(ShardFile::open_shard(&self.scratch, shard.id)?)
        };
        let fetched = fetch();
        // Leftovers are harmless, and the next fetch removes them.
        let _ = std::fs::remove_dir_all(&self.scratch);
        fetched
    }
}

impl ShardReader {
    /// Reads shards from the data directory `dir`, and through `remote` if `dir` has no intact
    /// copy.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>, remote: Option<RemoteShards>) -> Self {
        Self {
            dir: dir.into(),
            remote,
            leader: None,
            pinned: BTreeMap::new(),
            opened: BTreeMap::new(),
        }
    }

    /// Pins the shards at the current leader, and updates their holders.
    fn locate(&mut self) -> Result<(), Failure> {
        let remote = self.remote.as_ref();
        let remote = remote.ok_or("no other page server is known")?;
        let request = ToLeader::PinShards(self.pinned.keys().copied().collect());
        let ToStation::Holders(holders) = remote.request(&mut self.leader, &request)? else {
            return Err("the leader did not list its holders".into());
        };
        let pairs = self.pinned.values_mut().zip(holders);
        pairs.for_each(|(known, holders)| *known = holders);
        Ok(())
    }

    /// Builds the error for a shard without a usable copy in the directory or at any holder.
    fn unavailable(&self, shard: ShardRef, failures: &[String]) -> StoreError {
        let others = match failures {
            [] => "no running page server holds it".to_owned(),
            _ => failures.join("; "),
        };
        let reason = format!("{} has no intact copy; {others}", self.dir.display());
        StoreError::ShardUnavailable {
            id: shard.id,
            reason,
        }
    }

    /// Protects `shards` from deletion where possible, and releases the shards of the previous
    /// call. Fails if no copy of a shard can be found.
    pub fn pin(&mut self, shards: &[ShardRef]) -> Result<(), StoreError> {
        self.pinned = shards.iter().map(|it| (*it, Vec::new())).collect();
        self.opened.clear();
        if shards.is_empty() {
            self.leader = None;
            return Ok(());
        }
        let failures = Vec::from_iter(self.locate().err().map(|it| it.to_string()));
        for &shard in shards {
            match ShardFile::open_shard(&self.dir, shard.id) {
                Ok(file) if self.opened.len() < OPEN_FILES_MAX => {
                    self.opened.insert(shard, file);
                }
                Err(_) if self.pinned[&shard].is_empty() => {
                    return Err(self.unavailable(shard, &failures));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns a verified copy of a [pinned](Self::pin) shard.
    pub fn open(&mut self, shard: ShardRef) -> Result<ShardFile, StoreError> {
        let local = self.opened.remove(&shard);
        let local = local.or_else(|| ShardFile::open_shard(&self.dir, shard.id).ok());
        if let Some(file) = local.filter(|file| file.verify_shard(shard).is_ok()) {
            return Ok(file);
        }
        // The leader and the holders may have changed during a long transfer.
        let mut failures = Vec::from_iter(self.locate().err().map(|it| it.to_string()));
        if let (Some(remote), Some(holders)) = (&self.remote, self.pinned.get(&shard)) {
            for holder in holders {
                match remote.fetch(shard, holder) {
                    Ok(file) => return Ok(file),
                    Err(error) => failures.push(format!("{}: {error}", holder.address)),
                }
            }
        }
        Err(self.unavailable(shard, &failures))
    }
}

/// Returns the shards of each team's latest checkpoint as of heap checkpoint `id`.
pub fn required_shards(store: &Inspector, id: CheckpointId) -> Result<Vec<ShardRef>, StoreError> {
    let shards = leader::required_shards(&store.state(id)?);
    shards.map_err(|error| StoreError::Unusable {
        id,
        reason: error.to_string(),
    })
}
