//! Convergence: after faults have ended and all updates have been delivered, every station sees the
//! leader's heap, byte for byte.
//!
//! Source: the liveness phase of a two-phase simulation, as in TigerBeetle's VOPR.

use std::sync::Arc;

use plurix_memory::HeapMemory;
use plurix_protocol::leader::Leader;
use plurix_wire::{CommitNumber, PAGE_BYTES, PageBytes, PageNumber};

use super::{CommitPoint, Model, Result, require};

const ORACLE: &str = "convergence";

/// Returns the leader's latest version of a page, from memory or disk.
type Heap<'a> = &'a dyn Fn(PageNumber) -> Option<Arc<PageBytes>>;

/// Checks the leader's heap against the log.
pub(crate) fn check_leader(model: &Model, leader: &Leader, heap: Heap, pages: u64) -> Result<()> {
    let at = CommitPoint::new(leader.generation(), leader.last_commit());
    let logged = model.newest();
    require!(at == logged, "the leader is at {at}, the log at {logged}");
    let owned = leader.owned_pages().next();
    require!(
        owned.is_none(),
        "{owned:?} is still owned by a station long after the last checkpoint was due"
    );
    for page in (0..pages as u32).map(PageNumber) {
        let found = heap(page).unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        let is_same = *found == *model.page(page, logged);
        require!(is_same, "the leader's page {page} differs from the log's");
    }
    Ok(())
}

/// Checks the memory of a station, whose last transaction began at `snapshot`, against the leader.
pub(crate) fn check_station(
    leader: &Leader,
    heap: Heap,
    memory: &HeapMemory,
    held: usize,
    snapshot: CommitNumber,
) -> Result<()> {
    let (latest, present) = (leader.last_commit(), memory.present_count());
    require!(
        snapshot == latest,
        "a station is at {snapshot} long after the leader's last commit {latest}"
    );
    require!(
        present == held,
        "a station has {present} pages in memory, but its protocol state holds {held}"
    );
    for page in memory.present_pages() {
        let expected = heap(page).unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        require!(
            memory.page_bytes(page) == Some(&expected),
            "page {page} of a station differs from the leader's"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violation, at, commit, model, write};
    use super::*;
    use plurix_protocol::leader::Settings;
    use plurix_wire::Durability;

    const PAGES: u64 = 2;

    /// Returns a leader that has replayed these commits.
    fn leader_with(writes: &[(u64, u8)]) -> Leader {
        let settings = Settings::new(PAGES * PAGE_BYTES as u64, Durability::Memory);
        let mut leader = Leader::new(settings);
        for (&(offset, value), number) in writes.iter().zip(1..) {
            let record = commit(at(0, number), number, write(offset, value));
            leader.replay(&record).expect("the log is right");
        }
        leader
    }

    /// Returns a station's memory that holds page 0, whose first eight bytes are `value`.
    fn memory(value: u8) -> HeapMemory {
        let heap = HeapMemory::emulated(PAGES * PAGE_BYTES as u64).expect("a small heap");
        let mut bytes = [0; PAGE_BYTES];
        bytes[..8].fill(value);
        heap.install(PageNumber(0), &bytes);
        heap
    }

    #[test]
    fn detects_leader_diverging_from_log() {
        let right = leader_with(&[(0, 1), (0, 2)]);
        let check = |log| check_leader(&model(log), &right, &|page| right.page(page), PAGES);
        assert_eq!(check(&[(0, 1), (0, 2)]), Ok(()));
        assert_violation(check(&[(0, 1)]), "the leader is at");
        assert_violation(check(&[(0, 1), (4096, 2)]), "differs from the log's");
    }

    #[test]
    fn detects_station_diverging_from_leader() {
        let leader = leader_with(&[(0, 1), (0, 2)]);
        let heap = |page| leader.page(page);
        let check =
            |value, held, at| check_station(&leader, &heap, &memory(value), held, CommitNumber(at));
        assert_eq!(check(2, 1, 2), Ok(()));
        assert_violation(check(1, 1, 2), "differs from the leader's");
        assert_violation(check(2, 1, 1), "long after");
        assert_violation(check(2, 2, 2), "holds 2");
    }
}
