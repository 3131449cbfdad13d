//! Oracle: the page states of all stations are coherent.
//!
//! For weak pages, checked whenever all stations are in the same interval:
//!
//! - A page has at most one home.
//! - A page that its home holds exclusively, without write detection, has no cached copies.
//! - The home's copyset includes every cached copy.
//!
//! For sequential pages, checked at all times:
//!
//! - A page has at most one owner.
//! - If one station has write access, no other has any access.
//!
//! Source: the invariants of the page protocols in `plurix_protocol::team`. Full-map directories
//! are due to Censier and Feautrier, "A new solution to coherence problems in multicache systems",
//! IEEE Transactions on Computers C-27(12), 1978.

use std::collections::{BTreeMap, BTreeSet};

use plurix_memory::View;
use plurix_protocol::team::{Access, Consistency, Peer, Region, Sharing};
use plurix_wire::PageNumber;

use crate::oracle::{Result, fail, require};

const ORACLE: &str = "coherence";

/// Checks only the pages whose state has changed, because a large team has many messages.
#[derive(Debug, Default)]
pub(crate) struct Coherence {
    /// The state of all pages of each station at the latest check.
    states: BTreeMap<usize, Vec<(Access, Option<Sharing>)>>,
    /// The stations that have run since then.
    touched: BTreeSet<usize>,
    unchecked: BTreeSet<PageNumber>,
}

impl Coherence {
    /// Notes that the pages of `station` may have changed.
    pub(crate) fn touch(&mut self, station: usize) {
        self.touched.insert(station);
    }

    /// Checks the pages of `regions`. `peers` must contain all stations in rank order.
    pub(crate) fn check(&mut self, regions: &[Region], peers: &[&Peer<View>]) -> Result<()> {
        let pages = || regions.iter().flat_map(|it| it.range.pages());
        for station in std::mem::take(&mut self.touched) {
            let peer = peers[station];
            let new = Vec::from_iter(pages().map(|it| (peer.view().access(it), peer.sharing(it))));
            let old = self.states.entry(station).or_default();
            let changed = (pages().enumerate()).filter(|it| old.get(it.0) != new.get(it.0));
            self.unchecked.extend(changed.map(|it| it.1));
            *old = new;
        }
        let same_interval = peers.iter().all(|it| it.interval() == peers[0].interval());
        for region in regions {
            let check = match region.consistency {
                Consistency::Sequential => check_owned,
                _ if same_interval => check_weak,
                _ => continue,
            };
            let mut due = region.range.pages().filter(|it| self.unchecked.remove(it));
            due.try_for_each(|it| check(it, peers))?;
        }
        Ok(())
    }
}

/// Checks that `page` has at most one owner, and that a writer has the only copy.
fn check_owned(page: PageNumber, peers: &[&Peer<View>]) -> Result<()> {
    let ranks = |predicate: &dyn Fn(&Peer<View>, PageNumber) -> bool| {
        let peers = peers.iter().filter(|peer| predicate(peer, page));
        peers.map(|peer| peer.rank()).collect::<Vec<_>>()
    };
    let owners = ranks(&|peer, page| peer.sharing(page).is_some());
    let is_unique = owners.len() <= 1;
    require!(is_unique, "page {page} has several owners: {owners:?}");
    let writers = ranks(&|peer, page| peer.view().access(page) == Access::Write);
    let others = ranks(&|peer, page| peer.view().access(page) >= Access::Read);
    require!(
        writers.is_empty() || others.len() == 1,
        "{writers:?} can write page {page} while {others:?} have access"
    );
    Ok(())
}

fn check_weak(page: PageNumber, peers: &[&Peer<View>]) -> Result<()> {
    let all = peers.iter();
    let mut homes = all.filter_map(|it| Some((it.rank(), it.sharing(page)?)));
    let home = homes.next();
    if let (Some((first, _)), Some((second, _))) = (&home, homes.next()) {
        fail!("page {page} has two homes, {first} and {second}");
    }
    for peer in peers {
        let (rank, access) = (peer.rank(), peer.view().access(page));
        if access == Access::None || home.as_ref().is_some_and(|(home, _)| *home == rank) {
            continue;
        }
        let Some((home, sharing)) = &home else {
            fail!("{rank} has a copy of page {page}, which has no home");
        };
        require!(
            !sharing.is_exclusive,
            "{home} holds page {page} exclusively, but {rank} has a copy"
        );
        require!(
            sharing.copyset.contains(rank),
            "{rank} has a copy of page {page} but is not in the copyset of its home {home}"
        );
    }
    Ok(())
}
