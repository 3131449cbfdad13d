//! Where the processes run and what lies between them: this machine with a proxy before each worker
//! that uses TCP, or networks of their own, joined by links that can be cut.
//!
//! ```text
//!  centre: the page server, if there is one alone       network of machine n
//!     10.77.n.1 (to<n>) ────────────────────────────────── 10.77.n.2 (uplink)
//! ```
//!
//! Several page servers have a machine each, and the centre only passes on what others say.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, anyhow};

use crate::namespace::{Kind, Namespace};
use crate::plan::{Direction, Fault, Node, Scenario, Transport};
use crate::proxy::{Mode, Proxy};

/// The port of page servers where they have a network of their own.
const PORT: u16 = 7700;

impl Node {
    /// The number in its addresses.
    fn number(self) -> usize {
        match self {
            Self::Worker(index) => index + 1,
            Self::Server(index) => index + 101,
        }
    }
}

/// What lies between the processes.
#[derive(Debug)]
pub(crate) enum Topology {
    /// A proxy for each worker that uses TCP.
    Proxied(BTreeMap<usize, Proxy>),
    /// Networks joined at a centre.
    Namespaces {
        hub: Namespace,
        nodes: BTreeMap<Node, Namespace>,
        /// Why links cannot be made slow and lossy, if they cannot.
        netem_error: Option<String>,
    },
}

impl Topology {
    /// Everybody on this machine. The page server's port is told later.
    pub(crate) fn proxied(scenario: &Scenario) -> Result<Self> {
        let placeholder = SocketAddr::from(([127, 0, 0, 1], 1));
        let proxies = tcp_workers(scenario).map(|index| Ok((index, Proxy::start(placeholder)?)));
        Ok(Self::Proxied(proxies.collect::<Result<_>>()?))
    }

    /// A network for each worker that uses TCP, and for each of several page servers.
    pub(crate) fn namespaces(scenario: &Scenario) -> Result<Self, String> {
        let hub = Namespace::new(Kind::Network)?;
        let servers = (0..scenario.servers).filter(|_| scenario.servers > 1);
        let all = tcp_workers(scenario).map(Node::Worker);
        let mut nodes = BTreeMap::new();
        for node in all.chain(servers.map(Node::Server)) {
            let network = hub.add_node(node.number())?;
            if scenario.servers > 1 {
                hub.enable_forwarding(&network, node.number())?;
            }
            nodes.insert(node, network);
        }
        let netem_error = nodes.values().next().and_then(|node| {
            let impair = node.run("tc", "qdisc replace dev uplink root netem delay 1ms");
            impair
                .and_then(|()| node.run("tc", "qdisc del dev uplink root"))
                .err()
        });
        Ok(Self::Namespaces {
            hub,
            nodes,
            netem_error,
        })
    }

    /// Why links cannot be made slow and lossy, if they cannot.
    pub(crate) fn netem_error(&self) -> Option<&str> {
        match self {
            Self::Namespaces { netem_error, .. } => netem_error.as_deref(),
            Self::Proxied(_) => None,
        }
    }

    /// Whether they have networks of their own.
    pub(crate) fn uses_namespaces(&self) -> bool {
        matches!(self, Self::Namespaces { .. })
    }

    /// A command on the machine of a page server or a worker.
    pub(crate) fn command(&self, node: Node, program: &Path) -> Command {
        match self {
            Self::Proxied(_) => Command::new(program),
            Self::Namespaces { hub, nodes, .. } => match (nodes.get(&node), node) {
                (Some(network), _) => network.command(program),
                (None, Node::Server(_)) => hub.command(program),
                (None, Node::Worker(_)) => Command::new(program),
            },
        }
    }

    /// Where a page server that is alone listens for TCP.
    pub(crate) fn listen_address(&self) -> String {
        match self {
            Self::Proxied(_) => "127.0.0.1:0".to_owned(),
            Self::Namespaces { .. } => format!("0.0.0.0:{PORT}"),
        }
    }

    /// Where one of several page servers that have networks of their own is found.
    pub(crate) fn server_address(server: usize) -> String {
        format!("10.77.{}.2:{PORT}", Node::Server(server).number())
    }

    /// Where a worker that uses TCP finds the page server, if that is alone.
    pub(crate) fn join_address(&self, worker: usize) -> Result<String> {
        match self {
            Self::Proxied(proxies) => {
                let proxy = proxies.get(&worker).context("a worker that uses TCP")?;
                Ok(proxy.address().to_string())
            }
            Self::Namespaces { .. } => {
                Ok(format!("10.77.{}.1:{PORT}", Node::Worker(worker).number()))
            }
        }
    }

    /// The addresses of all that have networks of their own.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let Self::Namespaces { nodes, .. } = self else {
            return Vec::new();
        };
        let endpoints = |node: &Node| [1, 2].map(|end| format!("10.77.{}.{end}", node.number()));
        nodes.keys().flat_map(endpoints).collect()
    }

    /// A page server listens at `address` now.
    pub(crate) fn set_server_address(&self, address: SocketAddr) {
        if let Self::Proxied(proxies) = self {
            proxies.values().for_each(|proxy| proxy.set_server(address));
        }
    }

    /// Breaks something; returns whether that can be done here.
    pub(crate) fn inject(&self, fault: Fault) -> Result<bool> {
        match (self, fault) {
            (Self::Proxied(proxies), Fault::Disconnect(worker)) => {
                proxies[&worker].set_mode(Mode::Refuse);
                proxies[&worker].disconnect();
            }
            (Self::Proxied(proxies), Fault::Stall(worker, direction)) => {
                proxies[&worker].set_mode(Mode::Stall(direction));
            }
            (Self::Proxied(proxies), Fault::BlackHole(worker, direction)) => {
                proxies[&worker].set_mode(Mode::Discard(direction));
            }
            (Self::Namespaces { .. }, Fault::LinkDown(node)) => {
                self.set_link_state(node, "down")?
            }
            (Self::Namespaces { .. }, Fault::OneWay(node, direction)) => {
                self.drop_packets(node, direction)?;
            }
            (
                Self::Namespaces {
                    netem_error: None, ..
                },
                Fault::LossyLink(node),
            ) => {
                self.set_qdisc(node, "netem delay 20ms 10ms loss 2%")?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Repairs what a fault broke.
    pub(crate) fn repair(&self, fault: Fault) -> Result<()> {
        match (self, fault) {
            (Self::Proxied(proxies), Fault::Disconnect(worker) | Fault::Stall(worker, _)) => {
                proxies[&worker].set_mode(Mode::Pass);
            }
            (Self::Proxied(proxies), Fault::BlackHole(worker, _)) => {
                // Before anything passes again: what was lost cannot be left out of a stream.
                proxies[&worker].disconnect();
                proxies[&worker].set_mode(Mode::Pass);
            }
            (Self::Namespaces { .. }, Fault::LinkDown(node)) => self.set_link_state(node, "up")?,
            (Self::Namespaces { .. }, Fault::OneWay(node, _)) => self.stop_dropping(node),
            (Self::Namespaces { .. }, Fault::LossyLink(node)) => self.set_qdisc(node, "pfifo")?,
            _ => {}
        }
        Ok(())
    }

    fn set_link_state(&self, node: Node, state: &str) -> Result<()> {
        let (hub, _) = self.link_ends(node);
        let change = format!("link set to{} {state}", node.number());
        hub.run("ip", &change).map_err(|reason| anyhow!(reason))
    }

    /// Drops where it is sent what goes in one direction.
    fn drop_packets(&self, node: Node, direction: Direction) -> Result<()> {
        for (host, route_direction, route) in self.routes(node) {
            if direction == route_direction || direction == Direction::Both {
                let add = format!("route replace blackhole {route}");
                host.run("ip", &add).map_err(|reason| anyhow!(reason))?;
            }
        }
        Ok(())
    }

    fn stop_dropping(&self, node: Node) {
        for (host, _, route) in self.routes(node) {
            // Most often it is there in one direction only.
            let _ = host.run("ip", &format!("route del blackhole {route}"));
        }
    }

    /// The two ends of a machine's link, which way they send, and whereto.
    fn routes(&self, node: Node) -> [(&Namespace, Direction, String); 3] {
        let ((hub, network), number) = (self.link_ends(node), node.number());
        let from = Direction::Outbound;
        [
            (hub, Direction::Inbound, format!("10.77.{number}.2/32")),
            (network, from, format!("10.77.{number}.1/32")),
            // Before the way through the centre, which has a higher metric.
            (network, from, "10.77.0.0/16 metric 1".to_owned()),
        ]
    }

    /// Sets the queue of both ends of a link.
    fn set_qdisc(&self, node: Node, qdisc: &str) -> Result<()> {
        let (hub, network) = self.link_ends(node);
        let hub_device = format!("to{}", node.number());
        for (host, device) in [(hub, hub_device.as_str()), (network, "uplink")] {
            let change = format!("qdisc replace dev {device} root {qdisc}");
            host.run("tc", &change).map_err(|reason| anyhow!(reason))?;
        }
        Ok(())
    }

    fn link_ends(&self, node: Node) -> (&Namespace, &Namespace) {
        match self {
            Self::Namespaces { hub, nodes, .. } => (hub, &nodes[&node]),
            Self::Proxied(_) => unreachable!("links are between networks"),
        }
    }
}

/// The workers that use TCP.
fn tcp_workers(scenario: &Scenario) -> impl Iterator<Item = usize> {
    let is_remote = |index: &usize| scenario.workers[*index] == Transport::Tcp;
    (0..scenario.workers.len()).filter(is_remote)
}
