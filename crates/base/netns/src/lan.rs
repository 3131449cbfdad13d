//! A local area network of namespaces, whose bandwidth is limited by token bucket filters.
//!
//! ```text
//!  host 0: 10.78.0.1 (uplink) ── port0 ─┐
//!  host 1: 10.78.0.2 (uplink) ── port1 ─┼─ bridge0, in the switch's namespace
//!  host 2: 10.78.0.3 (uplink) ── port2 ─┘
//! ```
//!
//! No latency is added, so a round trip takes as long as the kernel needs to forward the packets.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use crate::{Kind, Namespace};

/// The bandwidth of an emulated network, written as `100mbit`, `1gbit` or `100mbit-shared`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Bandwidth in Mbit/s.
    pub megabits: u32,
    /// Whether all hosts share the bandwidth, as on a hub. Otherwise each host has it in each
    /// direction, as on a switch.
    pub is_shared: bool,
}

impl FromStr for Link {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let rate = text.strip_suffix("-shared");
        let (is_shared, rate) = (rate.is_some(), rate.unwrap_or(text));
        let parse = |(unit, factor): (&str, u32)| {
            let number: u32 = rate.strip_suffix(unit)?.parse().ok()?;
            number.checked_mul(factor)
        };
        let megabits = [("mbit", 1), ("gbit", 1000)].into_iter().find_map(parse);
        let megabits = megabits.filter(|it| (10..=100_000).contains(it));
        let expected = "expected 10mbit to 100gbit, optionally followed by -shared";
        Ok(Self {
            megabits: megabits.ok_or(expected)?,
            is_shared,
        })
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shared = if self.is_shared { "-shared" } else { "" };
        match self.megabits % 1000 {
            0 => write!(f, "{}gbit{shared}", self.megabits / 1000),
            _ => write!(f, "{}mbit{shared}", self.megabits),
        }
    }
}

impl Link {
    /// Returns the number of bytes that the link carries in 160 µs, but at least a page. The bucket
    /// holds twice as much, so that little data passes faster than the link's rate.
    fn quantum_bytes(self) -> u32 {
        (20 * self.megabits).max(4608)
    }

    /// Limits the traffic that leaves through `device`.
    fn limit(self, namespace: &Namespace, device: &str) -> Result<(), String> {
        let (rate, burst) = (self.megabits, 2 * self.quantum_bytes());
        let filter = format!("tbf rate {rate}mbit burst {burst} latency 100ms");
        namespace.run("tc", &format!("qdisc replace dev {device} root {filter}"))
    }
}

/// Hosts on one bridge, numbered from 0.
#[derive(Debug)]
pub struct Lan {
    /// The namespace of each host.
    pub hosts: Vec<Namespace>,
    /// The namespace of the bridge.
    pub switch: Namespace,
}

impl Lan {
    /// Maximum number of hosts.
    pub const HOSTS_MAX: usize = 250;

    /// Creates `count` hosts. Their bandwidth is unlimited unless there is a `link`.
    ///
    /// # Panics
    /// If `count` exceeds [`HOSTS_MAX`](Self::HOSTS_MAX).
    pub fn new(count: usize, link: Option<Link>) -> Result<Self, String> {
        assert!(count <= Self::HOSTS_MAX, "too many hosts");
        let switch = Namespace::new(Kind::Network)?;
        // Without a fixed address, a bridge changes its own when a port is detached.
        let bridge = "bridge0 address 02:00:00:00:00:fe up type bridge mcast_snooping 0";
        switch.run("ip", &format!("link add {bridge}"))?;
        if let Some(link) = link.filter(|link| link.is_shared) {
            switch.run("ip", "link add medium up type ifb")?;
            link.limit(&switch, "medium")?;
        }
        let hosts = (0..count).map(|number| add_host(&switch, number, link));
        Ok(Self {
            hosts: hosts.collect::<Result<_, _>>()?,
            switch,
        })
    }

    /// Returns the address of host `number`.
    #[must_use]
    pub fn address(number: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 78, 0, number as u8 + 1)
    }
}

fn add_host(switch: &Namespace, number: usize, link: Option<Link>) -> Result<Namespace, String> {
    let port = format!("port{number}");
    let host = switch.add_veth_peer(&port)?;
    // With ARP on the port, a detached host could still reach the bridge's own address through it.
    switch.run("ip", &format!("link set {port} arp off master bridge0 up"))?;
    host.run("ip", "link set lo up")?;
    let address = Lan::address(number);
    host.run("ip", &format!("addr add {address}/24 dev uplink"))?;
    host.run("ip", "link set uplink up")?;
    let Some(link) = link else {
        return Ok(host);
    };
    // The filter would split a segment that exceeds its bucket into packets, at a high CPU cost.
    let segment = link.quantum_bytes().min(65536);
    host.run("ip", &format!("link set uplink gso_max_size {segment}"))?;
    if link.is_shared {
        // Each packet passes the medium once before it reaches the bridge, even if it is multicast.
        let redirect = "u32 match u32 0 0 action mirred egress redirect dev medium";
        switch.run("tc", &format!("qdisc add dev {port} ingress"))?;
        let filter = format!("filter add dev {port} parent ffff: {redirect}");
        switch.run("tc", &filter)?;
    } else {
        link.limit(&host, "uplink")?;
        link.limit(switch, &port)?;
    }
    Ok(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_parsed_and_displayed() {
        for text in ["100mbit", "1gbit", "2500mbit", "10gbit-shared"] {
            assert_eq!(text.parse::<Link>().unwrap().to_string(), text);
        }
        for text in ["", "100", "0mbit", "1tbit", "-shared", "9999999gbit"] {
            assert!(text.parse::<Link>().is_err(), "{text}");
        }
    }
}
