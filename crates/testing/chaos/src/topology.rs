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

use anyhow::{Error, Result};
use plurix_netns::{Kind, Namespace};

use crate::plan::{Direction, Fault, FaultKind, Node, Scenario};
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
    Proxied(BTreeMap<Node, Proxy>),
    /// Network namespaces that are linked to a hub.
    Namespaces {
        hub: Namespace,
        nodes: BTreeMap<Node, Namespace>,
        /// Whether `netem` is available for simulating delay and loss.
        has_netem: bool,
    },
}

impl Topology {
    /// Starts one proxy per TCP worker. The page server's address is set later.
    pub(crate) fn proxied(scenario: &Scenario) -> Result<Self> {
        let placeholder = SocketAddr::from(([127, 0, 0, 1], 1));
        let start = |index| Ok((Node::Worker(index), Proxy::start(placeholder)?));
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
        let has_netem = netem_error.is_none();
        if let Some(reason) = netem_error {
            plurix_skip::skip("netem", format!("no slow or lossy links: {reason}"));
        }
        Ok(Self::Namespaces {
            hub,
            nodes,
            has_netem,
        })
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
    pub(crate) fn join_address(&self, worker: Node) -> String {
        match self {
            Self::Proxied(proxies) => proxies[&worker].address.to_string(),
            Self::Namespaces { .. } => format!("10.77.{}.1:{PORT}", worker.number()),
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

    /// Starts or ends a network fault. Returns `false` if `netem` is unavailable for it.
    pub(crate) fn set_fault(&self, fault: Fault, is_active: bool) -> Result<bool> {
        match self {
            Self::Proxied(proxies) => set_proxy_fault(&proxies[&fault.node], fault, is_active),
            Self::Namespaces { has_netem, .. }
                if fault.kind == FaultKind::LossyLink && !has_netem =>
            {
                return Ok(false);
            }
            Self::Namespaces { hub, nodes, .. } => {
                set_link_fault(hub, &nodes[&fault.node], fault, is_active).map_err(Error::msg)?;
            }
        }
        Ok(true)
    }
}

fn set_proxy_fault(proxy: &Proxy, fault: Fault, is_active: bool) {
    match (fault.kind, is_active) {
        (FaultKind::Disconnect, true) => {
            proxy.set_mode(Mode::Refuse);
            proxy.disconnect();
        }
        (FaultKind::Stall, true) => proxy.set_mode(Mode::Stall(fault.direction)),
        (FaultKind::BlackHole, true) => proxy.set_mode(Mode::Discard(fault.direction)),
        (FaultKind::BlackHole, false) => {
            // Close the connection first: a TCP stream cannot continue after dropped bytes.
            proxy.disconnect();
            proxy.set_mode(Mode::Pass);
        }
        _ => proxy.set_mode(Mode::Pass),
    }
}

/// Starts or ends a fault of the link between `hub` and `node`.
fn set_link_fault(
    hub: &Namespace,
    node: &Namespace,
    fault: Fault,
    is_active: bool,
) -> Result<(), String> {
    let number = fault.node.number();
    match fault.kind {
        FaultKind::LinkDown if is_active => hub.run("ip", &format!("link set to{number} down")),
        FaultKind::LinkDown => hub.run("ip", &format!("link set to{number} up")),
        FaultKind::LossyLink => {
            let lossy = "netem delay 20ms 10ms loss 2%";
            let qdisc = if is_active { lossy } else { "pfifo" };
            hub.run("tc", &format!("qdisc replace dev to{number} root {qdisc}"))?;
            node.run("tc", &format!("qdisc replace dev uplink root {qdisc}"))
        }
        _ => {
            // Packets are dropped by blackhole routes at the sender.
            let routes = [
                (hub, Direction::Inbound, format!("{number}.2/32")),
                (node, Direction::Outbound, format!("{number}.1/32")),
                // Metric 1 makes this route override the regular route through the hub.
                (node, Direction::Outbound, "0.0/16 metric 1".to_owned()),
            ];
            for (host, direction, route) in routes {
                if !is_active {
                    // The route usually exists in only one direction, so ignore errors.
                    let _ = host.run("ip", &format!("route del blackhole 10.77.{route}"));
                } else if direction == fault.direction {
                    host.run("ip", &format!("route replace blackhole 10.77.{route}"))?;
                }
            }
            Ok(())
        }
    }
}
