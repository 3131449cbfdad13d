//! Netlink sockets that are idle or wait for notifications.

use std::io;

use libc::{NETLINK_LIST_MEMBERSHIPS, SOL_NETLINK};
use rustix::event::PollFlags;
use rustix::net::{self, netlink::SocketAddrNetlink};

use super::{Address, CAPTURE, Handles, Restorer, Sockets, Transport, is_ready};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::option;

const KERNEL: Address = Address::Netlink { port: 0, groups: 0 };

impl Sockets {
    /// Refuses the netlink sockets whose state binding a new socket cannot reproduce.
    pub(super) fn capture_netlink(&self, handles: &Handles) -> Result<()> {
        for (inode, endpoint) in self.of(Transport::Netlink) {
            let socket = &handles[&inode];
            // This is a bitmap. An address holds only its first four bytes.
            let groups =
                option(socket, (SOL_NETLINK, NETLINK_LIST_MEMBERSHIPS), 256).context(CAPTURE)?;
            if endpoint.peer_name != KERNEL || groups.iter().skip(4).any(|byte| *byte != 0) {
                return unsupported("has a netlink socket with a peer or a group above 32");
            } else if is_ready(socket, PollFlags::IN) && groups.iter().all(|byte| *byte == 0) {
                return unsupported("has an unread reply in a netlink socket");
            }
        }
        Ok(())
    }
}

impl Restorer<'_> {
    /// Creates the netlink sockets with their groups, and with their ports if those are free.
    pub(super) fn restore_netlink(&mut self) -> io::Result<()> {
        for (inode, endpoint) in self.saved.of(Transport::Netlink) {
            let socket = endpoint.class.open()?;
            if let Address::Netlink { port, groups } = endpoint.name
                && (port != 0 || groups != 0)
            {
                let bind = |port| net::bind(&socket, &SocketAddrNetlink::new(port, groups));
                bind(port).or_else(|_| bind(0))?;
                self.check_name(&socket, endpoint)?;
                if groups != 0 {
                    self.warnings
                        .insert("the program may have missed netlink notifications".to_owned());
                }
            }
            self.handles.insert(inode, socket);
        }
        Ok(())
    }
}
