//! UDP sockets that send and receive page datagrams.

use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use bytes::Bytes;
use plurix_wire::{PageBytes, PageNumber, UdpAddress};
use rustix::net::netdevice::name_to_index;
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};

use super::{DATAGRAM_BYTES, PageDatagram, Recipient, decode, encode};

/// Requested size of the socket buffers, enough for hundreds of pages. The kernel may grant less.
const BUFFER_BYTES: usize = 8 << 20;
/// Maximum time that a send blocks on a full socket buffer.
const SEND_TIMEOUT: Duration = Duration::from_millis(5);

/// A UDP socket that sends page datagrams.
#[derive(Debug)]
pub struct PageSender {
    socket: Socket,
    datagram: Vec<u8>,
}

impl PageSender {
    /// Creates a sender that multicasts on the interface with address `host`. Multicast datagrams
    /// are also looped back to this machine.
    pub fn new(host: Ipv4Addr) -> io::Result<Self> {
        let socket = udp()?;
        socket.set_multicast_if_v4(&host)?;
        socket.set_send_buffer_size(BUFFER_BYTES)?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self {
            socket,
            datagram: Vec::with_capacity(DATAGRAM_BYTES),
        })
    }

    /// Sends a page to a multicast group or to one station. Blocks briefly if the socket buffer is
    /// full. Send errors are treated as packet loss and ignored.
    pub fn send(
        &mut self,
        address: UdpAddress,
        to: Recipient,
        page: PageNumber,
        bytes: &PageBytes,
    ) {
        encode(to, page, bytes, &mut self.datagram);
        let address = to_socket_addr(address).into();
        let _ = self.socket.send_to(&self.datagram, &address);
    }
}

/// A UDP socket that receives page datagrams.
#[derive(Debug)]
pub struct PageReceiver {
    socket: Socket,
}

impl PageReceiver {
    /// Creates a receiver that joins the multicast `group` on all interfaces that allow it.
    pub fn join_group(group: UdpAddress) -> io::Result<Self> {
        let (socket, group) = (udp()?, to_socket_addr(group));
        socket.set_reuse_address(true)?;
        socket.bind(&group.into())?;
        let mut joined = Err(io::ErrorKind::AddrNotAvailable.into());
        for (_, index) in interfaces()? {
            let interface = InterfaceIndexOrAddress::Index(index);
            let outcome = socket.join_multicast_v4_n(group.ip(), &interface);
            if joined.is_err() {
                joined = outcome;
            }
        }
        joined?;
        Self::from_socket(socket)
    }

    /// Creates a unicast receiver on an ephemeral port of the local address `host`.
    pub fn bind(host: Ipv4Addr) -> io::Result<Self> {
        let socket = udp()?;
        socket.bind(&SocketAddrV4::new(host, 0).into())?;
        Self::from_socket(socket)
    }

    fn from_socket(socket: Socket) -> io::Result<Self> {
        enlarge_receive_buffer(&socket)?;
        Ok(Self { socket })
    }

    /// Returns the address that the socket is bound to.
    pub fn address(&self) -> io::Result<UdpAddress> {
        match self.socket.local_addr()?.as_socket() {
            Some(SocketAddr::V4(address)) => Ok(UdpAddress {
                host: address.ip().octets(),
                port: address.port(),
            }),
            _ => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }

    /// Sets the maximum time for which [`receive`](Self::receive) blocks. `None` makes it
    /// non-blocking.
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_nonblocking(timeout.is_none())?;
        self.socket.set_read_timeout(timeout)
    }

    /// Receives one datagram. Returns `None` if it is not a page datagram.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if no datagram arrives before the timeout.
    pub fn receive(&mut self) -> io::Result<Option<PageDatagram>> {
        // Allocate one extra byte to detect oversized datagrams, which would otherwise be truncated
        // to a valid length.
        let mut datagram = vec![0; DATAGRAM_BYTES + 1];
        let length = self.socket.read(&mut datagram)?;
        datagram.truncate(length);
        Ok(decode(&Bytes::from(datagram)))
    }
}

fn to_socket_addr(address: UdpAddress) -> SocketAddrV4 {
    SocketAddrV4::new(address.host.into(), address.port)
}

fn udp() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))
}

/// Raises the socket's receive buffer to `BUFFER_BYTES`, or as far as the kernel allows.
pub(super) fn enlarge_receive_buffer(socket: &Socket) -> io::Result<()> {
    // Only a privileged process may exceed `net.core.rmem_max`.
    set_socket_recv_buffer_size_force(socket, BUFFER_BYTES)
        .or_else(|_| set_socket_recv_buffer_size(socket, BUFFER_BYTES))?;
    Ok(())
}

/// Returns the name and index of each network interface.
pub(super) fn interfaces() -> io::Result<Vec<(String, u32)>> {
    let socket = udp()?;
    let table = std::fs::read_to_string("/proc/net/dev")?;
    // After two header lines, each line starts with an interface name and a colon.
    let lines = table.lines().skip(2);
    let names = lines.filter_map(|line| line.split_once(':'));
    let indexed = names.filter_map(|(name, _)| {
        let name = name.trim();
        let index = name_to_index(&socket, name).ok()?;
        Some((name.to_owned(), index))
    });
    Ok(indexed.collect())
}

#[cfg(test)]
mod tests {
    use plurix_wire::{ClusterId, PAGE_BYTES, Rank};

    use super::*;

    #[test]
    fn multicast_reaches_all_group_members() {
        let group = UdpAddress {
            host: [239, 255, 80, 88],
            port: 17_981,
        };
        let receivers = [0; 2]
            .map(|_| PageReceiver::join_group(group).expect("cannot join the multicast group"));
        let unicast = PageReceiver::bind(Ipv4Addr::LOCALHOST).expect("cannot bind the receiver");
        let mut sender = PageSender::new(Ipv4Addr::LOCALHOST).expect("cannot create the sender");
        let to = Recipient {
            cluster: ClusterId([7; 16]),
            team: u64::from(std::process::id()),
            rank: Rank(1),
        };
        let (page, bytes) = (PageNumber(4), [3; PAGE_BYTES]);
        sender.send(group, to, page, &bytes);
        sender.send(unicast.address().unwrap(), to, page, &bytes);
        for mut receiver in receivers.into_iter().chain([unicast]) {
            let timeout = Duration::from_secs(10);
            receiver.set_read_timeout(Some(timeout)).unwrap();
            let received = receiver.receive().unwrap().expect("not a page datagram");
            assert_eq!((received.to, received.page), (to, page));
            assert_eq!(received.bytes[..], bytes);
        }
    }
}
