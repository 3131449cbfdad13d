//! Simulates shard stores that snoop on the traffic between stations. Pages travel as datagrams,
//! and each is independently delayed or lost on its way to the destination and to each store.
//!
//! Loss may affect only timing. The checkpoint oracles detect a snooped page that is used in a
//! checkpoint although it has changed since.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use plurix_protocol::Time;
use plurix_protocol::team::SnoopFraming;
use plurix_server::shards::SnoopedPage;
use plurix_wire::message::peer::{Pages, SnoopMessage, ToPeer};
use plurix_wire::{Digest, PageBytes, PageNumber, Rank};

use super::oracle::rejections::expect_accepted;
use crate::oracle::Result;
use crate::plan::SnoopPlan;
use crate::stats::CoveragePoint;
use crate::world::World;

/// Capacity of each store's snoop cache, in pages.
const CACHE_PAGES: usize = 64;

/// A page datagram on its way to a shard store.
#[derive(Debug)]
pub(super) struct StoreDatagram {
    arrival: Time,
    /// Index of the store's host.
    store: usize,
    page: SnoopedPage,
}

/// Computes a non-cryptographic page digest, which suffices because the simulation has no attacker.
pub(super) fn digest(bytes: &PageBytes) -> Digest {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    let mut digest = [0; 32];
    digest[..8].copy_from_slice(&hasher.finish().to_le_bytes());
    Digest(digest)
}

/// The page datagrams between the stations in one epoch.
#[derive(Default)]
pub(super) struct Snoop {
    /// Framing state, keyed by local and remote station.
    framings: BTreeMap<[usize; 2], SnoopFraming>,
    /// Datagrams for each station, with their arrival times.
    received: BTreeMap<(usize, PageNumber, Digest), (Time, Bytes)>,
}

impl World {
    /// Sends `pages` as datagrams to station `to` and to the stores.
    fn multicast(&mut self, plan: &SnoopPlan, to: usize, pages: &Pages) {
        let team = &mut self.team;
        let mut arrival = || {
            let is_lost = team.datagram_rng.chance(plan.lost_percent);
            let delay = team.datagram_rng.micros(plan.delay_us.clone());
            (!is_lost).then(|| self.now + delay)
        };
        for (page, bytes) in pages.iter() {
            let Some(bytes) = bytes else { continue };
            let digest = digest(bytes);
            let datagram = arrival().map(|time| (time, Bytes::copy_from_slice(bytes)));
            let received = &mut team.epoch.snoop.received;
            received.extend(datagram.map(|it| ((to, page, digest), it)));
            let snooped = SnoopedPage {
                page,
                digest,
                bytes: std::sync::Arc::new(*bytes),
            };
            for store in 0..team.stores.hosts.len() {
                if let Some(arrival) = arrival() {
                    team.snooped.push(StoreDatagram {
                        arrival,
                        store,
                        page: snooped.clone(),
                    });
                }
            }
        }
    }

    /// Sends a message between stations. If snooping is enabled, its pages travel as datagrams.
    pub(super) fn send_with_datagrams(&mut self, [from, to]: [usize; 2], mut message: ToPeer) {
        if let Some(plan) = self.plan.team.snoop.clone()
            && let framing = self.team.epoch.snoop.framings.entry([from, to])
            && let Some((pages, digests)) = framing.or_default().pack(&mut message, digest)
        {
            self.multicast(&plan, to, &pages);
            self.send_to_peer([from, to], &digests);
        }
        self.send_to_peer([from, to], &message);
    }

    /// Passes a received message through the snoop framing, and returns the messages that are now
    /// complete.
    pub(super) fn reassemble(
        &mut self,
        [from, to]: [usize; 2],
        message: ToPeer,
    ) -> Result<Vec<ToPeer>> {
        if self.plan.team.snoop.is_none() {
            return Ok(vec![message]);
        }
        let (now, snoop) = (self.now, &mut self.team.epoch.snoop);
        let received = &snoop.received;
        let framing = snoop.framings.entry([to, from]).or_default();
        let context = format_args!("station {to} rejected a snoop message from {from}");
        let retransmits = expect_accepted(framing.handle(Rank(from as u16), message), context)?;
        let complete = std::iter::from_fn(|| {
            framing.next_message(|page, digest| {
                let (arrival, bytes) = received.get(&(to, page, *digest))?;
                (*arrival <= now).then(|| bytes.clone())
            })
        });
        let complete = complete.collect();
        let ack = framing.poll_ack();
        if let Some(ToPeer::Snoop(SnoopMessage::Ack { missing, .. })) = &ack
            && !missing.is_empty()
        {
            self.stats.cover(CoveragePoint::DatagramLost);
        }
        let retransmits = retransmits.into_iter().map(SnoopMessage::Retransmit);
        for message in retransmits.map(ToPeer::Snoop).chain(ack) {
            self.send_to_peer([to, from], &message);
        }
        Ok(complete)
    }

    /// Adds all datagrams that have reached a running store by now to its snoop cache.
    pub(super) fn deliver_snooped_pages(&mut self) {
        let arrived = self
            .team
            .snooped
            .extract_if(.., |datagram| datagram.arrival <= self.now);
        for StoreDatagram { store, page, .. } in arrived {
            if let Some(cache) = self.team.stores.hosts[store].snoop_cache() {
                let mut cache = cache.lock().expect("the simulator has one thread");
                cache.insert(page, CACHE_PAGES);
            }
        }
    }
}
