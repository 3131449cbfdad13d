//! Assigns the roles of voter and store-only page server to hosts, and decides which page server
//! takes over the shards that an earlier launch has left in the data directory.
//!
//! A *voter* replicates the heap with Raft, and is listed in `Job::servers`. A *store-only* server,
//! listed in `Job::stores`, holds only *shards*, which are pieces of checkpoints. Voters hold
//! shards too.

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

    /// Adds store-only page servers, which hold checkpoint shards but no heap, on the `candidates`
    /// until the job has `count` page servers. Then assigns each directory with shards from an
    /// earlier run to one server. A host that alone can access such a directory gets a page server
    /// regardless of `count`, because it may have the last copy of a shard.
    pub(crate) fn plan_stores(&mut self, candidates: &[Candidate<'_>], count: usize) {
        for candidate in candidates {
            let is_needed =
                self.all_servers().count() < count || self.has_uncovered_dir(candidate, candidates);
            if is_needed && self.server_on(candidate.host).is_none() {
                self.add_store(candidate.host, candidate.address);
            }
        }
        self.assign_shard_dirs(candidates);
    }

    /// Whether `candidate` can access a directory with shards that none of the job's page servers
    /// can access so far.
    fn has_uncovered_dir(&self, candidate: &Candidate<'_>, all: &[Candidate<'_>]) -> bool {
        let covered = BTreeSet::from_iter(self.all_servers().flat_map(|it| shard_dirs(it, all)));
        let mut dirs = candidate.shard_dirs.iter();
        dirs.any(|dir| !covered.contains(dir))
    }

    /// Assigns each directory in which an earlier run has left checkpoint shards to one page
    /// server, which takes the shards over when it starts. If several hosts can access the same
    /// directories, on a shared file system, the directories are spread evenly over them.
    fn assign_shard_dirs(&mut self, candidates: &[Candidate<'_>]) {
        let mut servers: Vec<_> = self.servers.iter_mut().chain(&mut self.stores).collect();
        // For each directory, the indices of the servers that can access it.
        let mut servers_by_dir = BTreeMap::<_, Vec<_>>::new();
        for (index, server) in servers.iter().enumerate() {
            for dir in shard_dirs(server, candidates) {
                servers_by_dir.entry(dir).or_default().push(index);
            }
        }

        // The *seed*, the server from whose old directory (`name`) the job resumes, keeps that
        // directory. So do not assign it, but count it towards the seed's load.
        servers_by_dir.retain(|dir, _| servers.iter().all(|it| it.name != **dir));
        for (dir, eligible) in servers_by_dir {
            let load = |index: &usize| {
                servers[*index].inherited.len() + usize::from(servers[*index].is_seed)
            };
            if let Some(least_loaded) = eligible.into_iter().min_by_key(load) {
                servers[least_loaded].inherited.push(dir.clone());
            }
        }
    }

    /// Adds the host `name` to the job, or makes it active again after a drain, and returns its
    /// index. With an `address`, the host gets a new page server there instead of any former one.
    /// That server votes if the job lacks a voter, and otherwise only stores shards.
    pub(crate) fn activate(&mut self, name: &str, address: Option<SocketAddr>) -> usize {
        let host = match self.host_index(name) {
            Some(host) => host,
            None => {
                self.hosts.push(name.to_owned());
                self.hosts.len() - 1
            }
        };
        // A new host needs an entry in `states`, and a known one may be draining or drained.
        self.states.resize(self.hosts.len(), HostState::Active);
        self.states[host] = HostState::Active;

        if let Some(address) = address {
            self.replace_server(host, address);
        }
        host
    }

    /// Gives `host` a new page server at `address`, and removes any server that it had before it
    /// was drained. The new server votes if the job lacks a voter.
    fn replace_server(&mut self, host: usize, address: SocketAddr) {
        // The new server begins as store-only, and replaces any such server of the host.
        self.stores.retain(|it| it.host != host);
        self.add_store(host, address);

        // A former voter of `host` no longer counts, now that the host has a store-only server.
        let leaving_host = None;
        self.promote_store_if_needed(leaving_host, |candidate| candidate == host);

        // Remove that former voter. Its address distinguishes it from the new server.
        let is_former = |it: &Server| it.host == host && it.address != address.to_string();
        self.servers.retain(|it| !is_former(it));
    }

    /// Whether fewer than `voter_count` voters remain on active hosts other than `leaving`.
    fn lacks_voter(&self, leaving: Option<usize>) -> bool {
        // A voter's entry is outdated if its host has since been given a new store-only server.
        let is_replaced = |it: &Server| self.stores.iter().any(|store| store.host == it.host);
        let stays = |it: &&Server| {
            self.is_on_active_host(it) && !is_replaced(it) && Some(it.host) != leaving
        };
        self.servers.iter().filter(stays).count() < self.voter_count
    }

    fn is_on_active_host(&self, server: &Server) -> bool {
        self.states[server.host] == HostState::Active
    }

    /// Keeps the number of Raft voters at `voter_count`, not counting the voter on the host
    /// `leaving`. If one is missing, turns the store-only page server of an active host that
    /// satisfies `is_eligible_host` into a voter. Does nothing if there is no such server.
    pub(crate) fn promote_store_if_needed(
        &mut self,
        leaving: Option<usize>,
        is_eligible_host: impl Fn(usize) -> bool,
    ) {
        if !self.lacks_voter(leaving) {
            return;
        }
        let can_be_promoted = |it: &Server| self.is_on_active_host(it) && is_eligible_host(it.host);
        let Some(spare) = self.stores.iter().position(can_be_promoted) else {
            return;
        };

        // The voter gets a new directory, and takes over the shards from the store's directory.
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
        self.promote_store_if_needed(Some(lost), |it| it == spare);

        let unique_suffix = self.id.wrapping_add(self.revision + 1) as u32;
        for mut server in self.servers.extract_if(.., |it| it.host == lost) {
            // The demoted server takes over the shards from its old directory.
            let new_dir = format!("store-{lost}-{unique_suffix:08x}");
            let old_dir = std::mem::replace(&mut server.name, new_dir);
            server.inherited = vec![old_dir];
            self.stores.push(server);
        }
    }
}

/// Returns the directories with shards that the host of `server` can access.
fn shard_dirs<'a>(server: &Server, candidates: &[Candidate<'a>]) -> BTreeSet<&'a String> {
    let on_host = candidates.iter().filter(|it| it.host == server.host);
    on_host.flat_map(|it| it.shard_dirs).collect()
}
