//! Network topology of a run, and network fault injection.
//!
//! Either all processes share the host's network and each TCP worker connects through a proxy, or
//! each node has its own network namespace with a link to a hub:
//!
//! ```text
//!  hub (runs a standalone page server)                  namespace of node n
//!     10.77.n.1 (to<n>) ────────────────────────────────── 10.77.n.2 (uplink)
//! ```
//!
//! Replicated page servers have one namespace each, and the hub only forwards packets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, anyhow};
use plurix_netns::{Kind, Namespace};

use crate::plan::{Direction, Fault, Node, Scenario};
use crate::proxy::{Mode, Proxy};

/// Port on which page servers listen inside a network namespace.
const PORT: u16 = 7700;

impl Node {
    /// The `n` in the node's subnet `10.77.n.0/24`.
    fn number(self) -> usize {
        match self {
            Self::Worker(index) => index + 1,
            Self::Server(index) => index + 101,
        }
    }
}

/// How the processes of a run are connected.
#[derive(Debug)]
pub(crate) enum Topology {
    /// The host's network, with one proxy per TCP worker.
    Proxied(BTreeMap<usize, Proxy>),
    /// Network namespaces that are linked to a hub.
    Namespaces {
        hub: Namespace,
        nodes: BTreeMap<Node, Namespace>,
        /// Why `netem` is unavailable for simulating delay and loss, if it is.
        netem_error: Option<String>,
    },
}

impl Topology {
    /// Starts one proxy per TCP worker. The page server's address is set later.
    pub(crate) fn proxied(scenario: &Scenario) -> Result<Self> {
        let placeholder = SocketAddr::from(([127, 0, 0, 1], 1));
        let start = |index| Ok((index, Proxy::start(placeholder)?));
        let proxies = scenario.tcp_workers().map(start);
        Ok(Self::Proxied(proxies.collect::<Result<_>>()?))
    }

    /// Creates a namespace for each TCP worker and each replicated page server.
    pub(crate) fn namespaces(scenario: &Scenario) -> Result<Self, String> {
        let hub = Namespace::new(Kind::Network)?;
        let servers = (0..scenario.servers).filter(|_| scenario.servers > 1);
        let all = scenario.tcp_workers().map(Node::Worker);
        let mut nodes = BTreeMap::new();
        for node in all.chain(servers.map(Node::Server)) {
            let network = hub.add_node(node.number())?;
            if scenario.servers > 1 {
                hub.enable_forwarding(&network, node.number())?;
            }
            nodes.insert(node, network);
        }
        let netem_error = nodes.values().next().and_then(|node| {
            let impaired = node.run("tc", "qdisc replace dev uplink root netem delay 1ms");
            let restored = impaired.and_then(|()| node.run("tc", "qdisc del dev uplink root"));
            restored.err()
        });
        Ok(Self::Namespaces {
            hub,
            nodes,
            netem_error,
        })
    }

    /// Returns why `netem` is unavailable for simulating delay and loss, if it is.
    pub(crate) fn netem_error(&self) -> Option<&str> {
        match self {
            Self::Namespaces { netem_error, .. } => netem_error.as_deref(),
            Self::Proxied(_) => None,
        }
    }

    /// Returns a command that runs `program` in the network namespace of `node`.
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

    /// The TCP listen address of a standalone page server.
    pub(crate) fn listen_address(&self) -> String {
        match self {
            Self::Proxied(_) => "127.0.0.1:0".to_owned(),
            Self::Namespaces { .. } => format!("0.0.0.0:{PORT}"),
        }
    }

    /// The address of a replicated page server in its network namespace.
    pub(crate) fn server_address(server: usize) -> String {
        format!("10.77.{}.2:{PORT}", Node::Server(server).number())
    }

    /// The address at which a TCP worker reaches a standalone page server.
    pub(crate) fn join_address(&self, worker: usize) -> String {
        match self {
            Self::Proxied(proxies) => proxies[&worker].address.to_string(),
            Self::Namespaces { .. } => format!("10.77.{}.1:{PORT}", Node::Worker(worker).number()),
        }
    }

    /// The IP addresses of both ends of every link.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let Self::Namespaces { nodes, .. } = self else {
            return Vec::new();
        };
        let endpoints = |node: &Node| [1, 2].map(|end| format!("10.77.{}.{end}", node.number()));
        nodes.keys().flat_map(endpoints).collect()
    }

    /// Points all proxies at the page server's new `address`.
    pub(crate) fn set_server_address(&self, address: SocketAddr) {
        if let Self::Proxied(proxies) = self {
            proxies.values().for_each(|proxy| proxy.set_server(address));
        }
    }

    /// Injects a network fault. Returns `false` if `netem` is unavailable for it.
    pub(crate) fn inject(&self, fault: Fault) -> Result<bool> {
        match fault {
            Fault::Disconnect(worker) => {
                self.proxy(worker).set_mode(Mode::Refuse);
                self.proxy(worker).disconnect();
            }
            Fault::Stall(worker, way) => self.proxy(worker).set_mode(Mode::Stall(way)),
            Fault::BlackHole(worker, way) => self.proxy(worker).set_mode(Mode::Discard(way)),
            Fault::LinkDown(node) => self.set_link_state(node, "down")?,
            Fault::OneWay(node, direction) => self.drop_packets(node, direction)?,
            Fault::LossyLink(node) if self.netem_error().is_none() => {
                self.set_qdisc(node, "netem delay 20ms 10ms loss 2%")?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub(crate) fn repair(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Disconnect(worker) | Fault::Stall(worker, _) => {
                self.proxy(worker).set_mode(Mode::Pass);
            }
            Fault::BlackHole(worker, _) => {
                // Close the connection first: a TCP stream cannot continue after dropped bytes.
                self.proxy(worker).disconnect();
                self.proxy(worker).set_mode(Mode::Pass);
            }
            Fault::LinkDown(node) => self.set_link_state(node, "up")?,
            Fault::OneWay(node, _) => self.stop_dropping(node),
            Fault::LossyLink(node) => self.set_qdisc(node, "pfifo")?,
            _ => {}
        }
        Ok(())
    }

    fn proxy(&self, worker: usize) -> &Proxy {
        match self {
            Self::Proxied(proxies) => &proxies[&worker],
            Self::Namespaces { .. } => unreachable!("namespaces have no proxies"),
        }
    }

    fn set_link_state(&self, node: Node, state: &str) -> Result<()> {
        let (hub, _) = self.link_ends(node);
        let change = format!("link set to{} {state}", node.number());
        hub.run("ip", &change).map_err(|reason| anyhow!(reason))
    }

    /// Drops packets in `direction` with a blackhole route at the sender.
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
            // The blackhole route usually exists in only one direction, so ignore errors.
            let _ = host.run("ip", &format!("route del blackhole {route}"));
        }
    }

    /// The routes over a node's link, as (sender, direction, destination).
    fn routes(&self, node: Node) -> [(&Namespace, Direction, String); 3] {
        let ((hub, network), number) = (self.link_ends(node), node.number());
        let from = Direction::Outbound;
        [
            (hub, Direction::Inbound, format!("10.77.{number}.2/32")),
            (network, from, format!("10.77.{number}.1/32")),
            // Metric 1 makes this blackhole route override the regular route through the hub.
            (network, from, "10.77.0.0/16 metric 1".to_owned()),
        ]
    }

    /// Sets the queueing discipline on both ends of a node's link.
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
            Self::Proxied(_) => unreachable!("links exist only between namespaces"),
        }
    }
}
