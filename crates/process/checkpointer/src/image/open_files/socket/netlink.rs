//! Netlink sockets that are idle or wait for notifications.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;

use libc::{NETLINK_LIST_MEMBERSHIPS, SOL_NETLINK};
use rustix::event::PollFlags;
use rustix::net::{self, netlink::SocketAddrNetlink};

use super::{Address, CAPTURE, Endpoint, is_ready};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::option;

const KERNEL: Address = Address::Netlink { port: 0, groups: 0 };

/// Checks that the netlink `socket`, which is saved as `endpoint`, can be restored by merely
/// binding a new one, which sets its port and its first 32 multicast groups. Refuses the checkpoint
/// otherwise.
pub(super) fn check_restorable(endpoint: &Endpoint, socket: &OwnedFd) -> Result<()> {
    // This is a bitmap of the groups. The address for `bind` holds only its first four bytes.
    let groups = option(socket, (SOL_NETLINK, NETLINK_LIST_MEMBERSHIPS), 256).context(CAPTURE)?;
    let has_high_group = groups.iter().skip(4).any(|byte| *byte != 0);
    // An unconnected netlink socket reports the kernel as its peer.
    let is_connected = endpoint.peer_name != KERNEL;
    if is_connected || has_high_group {
        return unsupported("has a netlink socket with a peer or a group above 32");
    }
    // Without groups, unread data is the reply to a request, for which the program would wait
    // forever. Lost notifications only cause a warning.
    if is_ready(socket, PollFlags::IN) && groups.iter().all(|byte| *byte == 0) {
        return unsupported("has an unread reply in a netlink socket");
    }
    Ok(())
}

/// Re-creates a netlink socket. A socket that was bound joins its former multicast groups,
/// and gets its former port if that is free. The user gets a warning if the port changes, or if
/// notifications to the groups may have been lost.
pub(super) fn restore(endpoint: &Endpoint, warnings: &mut BTreeSet<String>) -> io::Result<OwnedFd> {
    let socket = endpoint.class.open()?;
    if let Address::Netlink { port, groups } = endpoint.name
        && (port != 0 || groups != 0)
    {
        let bind = |port| net::bind(&socket, &SocketAddrNetlink::new(port, groups));
        // Port 0 lets the kernel choose another port.
        bind(port).or_else(|_| bind(0))?;
        warnings.extend(endpoint.new_address_warning(&socket)?);
        if groups != 0 {
            warnings.insert("the program may have missed netlink notifications".to_owned());
        }
    }
    Ok(socket)
}
