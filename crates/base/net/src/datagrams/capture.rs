//! Promiscuous packet capture of page datagrams, regardless of their destination.
//!
//! A packet socket delivers raw IPv4 packets, so this module reassembles fragmented datagrams (RFC
//! 791). When too many datagrams are incomplete, the oldest is dropped.

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::time::Duration;

use bytes::Bytes;
use plurix_sys::enable_promiscuous_mode;
use socket2::{Domain, Protocol, Socket, Type};

use super::sockets::{enlarge_receive_buffer, interfaces};
use super::{DATAGRAM_BYTES, PageDatagram, decode};

/// EtherType of IPv4.
const IPV4: u16 = 0x0800;
/// IP protocol number of UDP.
const UDP: u8 = 17;
const UDP_HEADER_BYTES: usize = 8;
/// Maximum number of datagrams that are being reassembled at a time.
const MAX_PARTIAL_DATAGRAMS: usize = 64;
const MAX_PACKET_BYTES: usize = 1 << 16;

/// A packet socket that captures page datagrams in promiscuous mode.
#[derive(Debug)]
pub struct PacketCapture {
    socket: Socket,
    packet: Vec<u8>,
    fragments: Reassembler,
}

impl PacketCapture {
    /// Starts capturing on `interface`, or on all interfaces if it is `None`. A call of
    /// [`receive`](Self::receive) blocks for at most `timeout`.
    ///
    /// # Errors
    /// [`io::ErrorKind::PermissionDenied`] without `CAP_NET_RAW`, and [`io::ErrorKind::NotFound`]
    /// if the interface does not exist.
    pub fn open(interface: Option<&str>, timeout: Duration) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(IPV4.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol))?;
        let all = interfaces()?.into_iter();
        let wanted = all.filter(|(name, _)| interface.is_none_or(|wanted| wanted == name));
        let wanted: Vec<_> = wanted.map(|(_, index)| index).collect();
        if wanted.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        for index in wanted {
            enable_promiscuous_mode(&socket, index)?;
        }
        enlarge_receive_buffer(&socket)?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(Self {
            socket,
            packet: vec![0; MAX_PACKET_BYTES],
            fragments: Reassembler::default(),
        })
    }

    /// Reads one packet. Returns `None` if it does not complete a page datagram.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if no packet arrives before the timeout.
    pub fn receive(&mut self) -> io::Result<Option<PageDatagram>> {
        let length = self.socket.read(&mut self.packet)?;
        let datagram = self.fragments.push(&self.packet[..length]);
        Ok(datagram.and_then(|datagram| decode(&datagram)))
    }
}

/// The source and destination addresses, and the IPv4 identification field.
type DatagramId = ([u8; 8], [u8; 2]);

/// Reassembles IPv4 fragments. Holds the incomplete datagrams, oldest first.
#[derive(Debug, Default)]
struct Reassembler(VecDeque<PartialDatagram>);

#[derive(Debug)]
struct PartialDatagram {
    id: DatagramId,
    bytes: Vec<u8>,
    received_bytes: usize,
}

impl Reassembler {
    /// Processes an IPv4 packet. Returns the UDP payload if the packet completes a datagram that
    /// has the length of a page datagram.
    fn push(&mut self, packet: &[u8]) -> Option<Bytes> {
        let header = packet.first_chunk::<20>()?;
        let header_bytes = usize::from(header[0] & 0xf) * 4;
        let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
        let flags_and_offset = u16::from_be_bytes([header[6], header[7]]);
        let offset = usize::from(flags_and_offset & 0x1fff) * 8;
        // A short packet may be followed by link-layer padding.
        let bytes = packet.get(header_bytes..length)?;
        let total_bytes = UDP_HEADER_BYTES + DATAGRAM_BYTES;
        if header[9] != UDP || offset + bytes.len() > total_bytes {
            return None;
        }
        if bytes.len() == total_bytes {
            return Some(Bytes::copy_from_slice(&bytes[UDP_HEADER_BYTES..]));
        }
        let id = (*header[12..].first_chunk()?, [header[4], header[5]]);
        let known = self.0.iter().position(|partial| partial.id == id);
        let index = known.unwrap_or_else(|| self.start_datagram(id, total_bytes));
        let partial = &mut self.0[index];
        partial.bytes[offset..][..bytes.len()].copy_from_slice(bytes);
        partial.received_bytes += bytes.len();
        if partial.received_bytes < total_bytes {
            return None;
        }
        let datagram = self.0.remove(index)?;
        Some(Bytes::from(datagram.bytes).slice(UDP_HEADER_BYTES..))
    }

    fn start_datagram(&mut self, id: DatagramId, total_bytes: usize) -> usize {
        if self.0.len() == MAX_PARTIAL_DATAGRAMS {
            self.0.pop_front();
        }
        self.0.push_back(PartialDatagram {
            id,
            bytes: vec![0; total_bytes],
            received_bytes: 0,
        });
        self.0.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an IPv4 packet that carries one fragment.
    fn packet(number: u8, offset: usize, payload: &[u8]) -> Vec<u8> {
        let mut packet = vec![0; 20];
        packet[0] = 0x45;
        packet[2..4].copy_from_slice(&(20 + payload.len() as u16).to_be_bytes());
        packet[5] = number;
        packet[6..8].copy_from_slice(&(offset as u16 / 8).to_be_bytes());
        packet[9] = UDP;
        packet.extend_from_slice(payload);
        packet.extend_from_slice(&[0; 6]);
        packet
    }

    #[test]
    fn reassembles_fragments_in_any_order() {
        let whole: Vec<u8> = (0..UDP_HEADER_BYTES + DATAGRAM_BYTES)
            .map(|offset| (offset / 7) as u8)
            .collect();
        let mut fragments = Reassembler::default();
        let mut push = |number, from: usize, to: usize| {
            fragments.push(&packet(number, from, &whole[from..to]))
        };
        let datagram = Some(Bytes::copy_from_slice(&whole[UDP_HEADER_BYTES..]));
        assert_eq!(push(1, 0, whole.len()), datagram, "unfragmented");
        assert_eq!(push(2, 1480, 2960), None);
        assert_eq!(push(3, 0, 1480), None, "fragment of another datagram");
        assert_eq!(push(2, 2960, whole.len()), None);
        assert_eq!(push(2, 0, 1480), datagram);
        assert_eq!(push(2, 0, 1480), None, "a datagram is delivered only once");
    }

    #[test]
    fn ignores_malformed_packets() {
        let mut fragments = Reassembler::default();
        for length in [0, 10, 19, 21] {
            let packet = packet(1, 0, &[1; 40]);
            assert_eq!(fragments.push(&packet[..length]), None);
        }
        assert_eq!(fragments.push(&packet(1, 60_000, &[1; 40])), None);
        assert!(fragments.0.is_empty());
    }
}
