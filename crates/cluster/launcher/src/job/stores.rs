//! Plans which hosts run store-only page servers, and which page server takes over the shards that
//! an earlier launch has left in the data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::SocketAddr;

use plurix::Status;

use super::protocol::{Job, Server};
use crate::run::kill_spec::MemberId;

/// What a host can contribute to the storage of shards.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    /// Index into [`Job::hosts`].
    pub(super) host: usize,
    pub(super) address: SocketAddr,
    /// The directories with shards that the host can access.
    pub(super) shard_dirs: &'a [String],
}

impl Job {
    /// Adds a store-only page server on `host`, which must have no page server yet.
    pub(super) fn add_store(&mut self, host: usize, address: SocketAddr, arguments: &[OsString]) {
        let numbers = self.all_servers().map(|it| {
            let (MemberId::Server(number) | MemberId::Station(number)) = it.member;
            number
        });
        let number = numbers.fold(1, u32::max) + 1;
        self.stores.push(Server {
            member: MemberId::Server(number),
            host,
            address,
            name: format!("store-{number}-{:08x}", self.id as u32),
            is_seed: false,
            inherited: Vec::new(),
            arguments: arguments.to_vec(),
        });
    }

    /// Adds store-only page servers until the job has `count` page servers, and assigns each old
    /// directory with shards to one of them. A host that alone can access such a directory gets a
    /// page server regardless of `count`, because it may have the last copy of a shard.
    pub(super) fn plan_stores(
        &mut self,
        candidates: &[Candidate<'_>],
        count: usize,
        arguments: &[OsString],
    ) {
        let dirs_of = |it: &Server| {
            let own = candidates.iter().filter(|other| other.host == it.host);
            own.flat_map(|it| it.shard_dirs).collect::<BTreeSet<_>>()
        };
        for it in candidates {
            let reachable: BTreeSet<_> = self.all_servers().flat_map(dirs_of).collect();
            let is_needed = self.all_servers().count() < count
                || it.shard_dirs.iter().any(|dir| !reachable.contains(dir));
            if is_needed && self.server_on(it.host).is_none() {
                self.add_store(it.host, it.address, arguments);
            }
        }
        // Hosts that share a file system list the same directories. Spread those over the hosts.
        let mut servers: Vec<_> = self.servers.iter_mut().chain(&mut self.stores).collect();
        let mut heirs = BTreeMap::<_, Vec<_>>::new();
        for (index, server) in servers.iter().enumerate() {
            for dir in dirs_of(server) {
                heirs.entry(dir).or_default().push(index);
            }
        }
        heirs.retain(|dir, _| servers.iter().all(|it| it.name != **dir));
        for (dir, heirs) in heirs {
            let load = |index: &usize| {
                servers[*index].inherited.len() + usize::from(servers[*index].is_seed)
            };
            if let Some(heir) = heirs.into_iter().min_by_key(load) {
                servers[heir].inherited.push(dir.clone());
            }
        }
    }

    /// Returns a page server whose shard store does not report to the leader, if there is one.
    pub(super) fn missing_store(&self, status: &Status) -> Option<&Server> {
        self.all_servers().find(|server| {
            // The store of a standalone leader has the empty address.
            let address = match server.member {
                MemberId::Server(0) => String::new(),
                _ => server.address.to_string(),
            };
            !status.shards.stores.iter().any(|it| it.address == address)
        })
    }
}
