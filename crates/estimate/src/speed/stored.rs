//! Which bytes of a page a worker has stored to. A trace has no values, so all of them count as changed.

use std::ops::Range;

use plurix_wire::{LINE_BYTES, LINES_PER_PAGE};

/// A bit for each byte, line by line.
#[derive(Debug, Clone)]
pub(super) struct Stored([u64; LINES_PER_PAGE]);

impl Default for Stored {
    fn default() -> Self {
        Self([0; _])
    }
}

impl Stored {
    pub(super) fn add(&mut self, mut bytes: Range<usize>) {
        while !bytes.is_empty() {
            let first = bytes.start % LINE_BYTES;
            let count = bytes.len().min(LINE_BYTES - first);
            self.0[bytes.start / LINE_BYTES] |= u64::MAX >> (LINE_BYTES - count) << first;
            bytes.start += count;
        }
    }

    /// Bit `i` is for byte `i` of the line.
    pub(super) fn lines(&self) -> impl Iterator<Item = u64> {
        self.0.iter().copied()
    }

    /// The bytes, ascending; no run leaves its line.
    pub(super) fn runs(&self) -> impl Iterator<Item = Range<usize>> {
        self.lines().enumerate().flat_map(|(line, mut rest)| {
            std::iter::from_fn(move || {
                let first = (rest != 0).then(|| rest.trailing_zeros())?;
                let end = first + (rest >> first).trailing_ones();
                rest &= u64::MAX.unbounded_shl(end);
                Some(line * LINE_BYTES + first as usize..line * LINE_BYTES + end as usize)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_the_bytes_that_were_added() {
        let mut stored = Stored::default();
        [60..130, 3..5, 5..6, 4095..4096]
            .into_iter()
            .for_each(|it| stored.add(it));
        let runs: Vec<_> = stored.runs().collect();
        assert_eq!(runs, [3..6, 60..64, 64..128, 128..130, 4095..4096]);
    }
}
