//! A page server that hears what stations send each other: pages go as datagrams, which reach whom they are for, the page
//! server, both or nobody, soon or late.
//!
//! What is lost must make no difference but in time. The oracles of lines see whether a page was taken that had been heard
//! before it changed.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use plurix_protocol::Time;
use plurix_protocol::leader::{Event, SnoopedPage};
use plurix_protocol::team::SnoopFraming;
use plurix_wire::message::peer::{Pages, SnoopMessage, ToPeer};
use plurix_wire::{Digest, PageBytes, PageNumber, Rank};

use super::oracle::rejections::expect_accepted;
use crate::oracle::Violation;
use crate::plan::SnoopPlan;
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::world::World;

/// A digest that nobody forges here.
pub(super) fn digest(bytes: &PageBytes) -> Digest {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    let mut digest = [0; 32];
    digest[..8].copy_from_slice(&hasher.finish().to_le_bytes());
    Digest(digest)
}

/// What is under way as datagrams.
pub(super) struct Snoop {
    chance: Random,
    /// What the page server will have heard, and when.
    snooped: Vec<(Time, SnoopedPage)>,
    /// The team that the rest is of.
    epoch: u64,
    /// By station, and the other one.
    framings: BTreeMap<[usize; 2], SnoopFraming>,
    /// What a station will have heard, and when.
    received: BTreeMap<(usize, PageNumber, Digest), (Time, Bytes)>,
}

impl Snoop {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            chance: Random::new(seed, RandomStream::Team(11)),
            snooped: Vec::new(),
            epoch: 0,
            framings: BTreeMap::new(),
            received: BTreeMap::new(),
        }
    }

    fn framing(&mut self, epoch: u64, pair: [usize; 2]) -> &mut SnoopFraming {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.framings.clear();
            self.received.clear();
        }
        self.framings.entry(pair).or_default()
    }

    /// When a datagram arrives, if it does.
    fn arrival(&mut self, now: Time, plan: &SnoopPlan) -> Option<Time> {
        let is_lost = self.chance.chance(plan.lost_percent);
        let delay = self.chance.micros(plan.delay_us.clone());
        (!is_lost).then(|| now + delay)
    }

    /// The pages of a message leave as datagrams.
    fn multicast(&mut self, now: Time, plan: &SnoopPlan, to: usize, pages: &Pages) {
        for (page, bytes) in pages.iter() {
            let Some(bytes) = bytes else { continue };
            let digest = digest(bytes);
            if let Some(time) = self.arrival(now, plan) {
                let bytes = Bytes::copy_from_slice(bytes);
                self.received.insert((to, page, digest), (time, bytes));
            }
            if let Some(time) = self.arrival(now, plan) {
                let bytes = std::sync::Arc::new(*bytes);
                let snooped = SnoopedPage {
                    page,
                    digest,
                    bytes,
                };
                self.snooped.push((time, snooped));
            }
        }
    }
}

impl World {
    /// Sends a message from one station to another, and its pages as datagrams if the page server listens.
    pub(super) fn send_with_datagrams(&mut self, [from, to]: [usize; 2], message: &ToPeer) {
        let (now, epoch) = (self.now, self.team.epoch.number);
        let Some(plan) = &self.plan.team.snoop else {
            return self.send_to_peer([from, to], message);
        };
        let mut message = message.clone();
        let snoop = &mut self.team.snoop;
        let packed = snoop.framing(epoch, [from, to]).pack(&mut message, digest);
        if let Some((pages, digests)) = packed {
            snoop.multicast(now, plan, to, &pages);
            self.send_to_peer([from, to], &digests);
        }
        self.send_to_peer([from, to], &message);
    }

    /// The messages that a station can take now that something has come from another one.
    pub(super) fn reassemble(
        &mut self,
        [from, to]: [usize; 2],
        message: ToPeer,
    ) -> Result<Vec<ToPeer>, Violation> {
        if self.plan.team.snoop.is_none() {
            return Ok(vec![message]);
        }
        let (now, epoch) = (self.now, self.team.epoch.number);
        let snoop = &mut self.team.snoop;
        snoop.framing(epoch, [to, from]);
        let Snoop {
            framings, received, ..
        } = snoop;
        let framing = framings.entry([to, from]).or_default();
        let retransmits = framing.handle(Rank(from as u16), message);
        let retransmits = expect_accepted(
            retransmits,
            format_args!("station {to} refuses a parcel of {from}"),
        )?;
        let complete = std::iter::from_fn(|| {
            framing.next_message(|page, digest| {
                let datagram = received.get(&(to, page, *digest));
                datagram
                    .filter(|(time, _)| *time <= now)
                    .map(|(_, bytes)| bytes.clone())
            })
        });
        let complete = complete.collect();
        let ack = framing.poll_ack();
        if let Some(ToPeer::Snoop(SnoopMessage::Ack { missing, .. })) = &ack
            && !missing.is_empty()
        {
            self.stats.cover(CoveragePoint::DatagramLost);
        }
        let retransmits = retransmits
            .into_iter()
            .map(|pages| ToPeer::Snoop(SnoopMessage::Retransmit(pages)));
        for message in retransmits.chain(ack) {
            self.send_to_peer([to, from], &message);
        }
        Ok(complete)
    }

    /// The page server has heard what has arrived by now.
    pub(super) fn deliver_snooped_pages(&mut self) -> Result<(), Violation> {
        let now = self.now;
        let snooped = &mut self.team.snoop.snooped;
        let arrived: Vec<_> = snooped.extract_if(.., |(time, _)| *time <= now).collect();
        if arrived.is_empty() {
            return Ok(());
        }
        let pages = arrived.into_iter().map(|(_, page)| page);
        self.dispatch_to_leader(Event::Snooped(pages.collect()))
    }
}
