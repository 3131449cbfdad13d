//! The write notices that travel with locks and flags until the next barrier, as in lazy release
//! consistency (Keleher, Cox and Zwaenepoel, "Lazy release consistency for software distributed
//! shared memory", ISCA 1992).
//!
//! **Invariants**
//! 1. The releases of one writer that a station knows are a prefix of them, so a vector clock
//!    describes its knowledge.
//! 2. The receiver of a lock or a flag then knows every release that the sender knew. A worker
//!    therefore sees all stores that precede its acquire, also by way of other locks.

use std::collections::BTreeMap;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Notices, ReleasedPages};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank};

use super::Peer;
use crate::team::View;
use crate::team::pages::group_by_value;

/// The releases of the current interval that this station knows.
#[derive(Debug, Clone, Default)]
pub(super) struct NoticeLog {
    /// The pages of each writer, with the ascending numbers of their releases.
    releases: BTreeMap<Rank, Vec<(u32, PageRange)>>,
    /// For a station and a writer, the latest release that the station is known to have. For this
    /// station, it is the latest one whose copies have been invalidated.
    known: BTreeMap<(Rank, Rank), u32>,
}

fn latest(releases: &[(u32, PageRange)]) -> u32 {
    releases.last().map_or(0, |it| it.0)
}

impl NoticeLog {
    /// Adds a release of this station, whose rank is `own`.
    pub(super) fn record(&mut self, own: Rank, written: &[PageRange]) {
        if !written.is_empty() {
            let releases = self.releases.entry(own).or_default();
            let number = latest(releases) + 1;
            releases.extend(written.iter().map(|it| (number, *it)));
        }
    }

    /// Adds what another station has sent.
    pub(super) fn receive(&mut self, from: Rank, notices: &Notices) {
        for (writer, number) in &notices.clock {
            let known = self.known.entry((from, *writer)).or_default();
            *known = (*known).max(*number);
        }
        for pages in notices.pages.chunk_by(|a, b| a.writer == b.writer) {
            let releases = self.releases.entry(pages[0].writer).or_default();
            let known = latest(releases);
            let new = pages.iter().filter(|it| it.release > known);
            releases.extend(new.map(|it| (it.release, it.range)));
        }
    }

    /// Iterates over the pages that `writer` has released.
    pub(super) fn written_by(&self, writer: Rank) -> impl Iterator<Item = PageRange> {
        let releases = self.releases.get(&writer);
        releases.into_iter().flatten().map(|it| it.1)
    }

    /// Returns the notices that `to` may lack, and records that it has them. Each page occurs once
    /// per writer, so their size does not depend on the number of releases.
    fn take_new(&mut self, to: Rank) -> Vec<ReleasedPages> {
        let mut notices = Vec::new();
        for (&writer, releases) in self.releases.iter().filter(|it| *it.0 != to) {
            let known = self.known.entry((to, writer)).or_default();
            let new = &releases[releases.partition_point(|it| it.0 <= *known)..];
            *known = latest(releases).max(*known);
            let pages = new
                .iter()
                .flat_map(|it| it.1.pages().map(|page| (page, it.0)));
            let mut pages = Vec::from_iter(BTreeMap::from_iter(pages));
            pages.sort_by_key(|it| it.1);
            notices.extend(
                group_by_value(&pages).map(|(range, &release)| ReleasedPages {
                    writer,
                    release,
                    range,
                }),
            );
        }
        notices
    }
}

/// Returns the pages of `ranges` as ascending disjoint ranges.
pub(super) fn union(ranges: impl IntoIterator<Item = PageRange>) -> Vec<PageRange> {
    let mut pages: Vec<PageNumber> = ranges.into_iter().flat_map(|it| it.pages()).collect();
    pages.sort_unstable();
    pages.dedup();
    PageRange::coalesce(pages)
}

impl<V: View> Peer<V> {
    /// Returns the notices for a message that passes on neither a lock nor a flag.
    pub(super) fn clock(&self) -> Notices {
        let releases = self.sync.notices.releases.iter();
        Notices {
            interval: self.context.interval,
            clock: releases.map(|it| (*it.0, latest(it.1))).collect(),
            pages: Vec::new(),
        }
    }

    /// Returns the notices for a message that passes locks or a flag on to `to`.
    pub(super) fn notices_for(&mut self, to: Rank) -> Notices {
        let (mut notices, own) = (self.clock(), self.context.rank);
        if to != own {
            notices.pages = self.sync.notices.take_new(to);
        }
        if mutant::triggers(Mutant::DropForeignNotices) {
            notices.pages.retain(|it| it.writer == own);
        }
        notices
    }

    /// Stores the notices of a message, unless a barrier has superseded them.
    pub(in crate::team) fn receive_notices(&mut self, from: Rank, notices: &Notices) {
        if from != self.context.rank && notices.interval == self.context.interval {
            self.sync.notices.receive(from, notices);
        }
    }

    /// Invalidates the copies that the known releases have made stale. At a barrier, that is left
    /// to its release, which has the same notices.
    pub(super) fn apply_notices(&mut self) {
        if !self.context.is_at_barrier {
            let new = self.sync.notices.take_new(self.context.rank);
            let written = union(new.into_iter().map(|it| it.range));
            self.each_protocol(|it| it.acquire(&written));
        }
    }
}
