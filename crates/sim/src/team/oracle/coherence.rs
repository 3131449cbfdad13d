//! Oracle: what stations hold fits together. Of weak pages, looked at whenever all stations are in one interval:
//!
//! - a page has one home at most;
//! - a page that its home stores to unseen has no copy anywhere;
//! - its home knows of every copy.
//!
//! Of sequential pages, at any time:
//!
//! - a page has one owner at most;
//! - if somebody may store to it, nobody else may store; nor load, but in total store order.
//!
//! Source: the invariants of page protocols in `plurix_protocol::team`; directories that know all copies go back to Censier
//! and Feautrier, "A new solution to coherence problems in multicache systems", IEEE Transactions on
//! Computers C-27(12), 1978.

use plurix_memory::View;
use plurix_protocol::team::{Access, Consistency, Peer, Region, Sharing};
use plurix_wire::{PageNumber, Rank};

use crate::oracle::{Violation, demand};

const ORACLE: &str = "copies";

/// Looks at all stations, in the order of their ranks.
pub(crate) fn check(regions: &[Region], peers: &[&Peer<View>]) -> Result<(), Violation> {
    let mut intervals = peers.windows(2);
    let same_interval = intervals.all(|pair| pair[0].interval() == pair[1].interval());
    for region in regions {
        region
            .range
            .pages()
            .try_for_each(|page| match region.consistency {
                Consistency::Sequential => check_owned(page, peers, Access::Read),
                Consistency::TotalStoreOrder => check_owned(page, peers, Access::Write),
                _ if same_interval => check_weak(page, peers),
                _ => Ok(()),
            })?;
    }
    Ok(())
}

/// Beside one who may store, nobody may do what is `excluded`.
fn check_owned(page: PageNumber, peers: &[&Peer<View>], excluded: Access) -> Result<(), Violation> {
    let ranks = |predicate: &dyn Fn(&Peer<View>, PageNumber) -> bool| {
        let peers = peers.iter().filter(|peer| predicate(peer, page));
        peers.map(|peer| peer.rank()).collect::<Vec<_>>()
    };
    let owners = ranks(&|peer, page| peer.sharing(page).is_some());
    demand!(
        owners.len() <= 1,
        "page {page} has several owners: {owners:?}"
    );
    let writers = ranks(&|peer, page| peer.view().access(page) == Access::Write);
    let others = ranks(&|peer, page| peer.view().access(page) >= excluded);
    demand!(
        writers.is_empty() || others.len() == 1,
        "{writers:?} may store to page {page}, and {others:?} have it"
    );
    Ok(())
}

fn check_weak(page: PageNumber, peers: &[&Peer<View>]) -> Result<(), Violation> {
    let mut home: Option<(Rank, Sharing)> = None;
    for peer in peers {
        let Some(sharing) = peer.sharing(page) else {
            continue;
        };
        demand!(
            home.is_none(),
            "page {page} has two homes, {} and {}",
            home.as_ref().map_or(Rank(0), |(rank, _)| *rank),
            peer.rank()
        );
        home = Some((peer.rank(), sharing));
    }
    for peer in peers {
        let (rank, access) = (peer.rank(), peer.view().access(page));
        if access == Access::None || home.as_ref().is_some_and(|(home, _)| *home == rank) {
            continue;
        }
        let Some((home, sharing)) = &home else {
            let message = format!("{rank} has a copy of page {page}, which has no home");
            return Err(Violation::new(ORACLE, message));
        };
        demand!(
            !sharing.is_exclusive,
            "{home} stores unseen to page {page}, of which {rank} has a copy"
        );
        demand!(
            sharing.copyset.contains(rank),
            "{home} does not know that {rank} has a copy of page {page}"
        );
    }
    Ok(())
}
