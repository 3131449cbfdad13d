//! Encoded sizes of commit and page fetch messages, so that the raw round trip used as their
//! baseline transfers the same number of bytes.

use anyhow::Result;
use plurix_wire::frame;
use plurix_wire::message::{
    Batch, Commit, FetchedPage, IncarnationTag, PageCacheLines, PageContent, PageRange, Request,
    StreamItem, ToLeader, ToStation,
};
use plurix_wire::{
    CacheLineMask, CommitNumber, CommitSequence, Generation, Incarnation, PAGE_BYTES,
    StreamSequence, Term, WriteSetBuilder,
};
use serde::{Deserialize, Serialize};

use crate::benchmarks::heap_layout::page_number;
use crate::benchmarks::latency::{CACHE_LINE, PAGES};

/// The commit number and sequence number in the sample messages. The value affects the message
/// sizes, because integers have a variable-length encoding.
const TYPICAL_SEQUENCE: u64 = 10_000;

/// Sizes of a request and its reply, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageSizes {
    pub(crate) request: usize,
    pub(crate) reply: usize,
}

/// Returns the sizes for a commit of the `commit` benchmark, which reads one cache line and changes
/// 8 bytes of another.
pub(crate) fn commit() -> Result<MessageSizes> {
    let read = page_number(0);
    let written = page_number(PAGES);
    let mut builder = WriteSetBuilder::new();
    builder.push(written, CACHE_LINE as usize * 64, &[0xab; 8]);
    let lines = |page| PageCacheLines::new(page, CacheLineMask(1 << CACHE_LINE));
    let request = Request::Commit(Commit {
        sent: None,
        sequence: CommitSequence(TYPICAL_SEQUENCE),
        acknowledged: CommitSequence(TYPICAL_SEQUENCE - 1),
        snapshot: CommitNumber(TYPICAL_SEQUENCE),
        follows: None,
        dirty: Vec::new(),
        reads: vec![lines(read), lines(written)],
        writes: builder.finish(),
    });
    let item = StreamItem::Committed {
        sequence: CommitSequence(TYPICAL_SEQUENCE),
        number: CommitNumber(TYPICAL_SEQUENCE),
    };
    encoded_sizes(request, item)
}

/// Returns the sizes for a fetch of one page.
pub(crate) fn miss() -> Result<MessageSizes> {
    let page = page_number(0);
    let range = PageRange::new(page, 1);
    let snapshot = CommitNumber(TYPICAL_SEQUENCE);
    let served = FetchedPage {
        page,
        base: snapshot,
        held_from: snapshot,
        content: PageContent::Bytes(vec![1; PAGE_BYTES].into()),
        deltas: Vec::new(),
    };
    let request = Request::Fetch { range, snapshot };
    encoded_sizes(request, StreamItem::Page(Box::new(served)))
}

fn encoded_sizes(request: Request, item: StreamItem) -> Result<MessageSizes> {
    let tag = IncarnationTag::new(Incarnation::of(Term(1), 1), Generation(0));
    let reply = ToStation::Batch(Batch {
        term: Term(1),
        generation: Generation(0),
        sequence: StreamSequence(TYPICAL_SEQUENCE),
        through: CommitNumber(TYPICAL_SEQUENCE),
        durable: CommitNumber(TYPICAL_SEQUENCE),
        last: true,
        items: vec![item],
    });
    let (mut request_frame, mut reply_frame) = (Vec::new(), Vec::new());
    frame::encode(&ToLeader::Request(tag, request), &mut request_frame)?;
    frame::encode(&reply, &mut reply_frame)?;
    Ok(MessageSizes {
        request: request_frame.len(),
        reply: reply_frame.len(),
    })
}
