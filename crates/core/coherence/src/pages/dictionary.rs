//! Compresses pages for a connection, by omitting the cache lines that the receiver knows already.
//!
//! Most pages that move repeatedly differ from their previous version in a few words, such as the
//! arguments of a parallel region. Without the other cache lines, a barrier's message fits in one
//! TCP segment, which also saves the receiver an immediate acknowledgment.
//!
//! **Invariant**: the two ends of a stream have equal dictionaries after the same messages, so the
//! receiver must unpack all that the sender has packed, in the same order.

use std::ops::Range;

use bytes::Buf as _;

use super::{Contents, PAGE_BYTES, ZEROS, runs_of_ones};

const PAGE: usize = PAGE_BYTES as usize;
const LINE_BYTES: usize = 64;
/// Number of pages that are remembered. It is prime, because arrays often have equal alignments.
const SLOTS: usize = 251;
/// Messages with more pages bypass the dictionary. Their pages usually change completely, and
/// comparing them would take longer than encrypting them.
const PAGES_MAX: usize = 4;

/// The pages that have recently been sent in one direction of a connection. It is a direct-mapped
/// table of at most 1 MiB, in which all other pages count as zero.
#[derive(Debug)]
pub struct Dictionary {
    /// The address and the contents of each page.
    slots: Vec<Option<(u64, Box<[u8]>)>>,
}

impl Default for Dictionary {
    fn default() -> Self {
        Self {
            slots: vec![None; SLOTS],
        }
    }
}

impl Dictionary {
    /// Compresses `contents` of a few pages, unless that saves at most a quarter of their size. A
    /// packed value must only be serialized.
    pub fn pack(&mut self, contents: &mut Contents) {
        if is_large(contents) {
            return;
        }
        let changes =
            pages_of(contents).map(|(address, page)| changed_lines(self.get(address), page));
        let lines = Vec::from_iter(changes);
        self.remember(contents);
        if packed_bytes(&lines) >= contents.bytes.len() / 4 * 3 {
            return;
        }
        let mut packed = Vec::with_capacity(packed_bytes(&lines));
        for range in line_ranges(&lines) {
            packed.extend_from_slice(&contents.bytes[range]);
        }
        contents.lines = lines;
        contents.bytes = packed.into();
    }

    /// Restores `contents` that have been passed to [`pack`](Self::pack) at the other end.
    pub fn unpack(&mut self, contents: &mut Contents) {
        let lines = std::mem::take(&mut contents.lines);
        if !lines.is_empty() {
            let mut unpacked = Vec::with_capacity(contents.stored().bytes());
            for address in contents.stored().addresses() {
                unpacked.extend_from_slice(self.get(address));
            }
            for range in line_ranges(&lines) {
                contents.bytes.copy_to_slice(&mut unpacked[range]);
            }
            contents.bytes = unpacked.into();
        }
        if !is_large(contents) {
            self.remember(contents);
        }
    }

    fn get(&self, address: u64) -> &[u8] {
        match &self.slots[slot_of(address)] {
            Some((known, page)) if *known == address => page,
            _ => &ZEROS[..PAGE],
        }
    }

    fn remember(&mut self, contents: &Contents) {
        for (address, page) in pages_of(contents) {
            let slot = self.slots[slot_of(address)].get_or_insert_with(|| (address, page.into()));
            slot.0 = address;
            slot.1.copy_from_slice(page);
        }
    }
}

fn is_large(contents: &Contents) -> bool {
    contents.bytes.len() > PAGES_MAX * PAGE
}

fn slot_of(address: u64) -> usize {
    (address / PAGE_BYTES % SLOTS as u64) as usize
}

/// Iterates over the addresses and the bytes of the pages that unpacked `contents` store.
fn pages_of(contents: &Contents) -> impl Iterator<Item = (u64, &[u8])> {
    contents
        .stored()
        .addresses()
        .zip(contents.bytes.chunks(PAGE))
}

/// Returns the mask of the cache lines in which two pages differ.
fn changed_lines(old: &[u8], new: &[u8]) -> u64 {
    let (old, new) = (
        old.as_chunks::<LINE_BYTES>().0,
        new.as_chunks::<LINE_BYTES>().0,
    );
    // The first word decides most cases without a comparison of the whole cache line.
    let changes = old
        .iter()
        .zip(new)
        .map(|(old, new)| old.first_chunk::<8>() != new.first_chunk() || old != new);
    changes.rfold(0, |mask, has_changed| mask << 1 | u64::from(has_changed))
}

/// Returns the size of the cache lines that are set in one mask per page.
pub(super) fn packed_bytes(lines: &[u64]) -> usize {
    let count: usize = lines.iter().map(|mask| mask.count_ones() as usize).sum();
    count * LINE_BYTES
}

/// Iterates over the offsets of the cache lines that are set in one mask per page.
fn line_ranges(lines: &[u64]) -> impl Iterator<Item = Range<usize>> {
    lines.iter().enumerate().flat_map(|(page, &mask)| {
        let offset = move |line: u32| page * PAGE + line as usize * LINE_BYTES;
        runs_of_ones(mask).map(move |run| offset(run.start)..offset(run.end))
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Pages;

    #[derive(Default)]
    struct Stream {
        sender: Dictionary,
        receiver: Dictionary,
    }

    impl Stream {
        /// Checks that `pages` arrive with their `bytes`. Returns the number of cache lines sent.
        fn transfer(&mut self, pages: Pages, bytes: &[u8]) -> usize {
            let contents = Contents::new(pages, bytes.to_vec());
            let mut sent = contents.clone();
            self.sender.pack(&mut sent);
            let attachment = Bytes::copy_from_slice(sent.attachment());
            let too_long = [&attachment[..], &[0]].concat();
            assert!(sent.clone().attach(too_long.into()).is_err());
            sent.attach(attachment.clone()).unwrap();
            self.receiver.unpack(&mut sent);
            assert_eq!(sent, contents);
            attachment.len() / LINE_BYTES
        }
    }

    #[test]
    fn zero_cache_lines_are_omitted() {
        let mut bytes = vec![0; 3 * PAGE];
        (bytes[63], bytes[64], bytes[3 * PAGE - 1]) = (1, 2, 3);
        assert_eq!(
            Stream::default().transfer(Pages::at(0).with(0b1011), &bytes),
            3
        );
    }

    #[test]
    fn only_the_changes_of_a_recent_page_are_sent() {
        let (mut stream, mut bytes) = (Stream::default(), [7; PAGE]);
        assert_eq!(stream.transfer(Pages::at(0), &bytes), 64);
        assert_eq!(stream.transfer(Pages::at(0), &bytes), 0);
        bytes[100..164].fill(0);
        assert_eq!(stream.transfer(Pages::at(0), &bytes), 2);

        let in_same_slot = Pages::at(SLOTS as u64 * PAGE_BYTES);
        assert_eq!(stream.transfer(in_same_slot, &bytes), 64);
        assert_eq!(stream.transfer(Pages::at(0), &bytes), 64);
    }

    #[test]
    fn large_and_zero_versions_leave_the_dictionaries_equal() {
        let mut stream = Stream::default();
        stream.transfer(Pages::at(0), &[1; PAGE]);
        stream.transfer(Pages::at(0).with(0xff), &[2; 8 * PAGE]);
        stream.transfer(Pages::at(0), &[0; PAGE]);
        assert_eq!(stream.transfer(Pages::at(0), &[1; PAGE]), 0);
    }
}
