//! Decides which hosts of a new cluster run the page servers and the stations, and from which
//! replica a job resumes.
//!
//! A *replica* is a page server's directory with the heap of an earlier run. A *voter* is a page
//! server that replicates the heap with Raft, and a *shard* is a piece of a checkpoint. A host has
//! three indices: among the launcher's connections, in the `prepared` list, and in the job.
//! A *station* is a compute process, and an *unmodified* executable is a program that was not
//! written for Plurix.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};

use super::{Addresses, Prepared, Startup};
use crate::error::{Result, bail};
use crate::event::Level;
use crate::job::keys::JobKeys;
use crate::job::mixed_cpus::Cpu;
use crate::job::stores::Candidate;
use crate::job::{Job, Server};
use crate::member::STANDALONE_SERVER;
use crate::protocol::Replica;
use crate::random;

/// The replica from which a job resumes.
#[derive(Clone, Copy)]
struct Seed<'a> {
    /// Index into the list of [`Prepared`] hosts.
    prepared_index: usize,
    replica: &'a Replica,
}

impl Startup<'_, '_> {
    /// Builds the description of a new cluster's job: its page servers at the chosen `addresses`,
    /// the host of each station, and its TLS keys. `job_hosts` lists the participating hosts by
    /// their index among the connections, and `prepared` has what they have reported about
    /// themselves.
    pub(super) fn plan(
        &self,
        job_hosts: &[usize],
        prepared: &[Prepared],
        addresses: &Addresses,
    ) -> Result<Job> {
        let config = &self.run.config;
        // The seed is the replica of an earlier run from which the job resumes, if any.
        let seed = self.choose_seed(prepared, &addresses.voters)?;
        let names = self.run.remote.names(job_hosts);
        let mut job = Job::new(random(), names, config.settings.clone());
        job.dir = self.run.remote.dir.clone().map(OsString::from);
        // The id under which this run has reserved the data directory.
        job.lease = self.lease_id;
        job.is_resumed = seed.is_some();
        add_voters(&mut job, job_hosts, prepared, &addresses.voters, seed);
        job.homes = self.assign_homes(job_hosts);

        // All hosts share one certificate, which names all their addresses.
        let ips = prepared.iter().flat_map(|it| &it.info.endpoint.addresses);
        let ips: BTreeSet<_> = ips.map(ToString::to_string).collect();
        job.keys = JobKeys::generate(ips.into_iter().collect())?;

        // An unmodified executable can later move only to CPUs with all extensions of the one it
        // starts on. So start it on the host from which it can move to the most others.
        if config.is_unmodified && !job.is_resumed {
            let cpus = cpus_in_job_order(job_hosts, prepared);
            if let Some(warning) = job.start_on_portable_cpu(&cpus) {
                self.run.view.warning(warning);
            }
        }

        // By default, every host gets a page server that stores checkpoint shards.
        let server_count = config
            .shard_servers
            .map_or(job_hosts.len(), |it| it as usize);
        let candidates = store_candidates(job_hosts, prepared, &addresses.all);
        job.plan_stores(&candidates, server_count);
        Ok(job)
    }

    /// Returns the *home* (preferred host) of each station, as an index into `job_hosts`. Stations
    /// are assigned round-robin to the entries of the user's host list, in which a host may occur
    /// several times. Hosts that do not participate are skipped.
    fn assign_homes(&self, job_hosts: &[usize]) -> Vec<usize> {
        // For each entry, the host's index among the connections.
        let entries = self.run.remote.config.slots.iter();
        let usable_hosts = entries.filter_map(|connection| position_in_job(job_hosts, *connection));
        let station_count = self.run.config.stations as usize;
        usable_hosts.cycle().take(station_count).collect()
    }

    /// Chooses the seed: the heap replica of an earlier run from which the job resumes. That is the
    /// most recent replica on the hosts of the `voters`, which are indices into `prepared`. Returns
    /// `None` for a new job. Fails if a new job would lose data that the hosts still have.
    fn choose_seed<'a>(
        &self,
        prepared: &'a [Prepared],
        voters: &[(usize, IpAddr)],
    ) -> Result<Option<Seed<'a>>> {
        // `prepared` is sorted with the most recent replica first, so the lowest index is the best.
        let best_voter = voters.iter().map(|(index, _)| *index).min();
        let seed = best_voter.and_then(|prepared_index| {
            let replica = prepared[prepared_index].info.replica.as_ref()?;
            Some(Seed {
                prepared_index,
                replica,
            })
        });
        let Some(seed) = seed else {
            self.fail_if_hosts_have_old_data(prepared)?;
            return Ok(None);
        };

        // Fail if another replica has shards of a different job, which resuming would delete.
        let all_replicas = prepared.iter().flat_map(|it| &it.info.replica);
        seed.replica.check_same_job(all_replicas)?;
        let text = format!(
            "resuming from the heap {} in --dir on host {}",
            seed.replica.name,
            self.name_of(&prepared[seed.prepared_index])
        );
        self.run.view.print(Level::Warnings, text);
        Ok(Some(seed))
    }

    /// Fails if one of the `prepared` hosts has a replica or shards of an earlier run. Called when
    /// no voter has a replica, so that the job would start over and lose that data.
    fn fail_if_hosts_have_old_data(&self, prepared: &[Prepared]) -> Result<()> {
        // Hosts with a replica are sorted first.
        if prepared[0].info.replica.is_some() {
            let host = self.name_of(&prepared[0]);
            bail!(
                Directory: "cannot resume: host {host} has the heap, but not all hosts can connect \
                 to it; check its firewall, or copy --dir to a host that all others can reach"
            );
        }
        if let Some(host) = prepared.iter().find(|it| !it.info.shard_dirs.is_empty()) {
            // The leader of a new cluster would order the deletion of these shards.
            let host = self.name_of(host);
            bail!(
                Directory: "cannot resume: --dir on host {host} holds checkpoint shards, but no \
                 host has their heap; add a host that ran a voting page server, or use a new \
                 --dir"
            );
        }
        Ok(())
    }

    fn name_of(&self, host: &Prepared) -> &str {
        &self.run.remote.hosts[host.connection].name
    }
}

/// Adds a voting page server to `job` for each of the `voters`, which are indices into `prepared`
/// with an IP address. The `seed`, from whose replica the job resumes, keeps its directory, and the
/// others get new ones. `job_hosts` has the connection index of each of the job's hosts.
fn add_voters(
    job: &mut Job,
    job_hosts: &[usize],
    prepared: &[Prepared],
    voters: &[(usize, IpAddr)],
    seed: Option<Seed<'_>>,
) {
    job.voter_count = voters.len();
    for (number, &(prepared_index, ip)) in (1..).zip(voters) {
        let Prepared { connection, info } = &prepared[prepared_index];
        let seed_on_host = seed.filter(|it| it.prepared_index == prepared_index);
        let dir_name = match seed_on_host {
            Some(seed) => seed.replica.name.clone(),
            None => format!("server-{number}-{:08x}", job.id as u32),
        };
        let member_number = if voters.len() == 1 {
            STANDALONE_SERVER
        } else {
            number
        };
        let host =
            position_in_job(job_hosts, *connection).expect("only hosts that are up were surveyed");
        let address = SocketAddr::new(ip, info.endpoint.port);
        job.servers.push(Server {
            is_seed: seed_on_host.is_some(),
            ..Server::new(member_number, host, address, dir_name)
        });
    }
}

/// Lists the hosts that can run a shard store, in the order of the job's hosts. Each has the
/// address that its store would use, and the old directories with checkpoint shards that it can
/// access. `addresses` holds indices into `prepared`, and `job_hosts` maps the job's hosts to
/// connections.
fn store_candidates<'a>(
    job_hosts: &[usize],
    prepared: &'a [Prepared],
    addresses: &[(usize, IpAddr)],
) -> Vec<Candidate<'a>> {
    let candidates = addresses.iter().filter_map(|&(prepared_index, ip)| {
        let Prepared { connection, info } = &prepared[prepared_index];
        Some(Candidate {
            host: position_in_job(job_hosts, *connection)?,
            address: SocketAddr::new(ip, info.endpoint.port),
            shard_dirs: &info.shard_dirs,
        })
    });
    let mut candidates = Vec::from_iter(candidates);
    candidates.sort_by_key(|it| it.host);
    candidates
}

/// Returns the CPU that each of the `job_hosts` has reported in `prepared`.
fn cpus_in_job_order<'a>(job_hosts: &[usize], prepared: &'a [Prepared]) -> Vec<&'a Cpu> {
    let find = |connection: &usize| prepared.iter().find(|it| it.connection == *connection);
    Vec::from_iter(job_hosts.iter().filter_map(find).map(|it| &it.info.cpu))
}

/// Converts an `index` among the connections to one among the job's hosts, which `job_hosts` lists.
fn position_in_job(job_hosts: &[usize], index: usize) -> Option<usize> {
    job_hosts.iter().position(|other| *other == index)
}
