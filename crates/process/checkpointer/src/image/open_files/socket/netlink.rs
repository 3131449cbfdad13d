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
    pub(super) fn capture_netlink(&self, handles: &Handles) -> Result<()> {
        for (inode, it) in self.of(Transport::Netlink) {
            let socket = &handles[&inode];
            let groups =
                option(socket, (SOL_NETLINK, NETLINK_LIST_MEMBERSHIPS), 256).context(CAPTURE)?;
            if it.peer_name != KERNEL || groups.iter().skip(4).any(|it| *it != 0) {
                return unsupported("has a netlink socket with a peer or a group above 32");
            } else if is_ready(socket, PollFlags::IN) && groups.iter().all(|it| *it == 0) {
                return unsupported("has an unread reply in a netlink socket");
            }
        }
        Ok(())
    }
}

impl Restorer<'_> {
    pub(super) fn restore_netlink(&mut self) -> io::Result<()> {
        for (inode, it) in self.saved.of(Transport::Netlink) {
            let socket = it.class.open()?;
            if let Address::Netlink { port, groups } = it.name
                && (port != 0 || groups != 0)
            {
                let bind = |port| net::bind(&socket, &SocketAddrNetlink::new(port, groups));
                bind(port).or_else(|_| bind(0))?;
                self.check_name(&socket, it)?;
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
