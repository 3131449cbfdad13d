//! Finds addresses at which hosts reach each other.
//!
//! A host's name may be an SSH alias that does not resolve. A host may also have addresses that are
//! not routable or that exist on every host, like a container bridge's. Each host therefore lists
//! its addresses and answers connections with a random token, and all hosts test which addresses
//! return that token.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::mpsc::channel;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::net::{Shutdown, shutdown};
use serde::{Deserialize, Serialize};

use crate::random;
use crate::threads::spawn;

/// Ports for page servers. They are below Linux's ephemeral range, so that an outgoing connection
/// cannot take the port while a page server restarts.
pub(crate) const PORTS: Range<u16> = 20_000..32_000;
const BIND_ATTEMPTS_MAX: usize = 100;
/// Deadline for testing an address. It allows for a retransmitted SYN.
const REACH_TIMEOUT: Duration = Duration::from_millis(2500);
/// Additional time to wait for further addresses after every host has been reached at one address.
const REACH_GRACE: Duration = Duration::from_millis(100);
/// Number of connections of which the fastest gives the round-trip time.
const ROUND_TRIP_SAMPLES: usize = 5;

/// Where a host may be reachable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    /// The host's IP addresses, in order of preference.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) port: u16,
    token: u64,
}

/// Holds a port, and answers connections to it with the endpoint's token until dropped.
#[derive(Debug)]
pub(crate) struct Responder {
    pub(crate) endpoint: Endpoint,
    listener: TcpListener,
    thread: Option<JoinHandle<()>>,
}

impl Responder {
    /// Listens on a free port, and starts a thread that sends the same random token to each
    /// connection. By that token, other hosts verify that an address leads to this host, and not to
    /// another one with the same private address.
    pub(crate) fn start() -> io::Result<Self> {
        let addresses = local_addresses();
        let listener = bind(&addresses)?;
        let port = listener.local_addr()?.port();
        let token = random();
        let accepting = listener.try_clone()?;
        let thread = std::thread::Builder::new().spawn(move || {
            loop {
                match accepting.accept() {
                    Ok((mut stream, _)) => drop(stream.write_all(&token.to_le_bytes())),
                    Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                    // Dropping the responder shuts the listener down, which ends the thread here.
                    Err(_) => return,
                }
            }
        })?;
        let endpoint = Endpoint {
            addresses,
            port,
            token,
        };
        Ok(Self {
            endpoint,
            listener,
            thread: Some(thread),
        })
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        // Shutting the socket down makes the pending `accept` fail, which ends the thread. The port
        // is free only after that.
        if shutdown(&self.listener, Shutdown::Read).is_ok()
            && let Some(thread) = self.thread.take()
        {
            let _ = thread.join();
        }
    }
}

/// Listens on a random one of the [`PORTS`], on all addresses of this host, which are `own`. Tries
/// other ports if the chosen one is in use.
fn bind(own: &[IpAddr]) -> io::Result<TcpListener> {
    // By Linux's default, a socket on the IPv6 wildcard address accepts IPv4 connections too.
    let any: IpAddr = if own.iter().any(IpAddr::is_ipv6) {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let attempt = || TcpListener::bind((any, PORTS.start + (random() % PORTS.len() as u64) as u16));
    for _ in 1..BIND_ATTEMPTS_MAX {
        if let Ok(listener) = attempt() {
            return Ok(listener);
        }
    }
    // Make one last attempt, whose error is returned.
    attempt()
}

/// Returns this host's IP addresses in order of preference. The address that SSH connected to is
/// first, because it is known to be reachable from outside, and loopback is last.
pub(crate) fn local_addresses() -> Vec<IpAddr> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let mut addresses = parse_fib_trie(&read("/proc/net/fib_trie"));
    addresses.extend(parse_if_inet6(&read("/proc/net/if_inet6")));
    addresses.push(Ipv4Addr::LOCALHOST.into());
    let ssh_address = ssh_server_address();
    // `false` sorts before `true`.
    addresses.sort_by_key(|it| (it.is_loopback(), Some(*it) != ssh_address, *it));
    addresses.dedup();
    addresses
}

/// Returns the address at which SSH has connected to this host, if it has.
fn ssh_server_address() -> Option<IpAddr> {
    // The variable has the form `CLIENT_IP CLIENT_PORT SERVER_IP SERVER_PORT`.
    let connection = std::env::var("SSH_CONNECTION").ok()?;
    connection.split(' ').nth(2)?.parse().ok()
}

/// Returns this host's IPv4 addresses from `text`, the contents of `/proc/net/fib_trie`. In that
/// routing table, a line `|-- ADDRESS` (a leaf) is followed by the routes for the address. The
/// route `/32 host LOCAL` marks an address of this host.
fn parse_fib_trie(text: &str) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    let mut leaf = None;
    for line in text.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse::<IpAddr>().ok();
        } else if line.starts_with("/32 host LOCAL") {
            addresses.extend(leaf);
        }
    }
    addresses
}

/// Returns the IPv6 addresses of global scope in `text`, the contents of `/proc/net/if_inet6`.
fn parse_if_inet6(text: &str) -> impl Iterator<Item = IpAddr> {
    text.lines().filter_map(|line| {
        // A line has the form `ADDRESS INTERFACE_INDEX PREFIX_LENGTH SCOPE FLAGS INTERFACE`.
        let mut fields = line.split_whitespace();
        let address = u128::from_str_radix(fields.next()?, 16).ok()?;
        let has_global_scope = fields.nth(2)? == "00";
        has_global_scope.then(|| Ipv6Addr::from(address).into())
    })
}

/// How long [`reach`] waits for slow addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// Stop soon after every endpoint has been reached at one address.
    Quick,
    /// Wait until every address has answered or timed out.
    Thorough,
}

/// Tests all addresses of all `endpoints` in parallel, and returns, for each endpoint, the
/// addresses at which this process reaches it. An address counts only if it answers with the
/// endpoint's token, because the same address may belong to different hosts.
pub(crate) fn reach(endpoints: &[Endpoint], search: Search) -> io::Result<Vec<Vec<IpAddr>>> {
    let (sender, results) = channel();
    for (index, endpoint) in endpoints.iter().enumerate() {
        for address in &endpoint.addresses {
            let sender = sender.clone();
            let token = endpoint.token;
            let address = SocketAddr::new(*address, endpoint.port);
            spawn("plurix-reach", move || {
                if read_token(address).is_ok_and(|found| found == token) {
                    // The caller may have stopped waiting.
                    let _ = sender.send((index, address.ip()));
                }
            })?;
        }
    }
    // Without this sender, the loop below ends as soon as all tests have ended.
    drop(sender);

    let mut reached = vec![Vec::new(); endpoints.len()];
    let mut deadline = Instant::now() + REACH_TIMEOUT;
    while let Ok((index, address)) =
        results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        reached[index].push(address);
        // Once every endpoint has one address, a quick search waits only briefly for more.
        if search == Search::Quick && reached.iter().all(|addresses| !addresses.is_empty()) {
            deadline = deadline.min(Instant::now() + REACH_GRACE);
        }
    }
    Ok(reached)
}

/// Estimates the round-trip time to each endpoint, as the fastest of several TCP connects to its
/// first reachable address. The result is `None` for an endpoint that is unreachable.
pub(crate) fn round_trips(endpoints: &[Endpoint]) -> io::Result<Vec<Option<Duration>>> {
    let measure = |(endpoint, reached): (&Endpoint, Vec<IpAddr>)| {
        let address = endpoint.addresses.iter().find(|it| reached.contains(it))?;
        fastest_connect(SocketAddr::new(*address, endpoint.port))
    };
    let reached = reach(endpoints, Search::Quick)?;
    Ok(endpoints.iter().zip(reached).map(measure).collect())
}

/// Returns the shortest time of several TCP connects to `address`. Stops at the first failure.
fn fastest_connect(address: SocketAddr) -> Option<Duration> {
    let time_connect = |_| {
        let start = Instant::now();
        let stream = TcpStream::connect_timeout(&address, REACH_TIMEOUT);
        stream.ok().map(|_| start.elapsed())
    };
    (0..ROUND_TRIP_SAMPLES).map_while(time_connect).min()
}

/// Connects to a [`Responder`], and returns its token.
fn read_token(address: SocketAddr) -> io::Result<u64> {
    let mut stream = TcpStream::connect_timeout(&address, REACH_TIMEOUT)?;
    stream.set_read_timeout(Some(REACH_TIMEOUT))?;
    let mut token = [0; 8];
    stream.read_exact(&mut token)?;
    Ok(u64::from_le_bytes(token))
}

/// Returns the number of `hosts` that do not reach endpoint number `index` at `address`. Each
/// element of `hosts` is a result of [`reach`].
pub(crate) fn count_failed_tests(
    hosts: &[&[Vec<IpAddr>]],
    index: usize,
    address: &IpAddr,
) -> usize {
    let hosts = hosts.iter();
    hosts.filter(|it| !it[index].contains(address)).count()
}

/// Chooses up to `count` of the `endpoints` (hosts) for page servers, and returns the index and the
/// best address of each. The address must be reachable from the launcher, and is better the fewer
/// hosts fail to reach it. Earlier endpoints and addresses win ties.
///
/// `launcher` and each element of `hosts` list, per endpoint, the addresses that machine reaches.
pub(crate) fn choose_addresses(
    endpoints: &[Endpoint],
    launcher: &[Vec<IpAddr>],
    hosts: &[&[Vec<IpAddr>]],
    count: usize,
) -> Vec<(usize, IpAddr)> {
    let mut chosen = Vec::new();
    for (index, endpoint) in endpoints.iter().enumerate() {
        let addresses = endpoint.addresses.iter();
        let usable = addresses.filter(|address| launcher[index].contains(address));
        let best = usable.min_by_key(|address| count_failed_tests(hosts, index, address));
        if let Some(address) = best {
            chosen.push((index, *address));
        }
    }
    chosen.sort_by_key(|(index, address)| count_failed_tests(hosts, *index, address));
    chosen.truncate(count);
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_host_counts_as_reached() {
        let responder = Responder::start().unwrap();
        let mut other = responder.endpoint.clone();
        other.token ^= 1;
        let reached = reach(&[responder.endpoint.clone(), other], Search::Thorough).unwrap();
        assert!(reached[0].contains(&Ipv4Addr::LOCALHOST.into()));
        assert!(reached[1].is_empty());
    }

    #[test]
    fn addresses_that_all_hosts_reach_are_chosen() {
        let ip = |last| IpAddr::from([10, 0, 0, last]);
        let endpoint = |addresses: &[u8]| Endpoint {
            addresses: addresses.iter().copied().map(ip).collect(),
            port: 1,
            token: 0,
        };
        let endpoints = [endpoint(&[1]), endpoint(&[99, 2]), endpoint(&[3])];
        let near = [vec![ip(1)], vec![ip(99), ip(2)], vec![ip(3)]];
        let far = [vec![], vec![ip(2)], vec![ip(3)]];
        let chosen = choose_addresses(&endpoints, &near, &[&near, &far], 2);
        assert_eq!(chosen, [(1, ip(2)), (2, ip(3))]);
    }
}
