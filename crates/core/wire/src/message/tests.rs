//! Codec tests: messages round-trip, and malformed input is rejected.

use super::*;
use crate::write_set::WriteSetBuilder;
use crate::{Error, frame};

fn writes(page: u32) -> WriteSet {
    let mut builder = WriteSetBuilder::new();
    builder.push(PageNumber(page), page as usize, &[page as u8; 30]);
    builder.finish()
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
    let batch = batch(vec![
        StreamItem::Delta(delta(1)),
        page(2, PageContent::Zero, vec![delta(3)]),
        StreamItem::Latest,
        StreamItem::Recall(vec![PageRange::new(PageNumber(3), 2)]),
        StreamItem::Token,
        page(
            4,
            PageContent::Bytes(vec![4; 4096].into()),
            vec![delta(5), delta(6)],
        ),
        StreamItem::CacheLines(Box::new(CacheLineUpdate {
            number: CommitNumber(7),
            writes: writes(7),
        })),
        StreamItem::Delta(Delta::new(CommitNumber(8), WriteSet::default())),
        page(9, PageContent::Bytes(vec![9; 4096].into()), Vec::new()),
    ]);
    let commit = ToLeader::Request(
        IncarnationTag::new(Incarnation(1), Generation(2)),
        Request::Commit(Commit {
            sequence: CommitSequence(3),
            acknowledged: CommitSequence(2),
            snapshot: CommitNumber(4),
            follows: None,
            dirty: Vec::new(),
            reads: Vec::new(),
            writes: writes(5),
        }),
    );
    let write_back = ToLeader::Request(
        IncarnationTag::default(),
        Request::WriteBack(WriteBack {
            through: CommitNumber(9),
            writes: writes(6),
        }),
    );
    let mut down = Vec::new();
    frame::encode(&batch, &mut down).unwrap();
    assert_eq!(frame::decode::<ToStation>(&down).unwrap(), batch);
    for message in [commit, write_back] {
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
    let decoded = frame::decode::<ToStation>(&frame);
    assert!(
        matches!(decoded, Err(Error::WriteSet { .. })),
        "{decoded:?}"
    );
}
