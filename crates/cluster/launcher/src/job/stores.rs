//! Assigns the roles of voter and store-only page server to hosts, and decides which page server
//! takes over the shards that an earlier launch has left in the data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::{HostState, Job, Server};

/// What a host can contribute to the storage of shards.
#[derive(Debug)]
pub(crate) struct Candidate<'a> {
    /// Index into [`Job::hosts`].
    pub(crate) host: usize,
    pub(crate) address: SocketAddr,
    /// The directories with shards that the host can access.
    pub(crate) shard_dirs: &'a [String],
}

impl Job {
    /// Adds a store-only page server on `host`, which must have no page server yet.
    pub(crate) fn add_store(&mut self, host: usize, address: impl ToString) {
        let numbers = self.all_servers().map(|it| it.member.number());
        let number = numbers.fold(1, u32::max) + 1;
        let name = format!("store-{number}-{:08x}", self.id as u32);
        self.stores.push(Server::new(number, host, address, name));
    }

    /// Adds store-only page servers until the job has `count` page servers, and assigns each old
    /// directory with shards to one of them. A host that alone can access such a directory gets a
    /// page server regardless of `count`, because it may have the last copy of a shard.
    pub(crate) fn plan_stores(&mut self, candidates: &[Candidate<'_>], count: usize) {
        for candidate in candidates {
            let servers = self.all_servers();
            let reachable = BTreeSet::from_iter(servers.flat_map(|it| shard_dirs(it, candidates)));
            let is_needed = self.all_servers().count() < count
                || candidate
                    .shard_dirs
                    .iter()
                    .any(|dir| !reachable.contains(dir));
            if is_needed && self.server_on(candidate.host).is_none() {
                self.add_store(candidate.host, candidate.address);
            }
        }
        self.assign_shard_dirs(candidates);
    }

    /// Lets one page server inherit each old directory with shards. Hosts that share a file system
    /// list the same directories, which are spread evenly over them.
    fn assign_shard_dirs(&mut self, candidates: &[Candidate<'_>]) {
        let mut servers: Vec<_> = self.servers.iter_mut().chain(&mut self.stores).collect();
        let mut heirs = BTreeMap::<_, Vec<_>>::new();
        for (index, server) in servers.iter().enumerate() {
            for dir in shard_dirs(server, candidates) {
                heirs.entry(dir).or_default().push(index);
            }
        }
        // The seed of a resumed job keeps its own directory.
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

    /// Makes `name` an active host, and returns its index. If it has an `address`, it gets a new
    /// page server there, which votes if the job lacks a voter.
    pub(crate) fn activate(&mut self, name: &str, address: Option<SocketAddr>) -> usize {
        let host = self.host_index(name).unwrap_or(self.hosts.len());
        if host == self.hosts.len() {
            self.hosts.push(name.to_owned());
        }
        self.states.resize(self.hosts.len(), HostState::Active);
        self.states[host] = HostState::Active;
        if let Some(address) = address {
            self.stores.retain(|it| it.host != host);
            self.add_store(host, address);
            self.promote_store(None, |other| other == host);
            // Remove the host's former voter.
            (self.servers).retain(|it| it.host != host || it.address == address.to_string());
        }
        host
    }

    /// Turns the store-only page server of an active host that satisfies `is_spare` into a voter,
    /// if the job would lack a voter without the host `leaving`.
    pub(crate) fn promote_store(
        &mut self,
        leaving: Option<usize>,
        is_spare: impl Fn(usize) -> bool,
    ) {
        let is_active = |it: &Server| self.states[it.host] == HostState::Active;
        let is_replaced = |it: &Server| self.stores.iter().any(|store| store.host == it.host);
        let stays = |it: &&Server| is_active(it) && !is_replaced(it) && Some(it.host) != leaving;
        let is_needed = self.servers.iter().filter(stays).count() < self.voter_count;
        if !is_needed {
            return;
        }
        let Some(spare) = (self.stores.iter()).position(|it| is_active(it) && is_spare(it.host))
        else {
            return;
        };
        let store = self.stores.remove(spare);
        self.servers.push(Server {
            name: store.name.replacen("store", "server", 1),
            inherited: vec![store.name.clone()],
            ..store
        });
    }

    /// Swaps the roles of the voter on the host `lost` and the store-only server on `spare`. The
    /// former gets a new directory, so that a later promotion does not use its outdated replica.
    pub(crate) fn replace_voter(&mut self, lost: usize, spare: usize) {
        self.promote_store(Some(lost), |it| it == spare);
        let unique = self.id.wrapping_add(self.revision + 1) as u32;
        for mut server in self.servers.extract_if(.., |it| it.host == lost) {
            let name = format!("store-{lost}-{unique:08x}");
            server.inherited = vec![std::mem::replace(&mut server.name, name)];
            self.stores.push(server);
        }
    }
}

/// Returns the directories with shards that the host of `server` can access.
fn shard_dirs<'a>(server: &Server, candidates: &[Candidate<'a>]) -> BTreeSet<&'a String> {
    let on_host = candidates.iter().filter(|it| it.host == server.host);
    on_host.flat_map(|it| it.shard_dirs).collect()
}
