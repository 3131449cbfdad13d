//! Codec tests: messages round-trip, and malformed input is rejected.

use super::*;
use crate::{Error, frame};

fn writes(page: u32) -> WriteSet {
    WriteSet::single(PageNumber(page), page as usize, &[page as u8; 30])
}

fn delta(page: u32) -> Delta {
    Delta::new(CommitNumber(u64::from(page)), writes(page))
}

fn page(page: u32, content: PageContent, deltas: Vec<Delta>) -> StreamItem {
    StreamItem::Page(Box::new(FetchedPage {
        page: PageNumber(page),
        base: CommitNumber(1),
        held_from: CommitNumber(2),
        content,
        deltas,
    }))
}

fn batch(items: Vec<StreamItem>) -> ToStation {
    ToStation::Batch(Batch {
        term: Term(1),
        generation: Generation(2),
        sequence: StreamSequence(3),
        through: CommitNumber(4),
        durable: CommitNumber(3),
        last: true,
        items,
    })
}

/// If attachments were reordered, a page would receive the contents of another page.
#[test]
fn attachments_round_trip_to_their_fields() {
    let filled = |value| PageContent::Bytes(vec![value; 4096].into());
    let lines = CacheLineUpdate::new(CommitNumber(7), writes(7));
    let batch = batch(vec![
        StreamItem::Delta(delta(1)),
        page(2, PageContent::Zero, vec![delta(3)]),
        StreamItem::Latest,
        StreamItem::Recall {
            ranges: vec![PageRange::new(PageNumber(3), 2)],
            is_shared: true,
        },
        StreamItem::Token,
        page(4, filled(4), vec![delta(5), delta(6)]),
        StreamItem::CacheLines(Box::new(lines)),
        StreamItem::Delta(Delta::new(CommitNumber(8), WriteSet::default())),
        page(9, filled(9), Vec::new()),
    ]);
    let commit = Request::Commit(Commit::new(CommitSequence(3), CommitNumber(4), writes(5)));
    let write_back = Request::WriteBack(WriteBack {
        through: CommitNumber(9),
        writes: writes(6),
    });
    let mut down = Vec::new();
    frame::encode(&batch, &mut down).unwrap();
    assert_eq!(frame::decode::<ToStation>(&down).unwrap(), batch);
    for request in [commit, write_back] {
        let tag = IncarnationTag::new(Incarnation(1), Generation(2));
        let message = ToLeader::Request(tag, request);
        let mut up = Vec::new();
        frame::encode(&message, &mut up).unwrap();
        assert_eq!(frame::decode::<ToLeader>(&up).unwrap(), message);
    }
}

#[test]
fn malformed_write_set_is_rejected() {
    let mut frame = Vec::new();
    frame::encode(&batch(vec![StreamItem::Delta(delta(1))]), &mut frame).unwrap();
    // Offset of the extent count of the only section.
    let at = frame.len() - 30 - 4 - 4;
    frame[at] = 0;
    let error = frame::decode::<ToStation>(&frame).unwrap_err();
    assert!(matches!(error, Error::WriteSet { .. }), "{error}");
}
