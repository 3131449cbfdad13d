//! Sends the pages of a message as datagrams, so that the page server can snoop on them. The rest
//! of the message stays on the connection between the two stations.
//!
//! ```text
//!   sender                                             receiver
//!   pack ─┬─ one datagram per page ──────────────────► (also received by the page server)
//!         └─ digests, then message without pages ────► handle, next_message: reassembles
//!   handle ◄─ acknowledgment with missing pages ────── poll_ack
//!         └─ retransmitted pages ────────────────────► handle, next_message
//! ```
//!
//! **Invariants**
//! 1. Messages are delivered complete and in the order sent, even if datagrams are lost, delayed,
//!    stale or forged. Pages are identified by the digests sent on the connection.
//! 2. The retransmission buffer is bounded. Beyond [`MAX_IN_FLIGHT`], pages are sent on the
//!    connection.

use std::collections::VecDeque;
use std::mem;

use bytes::{Bytes, BytesMut};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SnoopMessage, ToPeer};
use plurix_wire::{Digest, DigestFn, PAGE_BYTES, PageNumber, Rank};

use super::Error;

/// Maximum number of unacknowledged datagram pages per peer (16 MiB).
const MAX_IN_FLIGHT: u32 = 1 << 12;
/// Number of received pages after which an acknowledgment is sent.
const ACK_INTERVAL: u32 = MAX_IN_FLIGHT / 8;

/// One end of a connection whose pages travel as datagrams. Splits outgoing messages, reassembles
/// incoming ones, and retransmits lost pages.
#[derive(Debug, Default)]
pub struct SnoopFraming {
    /// Sent pages, retained for retransmission.
    unacked: VecDeque<Pages>,
    /// Number of pages in `unacked`.
    in_flight: u32,
    /// Digests of the pages of the next incoming message.
    next_digests: Vec<Digest>,
    /// Received messages, oldest first, with their digests. The first may still be missing pages.
    waiting: VecDeque<(ToPeer, Vec<Digest>)>,
    /// The pages of the first waiting message that have arrived so far.
    received: Vec<Option<Bytes>>,
    /// Whether the missing pages of the first waiting message have been reported to the sender.
    has_sent_nack: bool,
    /// Number of messages reassembled since the last acknowledgment.
    complete: u32,
    pages_since_ack: u32,
}

impl SnoopFraming {
    /// Moves the page bytes out of `message`. Returns the pages to send as datagrams, and the
    /// header to send before `message`. Returns `None` if `message` has no page bytes or too many
    /// pages are in flight.
    pub fn pack(&mut self, message: &mut ToPeer, digest: DigestFn) -> Option<(Pages, ToPeer)> {
        let pages = message.pages_mut().filter(|it| !it.bytes.is_empty())?;
        if self.in_flight + pages.range.count > MAX_IN_FLIGHT {
            return None;
        }
        let packed = pages.clone();
        pages.bytes = Bytes::new();
        self.in_flight += packed.range.count;
        self.unacked.push_back(packed.clone());
        let digests = packed.iter().filter_map(|(_, bytes)| bytes.map(digest));
        let header = SnoopMessage::Digests(digests.collect());
        Some((packed, ToPeer::Snoop(header)))
    }

    /// Handles a message from the connection and returns the pages to retransmit.
    ///
    /// # Errors
    /// [`Error::Violation`] if the message from `from` does not match the pages in flight.
    pub fn handle(&mut self, from: Rank, message: ToPeer) -> Result<Vec<Pages>, Error> {
        let violation = Error::Violation(from, "invalid datagram control message");
        match message {
            ToPeer::Snoop(SnoopMessage::Digests(digests)) => self.next_digests = digests,
            ToPeer::Snoop(SnoopMessage::Ack { complete, missing }) => {
                for _ in 0..complete {
                    let pages = self.unacked.pop_front().ok_or(violation.clone())?;
                    self.in_flight -= pages.range.count;
                }
                let retransmit = |range: PageRange| {
                    let pages = self.unacked.front()?;
                    let is_in_range = range.intersection(pages.range) == Some(range);
                    is_in_range.then(|| pages.slice(range))
                };
                let retransmissions = missing.into_iter().map(retransmit);
                return retransmissions.collect::<Option<_>>().ok_or(violation);
            }
            ToPeer::Snoop(SnoopMessage::Retransmit(pages)) => {
                self.accept_retransmission(&pages).ok_or(violation)?
            }
            ToPeer::Snoop(SnoopMessage::Endpoint(_)) => {}
            message => {
                let digests = mem::take(&mut self.next_digests);
                let expected = message.pages().map_or(0, |pages| pages.range.count);
                if !digests.is_empty() && digests.len() != expected as usize {
                    return Err(violation);
                }
                self.waiting.push_back((message, digests));
            }
        }
        Ok(Vec::new())
    }

    /// Stores retransmitted pages of the first waiting message.
    fn accept_retransmission(&mut self, resent: &Pages) -> Option<()> {
        let range = self.waiting.front()?.0.pages()?.range;
        if resent.range.intersection(range) != Some(resent.range) || resent.bytes.is_empty() {
            return None;
        }
        for page in resent.range.pages() {
            let at = (page.0 - range.first.0) as usize;
            *self.received.get_mut(at)? = Some(resent.slice(page.into()).bytes);
        }
        Some(())
    }

    /// Returns the next message if all of its pages have arrived. `find_datagram` looks up a
    /// received page whose bytes have the given digest.
    pub fn next_message(
        &mut self,
        mut find_datagram: impl FnMut(PageNumber, &Digest) -> Option<Bytes>,
    ) -> Option<ToPeer> {
        let (message, digests) = self.waiting.front_mut()?;
        if let Some(pages) = message.pages_mut().filter(|_| !digests.is_empty()) {
            self.received.resize(digests.len(), None);
            let expected = pages.range.pages().zip(digests);
            let slots = self.received.iter_mut().zip(expected);
            for (received, (page, digest)) in slots.filter(|(received, _)| received.is_none()) {
                // Ignore datagrams once a retransmission has been requested. If a datagram
                // completed the message, the retransmission would be mistaken for part of the next
                // message.
                if !self.has_sent_nack {
                    *received = find_datagram(page, digest);
                }
            }
            pages.bytes = concat_pages(&self.received)?;
            self.received.clear();
            self.has_sent_nack = false;
            self.complete += 1;
            self.pages_since_ack += pages.range.count;
        }
        self.waiting.pop_front().map(|(message, _)| message)
    }

    /// Returns whether the next message is missing pages whose retransmission has not been
    /// requested yet.
    #[must_use]
    pub fn has_missing_pages(&self) -> bool {
        !self.has_sent_nack && !self.received.is_empty()
    }

    /// Returns an acknowledgment to send, if pages are missing or enough pages have arrived since
    /// the last one.
    pub fn poll_ack(&mut self) -> Option<ToPeer> {
        let missing = match self.waiting.front() {
            Some((message, _)) if self.has_missing_pages() => {
                let pages = message.pages().into_iter().flat_map(|it| it.range.pages());
                let slots = pages.zip(&self.received);
                let lost = slots.filter(|(_, received)| received.is_none());
                PageRange::coalesce(lost.map(|(page, _)| page))
            }
            _ if self.pages_since_ack < ACK_INTERVAL => return None,
            _ => Vec::new(),
        };
        self.has_sent_nack |= !missing.is_empty();
        self.pages_since_ack = 0;
        let complete = mem::take(&mut self.complete);
        Some(ToPeer::Snoop(SnoopMessage::Ack { complete, missing }))
    }
}

/// Concatenates the pages, or returns `None` if any is missing.
fn concat_pages(received: &[Option<Bytes>]) -> Option<Bytes> {
    if let [Some(only)] = received {
        return Some(only.clone());
    }
    if received.iter().any(Option::is_none) {
        return None;
    }
    let mut bytes = BytesMut::with_capacity(received.len() * PAGE_BYTES);
    let pages = received.iter().flatten();
    pages.for_each(|page| bytes.extend_from_slice(page));
    Some(bytes.freeze())
}
