//! How pages get to other stations if the page server listens: as datagrams, which the protocol's [`SnoopFraming`] take out of
//! messages and put in again. All else goes on the connections, as it always does.
//!
//! Datagrams leave before the message that they belong to, and are read when it comes. So on one host they are there by
//! then, and between hosts nearly always.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use plurix_net::datagrams::{PageReceiver, PageSender, Recipient, digest};
use plurix_net::{Address, Connection};
use plurix_protocol::team::SnoopFraming;
use plurix_wire::message::peer::{SnoopMessage, ToPeer};
use plurix_wire::{ClusterId, Digest, PageNumber, Rank, Snooping, UdpAddress};
use tracing::warn;

use super::TeamError;
use super::mesh::Links;
use super::record::Epoch;

/// Pages that are kept for messages that have not come: 16 MiB.
const BUFFERED_PAGES_MAX: usize = 1 << 12;
/// A page that is so late is asked for.
const DATAGRAM_TIMEOUT: Duration = Duration::from_micros(300);

/// See the module's text.
pub(super) struct DatagramTransport {
    own: Recipient,
    sender: PageSender,
    received: ReceiveBuffer,
    /// Where other stations hear datagrams, once they have said so, and what is between them and this one.
    peers: Vec<(Option<UdpAddress>, SnoopFraming)>,
}

impl DatagramTransport {
    /// One for a station of this formation, which says to all others where it hears; `None` if the page server does not listen, or
    /// there can be no datagrams.
    pub(super) fn open(
        snooping: Snooping,
        cluster: ClusterId,
        epoch: &Epoch,
        links: &mut Links,
    ) -> Result<Option<Self>, TeamError> {
        let own = &epoch.addresses[usize::from(epoch.rank)];
        let (Some(host), true) = (host(own), snooping != Snooping::Off) else {
            return Ok(None);
        };
        let open = || -> io::Result<(PageSender, PageReceiver)> {
            let receiver = match snooping {
                Snooping::Multicast(group) => PageReceiver::join_group(group)?,
                _ => PageReceiver::bind(host)?,
            };
            receiver.set_read_timeout(None)?;
            Ok((PageSender::new(host)?, receiver))
        };
        let opened =
            open().and_then(|(sender, receiver)| Ok((receiver.address()?, sender, receiver)));
        let (address, sender, receiver) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                warn!(target: "plurix::team", %error, "no datagrams: pages go on the connections");
                return Ok(None);
            }
        };
        let announcement = ToPeer::Snoop(SnoopMessage::Endpoint(address));
        for (rank, link) in links.iter_mut().enumerate() {
            if let Some(link) = link {
                let sent = link.send(&announcement);
                sent.map_err(|source| TeamError::peer_failed(Rank(rank as u16), &source))?;
            }
        }
        Ok(Some(Self {
            own: Recipient {
                cluster,
                team: epoch.id,
                rank: Rank(epoch.rank),
            },
            sender,
            received: ReceiveBuffer::new(receiver),
            peers: links.iter().map(|_| Default::default()).collect(),
        }))
    }

    /// Sends the pages of a message that is about to be sent to another station, if that hears datagrams.
    pub(super) fn send_pages(
        &mut self,
        rank: Rank,
        link: &mut Connection,
        message: &mut ToPeer,
    ) -> Result<(), TeamError> {
        let (Some(address), framing) = &mut self.peers[usize::from(rank.0)] else {
            return Ok(());
        };
        let Some((pages, digests)) = framing.pack(message, digest) else {
            return Ok(());
        };
        let to = Recipient { rank, ..self.own };
        for (page, bytes) in pages.iter() {
            if let Some(bytes) = bytes {
                self.sender.send(*address, to, page, bytes);
            }
        }
        // Nobody can do anything with them before the message comes.
        let sent = link.send_deferrable(&digests);
        sent.map_err(|source| TeamError::peer_failed(rank, &source))?;
        Ok(())
    }

    /// The next message of another station that is whole.
    pub(super) fn receive(
        &mut self,
        rank: Rank,
        link: &mut Connection,
    ) -> Result<Option<ToPeer>, TeamError> {
        let (address, framing) = &mut self.peers[usize::from(rank.0)];
        let lost = |source| TeamError::peer_failed(rank, &source);
        let (own, received) = (self.own, &mut self.received);
        let mut find = |page, digest: &Digest| received.find(own, page, digest);
        loop {
            let start = Instant::now();
            let mut complete = framing.next_message(&mut find);
            while complete.is_none()
                && framing.has_missing_pages()
                && start.elapsed() < DATAGRAM_TIMEOUT
            {
                complete = framing.next_message(&mut find);
            }
            if let Some(ack) = framing.poll_ack() {
                // Who needs nothing any more may have gone. A failure shows itself in the next read.
                let _ = link.send(&ack);
            }
            if complete.is_some() {
                return Ok(complete);
            }
            let Some(message) = link.next::<ToPeer>().map_err(lost)? else {
                return Ok(None);
            };
            if let ToPeer::Snoop(SnoopMessage::Endpoint(peer_address)) = message {
                *address = Some(peer_address);
            }
            for pages in framing.handle(rank, message)? {
                let retransmit = ToPeer::Snoop(SnoopMessage::Retransmit(pages));
                let _ = link.send(&retransmit);
            }
        }
    }
}

/// The address of a station's machine, if datagrams can be sent there.
fn host(station: &Address) -> Option<Ipv4Addr> {
    if station.is_local() {
        return Some(Ipv4Addr::LOCALHOST);
    }
    match station.host().parse() {
        Ok(IpAddr::V4(host)) => Some(host),
        _ => None,
    }
}

/// Datagrams for this station.
struct ReceiveBuffer {
    receiver: PageReceiver,
    /// Those whose messages have not come, in the order in which they came themselves.
    pages: BTreeMap<PageNumber, Vec<Bytes>>,
    /// Which pages came; some have found their messages since.
    order: VecDeque<PageNumber>,
}

impl ReceiveBuffer {
    fn new(receiver: PageReceiver) -> Self {
        Self {
            receiver,
            pages: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }

    /// The bytes of a page that have this digest, if they have come.
    fn find(&mut self, own: Recipient, page: PageNumber, digest: &Digest) -> Option<Bytes> {
        self.take(page, digest).or_else(|| {
            self.drain_socket(own);
            self.take(page, digest)
        })
    }

    fn take(&mut self, page: PageNumber, wanted: &Digest) -> Option<Bytes> {
        let versions = self.pages.get_mut(&page)?;
        let is_wanted = |bytes: &Bytes| bytes[..].try_into().is_ok_and(|it| digest(it) == *wanted);
        let found = versions.iter().position(is_wanted)?;
        Some(versions.remove(found))
    }

    /// Takes what has come.
    fn drain_socket(&mut self, own: Recipient) {
        // What cannot be heard is asked for on the connection.
        while let Ok(datagram) = self.receiver.receive() {
            let Some(datagram) = datagram.filter(|datagram| datagram.to == own) else {
                continue;
            };
            self.pages
                .entry(datagram.page)
                .or_default()
                .push(datagram.bytes);
            self.order.push_back(datagram.page);
            if self.order.len() > BUFFERED_PAGES_MAX
                && let Some(oldest) = self.order.pop_front()
                && let Some(versions) = self.pages.get_mut(&oldest)
                && !versions.is_empty()
            {
                versions.remove(0);
            }
        }
    }
}
