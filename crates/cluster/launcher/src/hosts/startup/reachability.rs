//! Tests the connections between the hosts of a new cluster, to choose its page servers' addresses.
//!
//! A host is *prepared* once it has opened a test port. Its *endpoint* is that port with all of the
//! host's IP addresses. A *voter* is a page server that replicates the heap, so every machine must
//! reach it.

use std::net::IpAddr;

use super::{Addresses, Prepared, Startup};
use crate::error::Result;
use crate::hosts::addresses::{Endpoint, Search, choose_addresses, count_failed_tests, reach};
use crate::protocol::{Reply, Request};

/// The hosts that have failed a connection test, by their index among the connections, and why.
type Problems = Vec<(usize, String)>;

impl Startup<'_, '_> {
    /// Has all `prepared` hosts test their connections to each other, and chooses the hosts and
    /// addresses of the voting page servers. Returns `None` if a host was lost, or was excluded
    /// because of a failed test. The caller then starts over without that host.
    pub(super) fn choose_servers(&mut self, prepared: &[Prepared]) -> Result<Option<Addresses>> {
        let endpoints = Vec::from_iter(prepared.iter().map(|it| it.info.endpoint.clone()));
        let mut problems = Vec::new();
        // The quick test may miss a slow address that all hosts reach, so repeat a failed test
        // thoroughly before excluding any host.
        for search in [Search::Quick, Search::Thorough] {
            let recipients = self.run.remote.send_all(&Request::Reach {
                endpoints: endpoints.clone(),
                is_thorough: search == Search::Thorough,
            });
            let from_launcher = reach(&endpoints, search)?;
            let Some(answers) = self.collect_answers(&recipients)? else {
                return Ok(None);
            };
            match self.evaluate_tests(prepared, &endpoints, &from_launcher, &answers) {
                Ok(addresses) => return Ok(Some(addresses)),
                Err(found) => problems = found,
            }
        }
        for (index, problem) in problems {
            self.run.remote.hosts[index].exclude(problem);
        }
        Ok(None)
    }

    /// Chooses the voting page servers, and the best address of each of the `prepared` hosts, from
    /// the results of the connection tests. Unless every machine reaches every voter, fails with
    /// the hosts to exclude.
    ///
    /// `endpoints` has one entry per prepared host. `from_launcher` and each of the hosts'
    /// `answers` list, in the same order, the addresses that this machine or that host has reached.
    fn evaluate_tests(
        &self,
        prepared: &[Prepared],
        endpoints: &[Endpoint],
        from_launcher: &[Vec<IpAddr>],
        answers: &[(usize, Reply)],
    ) -> Result<Addresses, Problems> {
        // A tester is a host that has run the test, by its index among the connections.
        let results = answers.iter().filter_map(|answer| match answer {
            (tester, Reply::Reached(reached)) => Some((*tester, reached.as_slice())),
            _ => None,
        });
        let (testers, from_hosts): (Vec<_>, Vec<_>) = results.unzip();

        // Each voter is an index into `prepared`, with an address. `choose_addresses` considers
        // only hosts that this machine reaches, so too few voters mean that some are unreachable.
        let voter_count = self.run.config.page_servers as usize;
        let voters = choose_addresses(endpoints, from_launcher, &from_hosts, voter_count);
        if voters.len() < voter_count {
            return Err(self.unreachable_from_launcher(prepared, from_launcher));
        }

        let mut problems = Vec::new();
        for (tester, reached) in testers.into_iter().zip(&from_hosts) {
            if let Some(problem) = self.describe_missed_voter(prepared, &voters, reached) {
                problems.push((tester, problem));
            }
        }
        if !problems.is_empty() {
            return Err(problems);
        }

        let all = best_addresses(endpoints, &from_hosts);
        Ok(Addresses { voters, all })
    }

    /// Describes the first of the `voters` that a host cannot connect to, if any. `reached` lists,
    /// for each of the `prepared` hosts, the addresses that the testing host has reached.
    fn describe_missed_voter(
        &self,
        prepared: &[Prepared],
        voters: &[(usize, IpAddr)],
        reached: &[Vec<IpAddr>],
    ) -> Option<String> {
        let mut voters = voters.iter();
        let (voter, ip) = voters.find(|(voter, ip)| !reached[*voter].contains(ip))?;
        Some(self.describe_failure(&prepared[*voter], &[*ip]))
    }

    /// Returns the `prepared` hosts to which this machine cannot connect, each with a message.
    /// `from_launcher` lists, for each of them, the addresses that this machine has reached.
    fn unreachable_from_launcher(
        &self,
        prepared: &[Prepared],
        from_launcher: &[Vec<IpAddr>],
    ) -> Problems {
        let mut problems = Vec::new();
        for (host, reached) in prepared.iter().zip(from_launcher) {
            if reached.is_empty() {
                let problem = self.describe_failure(host, &host.info.endpoint.addresses);
                problems.push((host.connection, format!("this machine {problem}")));
            }
        }
        problems
    }

    fn describe_failure(&self, target: &Prepared, addresses: &[IpAddr]) -> String {
        let name = &self.run.remote.hosts[target.connection].name;
        let port = target.info.endpoint.port;
        format!("cannot connect to host {name} on TCP port {port} of {addresses:?}")
    }
}

/// Returns the index of each of the `endpoints` (hosts), with the address that the fewest hosts
/// have failed to reach. `from_hosts` has the results of each host's connection tests.
fn best_addresses(endpoints: &[Endpoint], from_hosts: &[&[Vec<IpAddr>]]) -> Vec<(usize, IpAddr)> {
    let mut best = Vec::new();
    for (index, endpoint) in endpoints.iter().enumerate() {
        let addresses = endpoint.addresses.iter();
        if let Some(ip) = addresses.min_by_key(|ip| count_failed_tests(from_hosts, index, ip)) {
            best.push((index, *ip));
        }
    }
    best
}
