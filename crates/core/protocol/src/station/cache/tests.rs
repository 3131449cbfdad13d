//! Tests of the size limit of the update queue.

use super::*;
use crate::station::InstallPages;
use plurix_wire::message::{FetchedPage, PageContent};
use plurix_wire::{PAGE_BYTES, PageBytes, Section, WriteSet};

struct NullMemory;

impl InstallPages for NullMemory {
    fn install(&self, _: PageNumber, _: &PageBytes) {}
    fn install_zero(&self, _: PageNumber) {}
}

impl PageMemory for NullMemory {
    fn apply(&mut self, _: &Section<'_>) {}
    fn evict(&mut self, _: PageNumber) {}
    fn finish(&mut self) {}
    fn rollback(&mut self) {}
}

fn batch(number: u64, item: StreamItem) -> Batch {
    Batch {
        through: CommitNumber(number),
        last: true,
        items: vec![item],
        ..Batch::default()
    }
}

#[test]
fn collapse_threshold_resets_after_queue_drains() {
    let (page, number) = (PageNumber(1), CommitNumber(1));
    let mut cache = Cache::new(CommitNumber(0), &[], Vec::new(), 64);
    let fetched = FetchedPage::new(page, number, PageContent::Bytes(vec![1; PAGE_BYTES].into()));
    cache.enqueue(batch(1, StreamItem::Page(Box::new(fetched))));
    cache.apply(&mut NullMemory, None);
    for number in 2..100 {
        let writes = WriteSet::single(page, 0, &[number as u8; 8]);
        let delta = Delta::new(CommitNumber(number), writes);
        cache.enqueue(batch(number, StreamItem::Delta(delta)));
    }
    assert!(cache.queued_bytes <= 2 * 64, "{}", cache.queued_bytes);
}
