//! The sockets by which pages are sent and heard.

use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use bytes::Bytes;
use plurix_wire::{PageBytes, PageNumber, UdpAddress};
use rustix::net::netdevice::name_to_index;
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};

use super::{DATAGRAM_BYTES, PageDatagram, Recipient, decode, encode};

/// What may wait to be sent or heard, if the system allows: some hundreds of pages.
const BUFFER_BYTES: usize = 8 << 20;
/// An interface that takes nothing for so long is not waited for.
const SEND_TIMEOUT: Duration = Duration::from_millis(5);

/// Sends pages.
#[derive(Debug)]
pub struct PageSender {
    socket: Socket,
    datagram: Vec<u8>,
}

impl PageSender {
    /// Sends by the interface that has this address; what is sent to a group reaches this machine as well.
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

    /// Sends a page to a group or a station, as fast as the interface takes it. What the system does not take is lost, like what
    /// gets lost on the way.
    pub fn send(
        &mut self,
        address: UdpAddress,
        to: Recipient,
        page: PageNumber,
        bytes: &PageBytes,
    ) {
        encode(to, page, bytes, &mut self.datagram);
        let _ = self
            .socket
            .send_to(&self.datagram, &to_socket_addr(address).into());
    }
}

/// Hears pages.
#[derive(Debug)]
pub struct PageReceiver {
    socket: Socket,
}

impl PageReceiver {
    /// Hears what is sent to a group, by whatever interface.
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

    /// Hears what is sent to this address of the machine, at a port of its own.
    pub fn bind(host: Ipv4Addr) -> io::Result<Self> {
        let socket = udp()?;
        socket.bind(&SocketAddrV4::new(host, 0).into())?;
        Self::from_socket(socket)
    }

    fn from_socket(socket: Socket) -> io::Result<Self> {
        enlarge_receive_buffer(&socket)?;
        Ok(Self { socket })
    }

    /// Where it hears.
    pub fn address(&self) -> io::Result<UdpAddress> {
        match self.socket.local_addr()?.as_socket() {
            Some(SocketAddr::V4(address)) => Ok(UdpAddress {
                host: address.ip().octets(),
                port: address.port(),
            }),
            _ => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }

    /// Waits for pages for so long, and no longer; not at all if `None`.
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_nonblocking(timeout.is_none())?;
        self.socket.set_read_timeout(timeout)
    }

    /// The next datagram; `None` if it is no page.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if there is none.
    pub fn receive(&mut self) -> io::Result<Option<PageDatagram>> {
        // A byte more, so that a datagram that is too long is not taken for one of ours.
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

/// Lets as much wait in a socket as the system allows.
pub(super) fn enlarge_receive_buffer(socket: &Socket) -> io::Result<()> {
    // Only root may have more than `net.core.rmem_max`.
    set_socket_recv_buffer_size_force(socket, BUFFER_BYTES)
        .or_else(|_| set_socket_recv_buffer_size(socket, BUFFER_BYTES))?;
    Ok(())
}

/// The names and numbers of this machine's interfaces.
pub(super) fn interfaces() -> io::Result<Vec<(String, u32)>> {
    let socket = udp()?;
    let table = std::fs::read_to_string("/proc/net/dev")?;
    // Two lines of headings, then a name and a colon in each.
    let names = table
        .lines()
        .skip(2)
        .filter_map(|line| line.split_once(':'));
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
        let receivers =
            [0; 2].map(|_| PageReceiver::join_group(group).expect("groups can be joined"));
        let unicast = PageReceiver::bind(Ipv4Addr::LOCALHOST).expect("there is a port");
        let mut sender = PageSender::new(Ipv4Addr::LOCALHOST).expect("there is a port");
        let to = Recipient {
            cluster: ClusterId([7; 16]),
            team: u64::from(std::process::id()),
            rank: Rank(1),
        };
        let (page, bytes) = (PageNumber(4), [3; PAGE_BYTES]);
        sender.send(group, to, page, &bytes);
        sender.send(unicast.address().expect("it is bound"), to, page, &bytes);
        for mut receiver in receivers.into_iter().chain([unicast]) {
            receiver
                .set_read_timeout(Some(Duration::from_secs(10)))
                .expect("a timeout");
            let received = receiver
                .receive()
                .expect("it was sent")
                .expect("it is a page");
            assert_eq!((received.to, received.page), (to, page));
            assert_eq!(received.bytes[..], bytes);
        }
    }
}
