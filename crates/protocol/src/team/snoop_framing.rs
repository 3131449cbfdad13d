//! Parcels: pages that go as datagrams, apart from their messages, so that the page server hears them as well. One end of
//! a connection between two stations, as their drivers use it.
//!
//! ```text
//!   message ─► pack ─┬─ datagrams: each page ─────────────────────► whoever listens: the other end, the page server
//!                    └─ Names(digests), message without bytes ────► take ─► next: are all pages here? the whole message
//!                         Came { lacks } ◄─────────────────────────── lacks ◄── no
//!                         Again(pages) ────────────────────────────► take ─► next
//! ```
//!
//! **Invariants**
//! 1. What comes out of an end is what was put into the other one, whole and in that order, whatever datagrams are lost,
//!    late, old or forged: pages are known by the digests that came on the connection.
//! 2. What may have to be sent again is kept, and bounded: beyond [`MAX_IN_FLIGHT`] pages go on the connection.

use std::collections::VecDeque;
use std::mem;

use bytes::{Bytes, BytesMut};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SnoopMessage, ToPeer};
use plurix_wire::{Digest, DigestFn, PAGE_BYTES, PageNumber, Rank};

use super::Error;

/// Pages that may be under way to one station as datagrams: 16 MiB.
const MAX_IN_FLIGHT: u32 = 1 << 12;
/// So many pages have come before the sender is told so.
const ACK_INTERVAL: u32 = MAX_IN_FLIGHT / 8;

/// See the module's text.
#[derive(Debug, Default)]
pub struct SnoopFraming {
    /// Pages that may have to be sent again.
    unacked: VecDeque<Pages>,
    /// How many these are.
    in_flight: u32,
    /// What names the pages of the next message that comes.
    next_digests: Vec<Digest>,
    /// What has come behind a message that lacks pages, which is the first.
    waiting: VecDeque<(ToPeer, Vec<Digest>)>,
    /// The pages of the first one, as far as they have come.
    received: Vec<Option<Bytes>>,
    /// The other end knows which of them are lost.
    has_sent_nack: bool,
    /// Messages that are complete, and their pages, of which the other end has not been told.
    complete: u32,
    pages_since_ack: u32,
}

impl SnoopFraming {
    /// Takes the bytes out of a message, if it has any and not too many are under way. Returns them, to be sent as datagrams, and
    /// what is to be said before the message.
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

    /// Takes what has come on the connection; returns what is to be sent again.
    ///
    /// # Errors
    /// [`Error::Violation`] if the other end, `from`, says what cannot be.
    pub fn handle(&mut self, from: Rank, message: ToPeer) -> Result<Vec<Pages>, Error> {
        let violation = Error::Violation(from, "pages that were not sent apart");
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

    /// Takes pages of the first message that have come again.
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

    /// The next message, unless it lacks pages; `find_datagram` returns one that has come as a datagram, if its bytes have this digest.
    pub fn next_message(
        &mut self,
        mut find_datagram: impl FnMut(PageNumber, &Digest) -> Option<Bytes>,
    ) -> Option<ToPeer> {
        let (message, digests) = self.waiting.front_mut()?;
        if let Some(pages) = message.pages_mut().filter(|_| !digests.is_empty()) {
            self.received.resize(digests.len(), None);
            let slots = self
                .received
                .iter_mut()
                .zip(pages.range.pages().zip(digests));
            for (received, (page, digest)) in slots.filter(|(received, _)| received.is_none()) {
                // What was asked for comes, and must not be taken for a page of the next message.
                *received = (!self.has_sent_nack)
                    .then(|| find_datagram(page, digest))
                    .flatten();
            }
            pages.bytes = concat_pages(&self.received)?;
            self.received.clear();
            self.has_sent_nack = false;
            self.complete += 1;
            self.pages_since_ack += pages.range.count;
        }
        self.waiting.pop_front().map(|(message, _)| message)
    }

    /// Whether the next message lacks pages that nobody has asked for.
    #[must_use]
    pub fn has_missing_pages(&self) -> bool {
        !self.has_sent_nack && !self.received.is_empty()
    }

    /// What the other end is to be told: which pages are lost, or that many have come.
    pub fn poll_ack(&mut self) -> Option<ToPeer> {
        let missing = match self.waiting.front() {
            Some((message, _)) if self.has_missing_pages() => {
                let range = message.pages().map(|pages| pages.range);
                let slots = range
                    .into_iter()
                    .flat_map(PageRange::pages)
                    .zip(&self.received);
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

/// The bytes of all pages, one after the other, if they are there.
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
