//! Tests of the size limit of the update queue.

use super::*;
use crate::station::InstallPages;
use plurix_wire::message::{FetchedPage, PageContent};
use plurix_wire::{
    Generation, PAGE_BYTES, PageBytes, Section, StreamSequence, Term, WriteSetBuilder,
};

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
        term: Term(1),
        generation: Generation(0),
        sequence: StreamSequence(number),
        through: CommitNumber(number),
        durable: CommitNumber(0),
        last: true,
        items: vec![item],
    }
}

#[test]
fn collapse_threshold_resets_after_queue_drains() {
    let (page, number) = (PageNumber(1), CommitNumber(1));
    let mut cache = Cache::new(CommitNumber(0), &[], Vec::new(), 64);
    let fetched = FetchedPage {
        page,
        base: number,
        held_from: number,
        content: PageContent::Bytes(vec![1; PAGE_BYTES].into()),
        deltas: Vec::new(),
    };
    cache.enqueue(batch(1, StreamItem::Page(Box::new(fetched))));
    cache.apply(&mut NullMemory, None);
    for number in 2..100 {
        let mut builder = WriteSetBuilder::new();
        builder.push(page, 0, &[number as u8; 8]);
        let (number, writes) = (CommitNumber(number), builder.finish());
        let delta = Delta::new(number, writes);
        cache.enqueue(batch(number.0, StreamItem::Delta(delta)));
    }
    assert!(cache.queued_bytes <= 2 * 64, "{}", cache.queued_bytes);
}
