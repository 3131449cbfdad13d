//! Fuzzes the parser for page diffs. An accepted diff must satisfy the format's invariants, and
//! rebuilding it must give the same diff.

use bytes::Bytes;
use plurix_wire::diff::{Diffs, DiffsBuilder};
use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES, PageNumber};

use crate::Seeds;

pub(crate) fn check(bytes: &[u8]) {
    let Ok(diffs) = Diffs::parse(Bytes::copy_from_slice(bytes)) else {
        return;
    };
    let mut builder = DiffsBuilder::new();
    let (mut previous, mut joined) = (None, Vec::new());
    for page in diffs.pages() {
        assert!(previous < Some(page.page()), "pages do not ascend");
        previous = Some(page.page());
        joined.extend_from_slice(page.encoded());
        let (mut lines, mut changed) = (0, 0);
        let (mut zeros, mut ones) = ([0; PAGE_BYTES], [0xff; PAGE_BYTES]);
        page.apply(&mut zeros);
        page.apply(&mut ones);
        for line in page.cache_line_diffs() {
            assert_ne!(line.changed, 0, "empty cache line diff");
            lines |= 1 << line.index;
            changed += line.changed.count_ones() as usize;
            builder.push_cache_line(page.page(), line.index, line.changed, line.bytes);
            for at in 0..CACHE_LINE_BYTES {
                let offset = line.index * CACHE_LINE_BYTES + at;
                let expected = match line.changed >> at & 1 {
                    1 => [line.bytes[at]; 2],
                    _ => [0, 0xff],
                };
                assert_eq!([zeros[offset], ones[offset]], expected);
            }
        }
        assert_eq!(page.cache_lines().0, lines);
        assert_eq!(page.changed_bytes(), changed);
    }
    assert_eq!(joined, bytes, "the pages do not cover the whole input");
    assert_eq!(diffs.is_empty(), previous.is_none());
    assert_eq!(builder.finish(), diffs);
    if let Some(shorter) = bytes.len().checked_sub(1) {
        let truncated = Diffs::parse(Bytes::copy_from_slice(&bytes[..shorter]));
        assert!(truncated.is_err(), "a truncated diff was accepted");
    }
}

/// Returns diffs for several pages.
pub(crate) fn sample() -> Diffs {
    let mut builder = DiffsBuilder::new();
    builder.push_cache_line(PageNumber(3), 0, 1, &[7; CACHE_LINE_BYTES]);
    builder.push_cache_line(PageNumber(3), 63, u64::MAX, &[8; CACHE_LINE_BYTES]);
    let every_other_byte = 0x5555_5555_5555_5555;
    builder.push_cache_line(PageNumber(5), 9, every_other_byte, &[9; CACHE_LINE_BYTES]);
    builder.finish()
}

pub(crate) fn seeds() -> Seeds {
    vec![
        ("sample", sample().as_bytes().to_vec()),
        ("empty", Vec::new()),
    ]
}
