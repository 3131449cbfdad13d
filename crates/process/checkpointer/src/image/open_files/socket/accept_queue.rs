//! Connections that wait in the accept queue of a listener.
//!
//! Only `accept` gives access to the data of such a connection, and it cannot be undone. A capture
//! therefore accepts the connection in the program's place, and *holds* it. It is then saved like
//! any other socket. A *placeholder*, which is a connection from the companion, takes its position
//! in the queue, so that the listener stays readable. When the program accepts the placeholder, the
//! tracer gives it the held connection instead. A restore refills a queue in the same way.
//!
//! **Invariant**: each held connection has exactly one placeholder, and the placeholders of a
//! listener are queued in the order in which their connections have arrived.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use libc::{AF_UNIX, IPPROTO_TCP, SOCK_STREAM};
use rustix::event::PollFlags;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, SendFlags, SocketAddrUnix, SocketFlags};

use super::diag::{self, state};
use super::unix_name::{Route, SocketFile};
use super::{Address, CAPTURE, Class, Endpoint, Inode, Transport, is_ready, tcp};
use crate::error::{Context as _, Result, unsupported};
use crate::procfs;
use crate::sys::{self, Pid};
use crate::tracer::Target;

/// Maximum time in which a placeholder connects. Only a full queue or a firewall delays that.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections that the companion has accepted for the job.
#[derive(Debug, Default)]
pub(crate) struct HeldConnections(Vec<Held>);

#[derive(Debug)]
struct Held {
    listener: Inode,
    connection: OwnedFd,
    /// The client's end of the placeholder.
    placeholder: OwnedFd,
    /// The address of `placeholder`, which no other socket has.
    placeholder_name: Address,
}

/// An address at which the companion can connect to a listener.
pub(super) enum Entrance<'a> {
    Unix(&'a SocketAddrUnix),
    /// The listener's own address, which may be a wildcard.
    Tcp(SocketAddr),
}

impl HeldConnections {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// If the newly `accepted` socket is a placeholder, returns the connection that it stands for.
    pub(crate) fn release(&mut self, accepted: &OwnedFd) -> Option<OwnedFd> {
        let client = Address::of_peer(accepted).ok()?;
        let is_match = |held: &Held| {
            held.placeholder_name == client
                && Address::of_peer(&held.placeholder).ok() == Address::of(accepted).ok()
        };
        let index = self.0.iter().position(is_match)?;
        Some(self.0.remove(index).connection)
    }

    /// Closes the connections whose listener has been closed, which has reset their placeholders.
    pub(crate) fn close_abandoned(&mut self) {
        self.0.retain(|held| {
            let is_abandoned = is_ready(&held.placeholder, PollFlags::HUP);
            if is_abandoned {
                // The kernel would have reset the connection.
                let _ = sockopt::set_socket_linger(&held.connection, tcp::RESET_ON_CLOSE);
            }
            !is_abandoned
        });
    }

    /// Iterates over the held connections of `listener`, from the oldest to the newest.
    pub(super) fn of(&self, listener: Inode) -> impl Iterator<Item = &OwnedFd> {
        let held = self.0.iter().filter(move |it| it.listener == listener);
        held.map(|it| &it.connection)
    }

    /// Appends a placeholder to the queue of `listener`, and holds the connection that `obtain`
    /// then returns. In this order, a failure to connect loses nothing.
    pub(super) fn hold(
        &mut self,
        listener: &OwnedFd,
        entrance: &Entrance<'_>,
        obtain: impl FnOnce(&mut Self) -> io::Result<OwnedFd>,
    ) -> io::Result<()> {
        let listener_inode = super::inode_of(listener)?;
        let placeholder = entrance.connect(Class::of(listener)?)?;
        let placeholder_name = Address::of(&placeholder)?;
        let connection = obtain(self)?;
        self.0.push(Held {
            listener: listener_inode,
            connection,
            placeholder,
            placeholder_name,
        });
        Ok(())
    }

    /// Replaces the first `count` connections in the queue of `listener` with placeholders at its
    /// end. Earlier placeholders are replaced too, which preserves the order.
    fn rotate(
        &mut self,
        listener: &OwnedFd,
        entrance: &Entrance<'_>,
        count: u32,
    ) -> io::Result<()> {
        for _ in 0..count {
            self.hold(listener, entrance, |held| {
                // The job is paused and the queue is not empty, so this does not block.
                let first = net::accept_with(listener, SocketFlags::CLOEXEC)?;
                Ok(held.release(&first).unwrap_or(first))
            })?;
        }
        Ok(())
    }
}

impl Entrance<'_> {
    /// Creates a placeholder for a listener of `class`.
    fn connect(&self, class: Class) -> io::Result<OwnedFd> {
        let placeholder = match *self {
            Self::Unix(address) => {
                let socket = class.open()?;
                // The kernel chooses an unused abstract name.
                net::bind(&socket, &SocketAddrUnix::new_unnamed())?;
                connect_with_timeout(socket, address)?
            }
            Self::Tcp(name) => connect_to_own_host(name)?,
        };
        // With `TCP_DEFER_ACCEPT`, only data makes a connection enter the queue.
        net::send(&placeholder, &[0], SendFlags::NOSIGNAL)?;
        Ok(placeholder)
    }
}

fn connect_with_timeout(
    socket: OwnedFd,
    address: &impl net::addr::SocketAddrArg,
) -> io::Result<OwnedFd> {
    sockopt::set_socket_timeout(&socket, Timeout::Send, Some(CONNECT_TIMEOUT))?;
    net::connect(&socket, address)?;
    Ok(socket)
}

/// Connects to the TCP listener that is bound to `name`.
fn connect_to_own_host(name: SocketAddr) -> io::Result<OwnedFd> {
    let connect = |ip: IpAddr| {
        let family = match ip {
            IpAddr::V4(_) => libc::AF_INET,
            IpAddr::V6(_) => libc::AF_INET6,
        };
        let class = Class {
            family,
            kind: SOCK_STREAM,
            protocol: IPPROTO_TCP,
        };
        connect_with_timeout(class.open()?, &SocketAddr::new(ip, name.port()))
    };
    match name.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => connect(Ipv4Addr::LOCALHOST.into()),
        // A host without IPv6 addresses can still have such a listener for its IPv4 clients.
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => match connect(Ipv6Addr::LOCALHOST.into()) {
            Err(error) if !super::inet::is_local(Ipv6Addr::LOCALHOST.into()) => {
                connect(Ipv4Addr::LOCALHOST.into()).or(Err(error))
            }
            result => result,
        },
        // A restored listener may have the address of another host.
        ip if !super::inet::is_local(ip) => Err(io::ErrorKind::AddrNotAvailable.into()),
        ip => connect(ip),
    }
}

/// The number of connections in an accept queue, and the limit that `listen(2)` has set.
#[derive(Debug, Clone, Copy)]
pub(super) struct Occupancy {
    pub(super) length: u32,
    pub(super) backlog: u32,
}

impl Occupancy {
    /// Runs `action` while the queue of `listener` has room for one more connection.
    pub(super) fn with_room(
        self,
        listener: &OwnedFd,
        action: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        // Avoid `listen` if possible, because it changes what `SO_PEERCRED` reports to clients.
        // Linux admits one connection more than the backlog.
        if self.length <= self.backlog {
            return action();
        }
        net::listen(listener, i32::MAX)?;
        let result = action();
        net::listen(listener, self.backlog as i32)?;
        result
    }
}

/// Holds all connections that wait in the queue of the paused job's `listener`, which is saved as
/// `endpoint`. Refuses the checkpoint if the companion cannot connect to it.
pub(super) fn hold_waiting(
    listener: &OwnedFd,
    inode: Inode,
    endpoint: &Endpoint,
    process: &mut Target<'_>,
) -> Result<()> {
    if !is_ready(listener, PollFlags::IN) {
        return Ok(());
    }
    let unix_status = match endpoint.class.family {
        AF_UNIX => Some(diag::unix_status(inode)?),
        _ => None,
    };
    let occupancy = match &unix_status {
        Some(status) => status.occupancy,
        None => tcp::Info::of(listener)?.occupancy,
    };
    let held_count = process.file_calls.sockets.held.of(inode).count();
    if occupancy.length as usize == held_count {
        return Ok(());
    }

    let refuse = |reason: &str| {
        let name = &endpoint.name;
        unsupported(format!(
            "has not yet accepted a connection to {name}, {reason}"
        ))
    };
    if !has_descriptors_for(occupancy.length)? {
        return refuse("where too many wait for the limit on open files (ulimit -Hn)");
    }
    let route;
    let entrance = if endpoint.transport == Transport::Unix {
        let file_inode = unix_status.and_then(|status| status.file);
        let file = file_inode.and_then(|it| SocketFile::find(&endpoint.name, it, process));
        let found = Route::to_listener(&endpoint.name, file.as_ref(), process.files.root());
        let Some(found) = found.context(CAPTURE)? else {
            return refuse("whose file is deleted");
        };
        route = found;
        Entrance::Unix(&route.address)
    } else if has_other_listeners(&endpoint.name)? {
        return refuse("where several sockets listen");
    } else {
        Entrance::Tcp(endpoint.name.inet())
    };

    let held = &mut process.file_calls.sockets.held;
    let rotate = || held.rotate(listener, &entrance, occupancy.length);
    occupancy
        .with_room(listener, rotate)
        .or_else(|error| refuse(&format!("to which Plurix cannot connect: {error}")))
}

/// Returns whether the companion can hold `count` more connections, and retains half of its
/// descriptors for other work. Running out of them would leave a placeholder without a connection.
fn has_descriptors_for(count: u32) -> Result<bool> {
    let limit = sys::prlimit(0, libc::RLIMIT_NOFILE, None).context(CAPTURE)?;
    let open = procfs::descriptors(std::process::id() as Pid).count() as u64;
    Ok(open + 2 * u64::from(count) <= limit.soft / 2)
}

/// Returns whether a placeholder for the TCP listener at `name` could reach another one, as with
/// `SO_REUSEPORT`.
fn has_other_listeners(name: &Address) -> Result<bool> {
    let name = name.inet();
    let mut listeners = diag::sockets_on_port(IPPROTO_TCP, name.port())?;
    listeners.retain(|other| {
        let (own_ip, other_ip) = (name.ip(), other.name.ip());
        let overlaps = own_ip == other_ip || own_ip.is_unspecified() || other_ip.is_unspecified();
        other.state == state::LISTEN && own_ip.is_ipv4() == other_ip.is_ipv4() && overlaps
    });
    Ok(listeners.len() > 1)
}
