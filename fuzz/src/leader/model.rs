//! A reference model of the heap at every commit, against which every batch is checked.

use plurix_wire::message::{Batch, Delta, FetchedPage, StreamItem, Welcome};
use plurix_wire::{
    CommitId, CommitNumber, Incarnation, PAGE_BYTES, PageBytes, PageNumber, WriteSet,
};

use super::requests::RequestModel;

/// The station's side of a connection.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) member: Option<Incarnation>,
    /// Set while the connection does not accept batches.
    pub(super) is_slow: bool,
    /// Sequence number of the latest commit request.
    pub(super) sequence: u64,
    batches: u64,
    through: CommitNumber,
}

impl Link {
    pub(super) fn welcome(&mut self, welcome: &Welcome) {
        self.member = Some(welcome.incarnation);
        (self.batches, self.through) = (0, welcome.through);
    }
}

/// All commits, numbered from 1.
#[derive(Debug, Default)]
pub(super) struct History {
    commits: Vec<WriteSet>,
    pub(super) requests: RequestModel,
    /// The last commit that counts as written to the WAL. No message to a station may expose a
    /// later one.
    pub(super) logged: u64,
}

impl History {
    pub(super) fn newest(&self) -> u64 {
        self.commits.len() as u64
    }

    /// Checks that a commit is valid as the next one, and appends it.
    pub(super) fn commit(&mut self, number: CommitNumber, id: CommitId, writes: &WriteSet) {
        assert_eq!(number.0, self.newest() + 1, "gap in commit numbers");
        self.requests.commit(id, writes, &self.commits);
        self.commits.push(writes.clone());
    }

    /// Appends a team checkpoint, which only writes pages that no station caches.
    pub(super) fn team_checkpoint(&mut self, number: CommitNumber) {
        assert_eq!(number.0, self.newest() + 1, "gap in commit numbers");
        self.commits.push(WriteSet::default());
    }

    /// Returns the contents of `page` after commit `number`.
    pub(super) fn page_at(&self, page: PageNumber, number: u64) -> Box<PageBytes> {
        let mut contents = Box::new([0; PAGE_BYTES]);
        for writes in &self.commits[..number as usize] {
            apply_writes(&mut contents, page, writes);
        }
        contents
    }

    /// Checks the next batch on a connection against the model.
    pub(super) fn check(&mut self, link: &mut Link, batch: &Batch) {
        let member = link.member.expect("only members have a stream");
        link.batches += 1;
        assert_eq!(batch.sequence.0, link.batches, "gap in the stream");
        assert!(batch.through.0 <= self.logged, "reveals an unlogged commit");
        assert!(link.through <= batch.through, "the stream moved backward");
        link.through = batch.through;
        let mut newest = CommitNumber(0);
        for item in &batch.items {
            match item {
                StreamItem::Committed { sequence, number } => {
                    let id = CommitId::new(member, *sequence);
                    self.requests.on_committed(id, *number);
                    assert!(*number <= batch.through);
                }
                StreamItem::Rejected { sequence, .. } => {
                    self.requests.on_rejected(CommitId::new(member, *sequence))
                }
                StreamItem::Delta(delta) => {
                    assert!(newest < delta.number && delta.number <= batch.through);
                    newest = delta.number;
                    self.check_delta(delta);
                }
                StreamItem::Page(page) => {
                    assert!(page.held_from <= batch.through);
                    self.check_page(page);
                }
                StreamItem::CacheLines(lines) => {
                    assert!(lines.number <= batch.through);
                    for section in lines.writes.sections() {
                        let contents = self.page_at(section.page(), lines.number.0);
                        let mut received = contents.clone();
                        apply_writes(&mut received, section.page(), &lines.writes);
                        assert_eq!(received, contents, "cache lines differ from their commit");
                    }
                }
                StreamItem::Invalidated(_)
                | StreamItem::Recall { .. }
                | StreamItem::WriteBackAck => {
                    panic!("invalidate-mode item in update mode")
                }
                StreamItem::Latest
                | StreamItem::Token
                | StreamItem::Joined(_)
                | StreamItem::Left(_) => {}
            }
        }
    }

    fn check_delta(&self, delta: &Delta) {
        let commit = &self.commits[delta.number.0 as usize - 1];
        assert!(!delta.writes.is_empty());
        let received: Vec<PageNumber> = delta.writes.pages().collect();
        let expected = commit.filter_pages(|page| received.contains(&page));
        assert_eq!(delta.writes, expected, "the delta differs from its commit");
    }

    /// Checks that a fetched page matches the model at its base commit, and that its deltas lead to
    /// the commit `held_from`.
    fn check_page(&self, page: &FetchedPage) {
        let (base, end) = (page.base.0, page.held_from.0);
        assert!(base <= end);
        let mut received = Box::new(page.content.to_page());
        assert_eq!(received, self.page_at(page.page, base));
        let mut since = page.deltas.iter().peekable();
        for number in base + 1..=end {
            if let Some(delta) = since.next_if(|delta| delta.number.0 == number) {
                self.check_delta(delta);
                apply_writes(&mut received, page.page, &delta.writes);
            }
            assert_eq!(received, self.page_at(page.page, number));
        }
        assert!(since.next().is_none(), "unordered or out-of-range delta");
    }
}

/// Applies the writes that concern `page` to its contents.
fn apply_writes(contents: &mut PageBytes, page: PageNumber, writes: &WriteSet) {
    let sections = writes.sections().filter(|section| section.page() == page);
    sections.for_each(|section| section.apply(contents));
}
