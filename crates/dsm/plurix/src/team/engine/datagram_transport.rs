//! Sends pages between stations as UDP datagrams, so that the page server can snoop them. The
//! protocol's [`SnoopFraming`] strips the page data from outgoing messages and restores it in
//! incoming ones. Everything else uses the peer connections.
//!
//! Datagrams are sent before their message and read when the message arrives. By then they have
//! always arrived on one host, and nearly always between hosts.
//!
//! A datagram costs more than the connection, and helps only if its version of the page becomes
//! part of a checkpoint. A page that is sent repeatedly is therefore sent as a datagram only once
//! per *window*. Each checkpoint starts a new window, so that its own versions are snooped.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use plurix_net::datagrams::{PageReceiver, PageSender, Recipient, digest};
use plurix_net::{Address, Connection};
use plurix_protocol::team::SnoopFraming;
use plurix_wire::message::peer::{SnoopMessage, ToPeer};
use plurix_wire::{ClusterId, Digest, PageNumber, Rank, Snooping, UdpAddress};
use rustc_hash::FxHashSet;
use tracing::warn;

use crate::team::TeamError;
use crate::team::membership::mesh::Links;
use crate::team::record::Epoch;

/// Maximum number of buffered pages whose messages have not arrived yet (16 MiB).
const BUFFERED_PAGES_MAX: usize = 1 << 12;
/// Time to wait for a missing datagram before requesting the page over the connection.
const DATAGRAM_TIMEOUT: Duration = Duration::from_micros(300);

pub(crate) struct DatagramTransport {
    own: Recipient,
    sender: PageSender,
    received: ReceiveBuffer,
    /// By rank: the peer's datagram address, once it is known, and the framing state of the
    /// connection.
    peers: Vec<(Option<UdpAddress>, SnoopFraming)>,
    /// The pages that have been sent as datagrams in the current window.
    snooped: FxHashSet<PageNumber>,
    window_start: Instant,
    window_length: Duration,
    /// Total size of the pages sent as datagrams.
    pub(super) bytes_sent: u64,
}

impl DatagramTransport {
    /// Opens the datagram sockets and announces their address to all peers. Returns `None` if
    /// snooping is off or datagrams are unavailable.
    pub(crate) fn open(
        snooping: Snooping,
        window_length: Duration,
        cluster: ClusterId,
        epoch: &Epoch,
        links: &mut Links,
    ) -> Result<Option<Self>, TeamError> {
        let host = host(&epoch.addresses[usize::from(epoch.rank)]);
        let Some(host) = host.filter(|_| snooping != Snooping::Off) else {
            return Ok(None);
        };
        let open = || -> io::Result<(UdpAddress, PageSender, PageReceiver)> {
            let receiver = match snooping {
                Snooping::Multicast(group) => PageReceiver::join_group(group)?,
                _ => PageReceiver::bind(host)?,
            };
            receiver.set_read_timeout(None)?;
            Ok((receiver.address()?, PageSender::new(host)?, receiver))
        };
        let (address, sender, receiver) = match open() {
            Ok(opened) => opened,
            Err(error) => {
                warn!(target: "plurix::team", %error, "cannot open datagram sockets; sending pages over the peer connections");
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
            received: ReceiveBuffer {
                receiver,
                pages: BTreeMap::new(),
                order: VecDeque::new(),
            },
            peers: links.iter().map(|_| Default::default()).collect(),
            snooped: FxHashSet::default(),
            window_start: Instant::now(),
            window_length,
            bytes_sent: 0,
        }))
    }

    /// Starts a window, in which each page can be sent as a datagram again.
    pub(super) fn start_window(&mut self) {
        self.snooped.clear();
        self.window_start = Instant::now();
    }

    /// Removes the pages from an outgoing message and sends them as datagrams, if the peer accepts
    /// datagrams and most of the pages have not been snooped in this window.
    pub(crate) fn send_pages(
        &mut self,
        rank: Rank,
        link: &mut Connection,
        message: &mut ToPeer,
    ) -> Result<(), TeamError> {
        let Some(range) = message.pages().map(|it| it.range) else {
            return Ok(());
        };
        if self.window_start.elapsed() >= self.window_length {
            self.start_window();
        }
        let repeated = range.pages().filter(|it| self.snooped.contains(it));
        if 2 * repeated.count() > range.count as usize {
            return Ok(());
        }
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
                self.snooped.insert(page);
                self.bytes_sent += bytes.len() as u64;
            }
        }
        // Send the pages' digests without waking the peer, which cannot use them until `message`
        // arrives.
        let sent = link.send_deferrable(&digests);
        sent.map_err(|source| TeamError::peer_failed(rank, &source))?;
        Ok(())
    }

    /// Returns the next message from `rank`, once all of its pages have arrived.
    pub(crate) fn receive(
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
                // A peer that has finished may have closed the connection. The next read reports
                // any error.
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

/// Returns the IPv4 address of a station's host, or `None` if it cannot receive datagrams.
fn host(station: &Address) -> Option<Ipv4Addr> {
    if station.is_local() {
        return Some(Ipv4Addr::LOCALHOST);
    }
    station.host().parse().ok()
}

struct ReceiveBuffer {
    receiver: PageReceiver,
    /// For each page, the received versions in order of arrival. A version is removed when a
    /// protocol message refers to it by its digest.
    pages: BTreeMap<PageNumber, Vec<Bytes>>,
    /// Arrival order, for eviction. It includes versions that were already removed from `pages`.
    order: VecDeque<PageNumber>,
}

impl ReceiveBuffer {
    /// Removes and returns the version of `page` with the given digest, if it has arrived.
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

    /// Buffers all datagrams that are pending on the socket.
    fn drain_socket(&mut self, own: Recipient) {
        // Errors can be ignored, because missing pages are requested over the connection.
        while let Ok(datagram) = self.receiver.receive() {
            let Some(datagram) = datagram.filter(|datagram| datagram.to == own) else {
                continue;
            };
            let versions = self.pages.entry(datagram.page).or_default();
            versions.push(datagram.bytes);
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
