//! Fuzzes the write set parser.
//!
//! The format's invariants are rechecked independently of the parser, and an accepted write set
//! must describe the same changes in every form in which the protocol uses it.

use std::collections::BTreeMap;

use bytes::Bytes;
use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineMask, PAGE_BYTES, PageNumber, Sections, WriteSet, WriteSetBuilder,
};

use crate::Seeds;

/// The offset and new value of every changed byte, by page.
type Changes = BTreeMap<PageNumber, BTreeMap<usize, u8>>;

pub(crate) fn check(bytes: &[u8]) {
    let Ok(set) = WriteSet::parse(Bytes::copy_from_slice(bytes)) else {
        return;
    };
    let changes = changes(&set);
    let sections: Vec<_> = set.sections().map(|section| section.encoded()).collect();
    assert_eq!(
        sections.concat(),
        bytes,
        "the sections must cover the input"
    );
    assert_eq!(Sections::new_unchecked(bytes).count(), changes.len());
    assert_eq!(set.is_empty(), changes.is_empty());

    let mut builder = WriteSetBuilder::new();
    for section in set.sections() {
        for extent in section.extents() {
            builder.push(section.page(), usize::from(extent.offset), extent.bytes);
        }
    }
    let built = builder.finish();
    assert!(built.as_bytes().len() <= bytes.len());
    assert_round_trips(&built);
    assert_eq!(self::changes(&built), changes);

    for odd in [0, 1] {
        let filtered = set.filter_pages(|page| page.0 % 2 == odd);
        assert_round_trips(&filtered);
        let mut expected = changes.clone();
        expected.retain(|page, _| page.0 % 2 == odd);
        assert_eq!(self::changes(&filtered), expected);
    }
    if let Some(shorter) = bytes.len().checked_sub(1) {
        let truncated = WriteSet::parse(Bytes::copy_from_slice(&bytes[..shorter]));
        assert!(truncated.is_err(), "a truncated write set was accepted");
    }
}

fn assert_round_trips(set: &WriteSet) {
    assert_eq!(WriteSet::parse(set.as_bytes().clone()).as_ref(), Ok(set));
}

/// Returns the changes in `set`, and asserts the format's invariants.
fn changes(set: &WriteSet) -> Changes {
    let mut changes = Changes::new();
    for section in set.sections() {
        let previous = changes.last_key_value().map(|(page, _)| *page);
        assert!(previous < Some(section.page()), "pages do not ascend");
        let page = changes.entry(section.page()).or_default();
        let (mut end, mut lines, mut payload) = (0, 0, Vec::new());
        for extent in section.extents() {
            let at = usize::from(extent.offset);
            assert!(at >= end, "unordered extent");
            assert!(!extent.bytes.is_empty(), "empty extent");
            end = at + extent.bytes.len();
            assert!(end <= PAGE_BYTES, "an extent exceeds its page");
            for (offset, byte) in (at..).zip(extent.bytes) {
                page.insert(offset, *byte);
                lines |= 1 << (offset / CACHE_LINE_BYTES);
            }
            payload.extend_from_slice(extent.bytes);
        }
        assert!(!page.is_empty(), "empty section");
        assert_eq!(section.cache_lines(), CacheLineMask(lines));
        assert_eq!(section.payload(), payload);
    }
    changes
}

/// Returns a write set with nearby and distant extents in several pages.
pub(crate) fn sample() -> WriteSet {
    let mut builder = WriteSetBuilder::new();
    builder.push(PageNumber(3), 0, b"abcd");
    builder.push(PageNumber(3), 100, b"x");
    builder.push(PageNumber(4), 64, &[7; 200]);
    builder.push(PageNumber(9), PAGE_BYTES - 1, b"z");
    builder.finish()
}

pub(crate) fn seeds() -> Seeds {
    let mut builder = WriteSetBuilder::new();
    (0..PAGE_BYTES)
        .step_by(128)
        .for_each(|at| builder.push(PageNumber(1), at, &[1]));
    let many = builder.finish();
    vec![
        ("sample", sample().as_bytes().to_vec()),
        ("many-runs", many.as_bytes().to_vec()),
        ("empty", Vec::new()),
    ]
}
