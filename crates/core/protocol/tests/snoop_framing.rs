//! Pages sent as datagrams are delivered intact and in order despite packet loss.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use plurix_protocol::team::{Error, SnoopFraming};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SequentialMessage, SnoopMessage, ToPeer};
use plurix_wire::{Digest, PAGE_BYTES, PageBytes, PageNumber, Rank};
use proptest::prelude::*;

const OTHER: Rank = Rank(1);

fn digest(bytes: &PageBytes) -> Digest {
    let mut digest = [0; 32];
    digest.copy_from_slice(&bytes[..32]);
    Digest(digest)
}

/// Returns a message with read copies of consecutive pages, each filled with one of `values`.
fn read_copies(first: u32, values: impl IntoIterator<Item = u32>) -> ToPeer {
    let fill_page = |value: u32| value.to_le_bytes().repeat(PAGE_BYTES / 4);
    let bytes: Bytes = values.into_iter().flat_map(fill_page).collect();
    let count = (bytes.len() / PAGE_BYTES) as u32;
    let range = PageRange::new(PageNumber(first), count);
    ToPeer::from(SequentialMessage::ReadCopies(Pages { range, bytes }))
}

/// Two endpoints, with the connection and the datagrams between them.
#[derive(Default)]
struct Fixture {
    endpoints: [SnoopFraming; 2],
    connection: [VecDeque<ToPeer>; 2],
    datagrams: BTreeMap<(PageNumber, Digest), Bytes>,
    received: Vec<ToPeer>,
}

impl Fixture {
    /// Sends `message` from endpoint 0, and drops the datagrams of the pages selected by `is_lost`.
    fn send(&mut self, mut message: ToPeer, is_lost: impl Fn(u32) -> bool) {
        if let Some((pages, digests)) = self.endpoints[0].pack(&mut message, digest) {
            for (page, bytes) in pages.iter() {
                let bytes = bytes.expect("zero pages are not sent as datagrams");
                if !is_lost(page.0) {
                    let key = (page, digest(bytes));
                    self.datagrams.insert(key, Bytes::copy_from_slice(bytes));
                }
            }
            self.connection[1].push_back(digests);
        }
        self.connection[1].push_back(message);
    }

    /// Delivers all messages in transit to endpoint `index`.
    fn receive(&mut self, index: usize) {
        while let Some(message) = self.connection[index].pop_front() {
            let endpoint = &mut self.endpoints[index];
            for pages in endpoint.handle(OTHER, message).expect("valid message") {
                self.connection[1 - index]
                    .push_back(ToPeer::Snoop(SnoopMessage::Retransmit(pages)));
            }
            let mut take_datagram = |page, digest: &Digest| self.datagrams.remove(&(page, *digest));
            while let Some(message) = endpoint.next_message(&mut take_datagram) {
                self.received.push(message);
            }
            self.connection[1 - index].extend(endpoint.poll_ack());
        }
    }
}

proptest! {
    #[test]
    fn messages_arrive_intact_and_in_order(
        messages in prop::collection::vec((0_u32..4, 1_u32..5, any::<u8>(), any::<bool>()), 1..40),
    ) {
        let mut fixture = Fixture::default();
        let mut sent = Vec::new();
        for (index, (first, count, lost, deliver_now)) in messages.into_iter().enumerate() {
            let value = index as u32 * 8;
            let message = match lost % 5 {
                0 => ToPeer::Leave,
                _ => read_copies(first, value + 1..=value + count),
            };
            sent.push(message.clone());
            fixture.send(message, |page| lost >> (page % 8) & 1 == 1);
            if deliver_now {
                fixture.receive(1);
            }
        }
        for _ in 0..sent.len() {
            fixture.receive(1);
            fixture.receive(0);
        }
        fixture.receive(1);
        prop_assert_eq!(fixture.received, sent);
    }
}

#[test]
fn reference_to_unsent_datagram_is_a_violation() {
    let ToPeer::Sequential(SequentialMessage::ReadCopies(pages)) = read_copies(3, [1]) else {
        panic!("expected `ReadCopies`");
    };
    let ack = |complete, missing| SnoopMessage::Ack { complete, missing };
    for message in [
        SnoopMessage::Retransmit(pages.clone()),
        ack(1, Vec::new()),
        ack(0, vec![pages.range]),
    ] {
        let result = SnoopFraming::default().handle(OTHER, ToPeer::Snoop(message));
        assert!(matches!(result, Err(Error::Violation(OTHER, _))));
    }
    let mut endpoint = SnoopFraming::default();
    let digests = ToPeer::Snoop(SnoopMessage::Digests(vec![digest(&[1; PAGE_BYTES]); 2]));
    assert_eq!(endpoint.handle(OTHER, digests), Ok(Vec::new()));
    let result = endpoint.handle(OTHER, read_copies(3, [1]));
    assert!(result.is_err(), "two digests for one page");
}
