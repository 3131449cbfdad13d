//! Counting sort by one digit.

/// The bit field of a key that forms one digit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Digit {
    /// Position of the digit's lowest bit.
    pub shift: u32,
    /// Number of values of the digit, a power of two.
    pub radix: usize,
}

impl Digit {
    /// Returns this digit of `key`.
    #[inline]
    pub(crate) fn extract(self, key: u32) -> usize {
        (u64::from(key) >> self.shift) as usize & (self.radix - 1)
    }

    /// Counts the keys for each value of the digit.
    pub(crate) fn histogram(self, keys: &[u32]) -> Vec<u32> {
        let mut counts = vec![0; self.radix];
        keys.iter().for_each(|key| counts[self.extract(*key)] += 1);
        counts
    }

    /// Returns `keys` stably sorted by this digit. `counts` must be their histogram.
    pub(crate) fn sort(self, keys: &[u32], counts: &[u32]) -> Vec<u32> {
        let mut offsets = starts(counts, self.radix, 0);
        let mut sorted = vec![0; keys.len()];
        for key in keys {
            let offset = &mut offsets[self.extract(*key)];
            sorted[*offset] = *key;
            *offset += 1;
        }
        sorted
    }
}

/// Returns, for each digit value, the offset in the global output at which the keys of `worker`
/// start. `counts` contains one histogram per worker.
pub(crate) fn starts(counts: &[u32], radix: usize, worker: usize) -> Vec<usize> {
    let mut before = vec![0_usize; radix];
    let mut all = vec![0_usize; radix];
    for (row, counts) in counts.chunks_exact(radix).enumerate() {
        for (value, count) in counts.iter().enumerate() {
            all[value] += *count as usize;
            before[value] += if row < worker { *count as usize } else { 0 };
        }
    }
    let mut end = 0;
    for (before, all) in before.iter_mut().zip(all) {
        *before += end;
        end += all;
    }
    before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_assigned_correct_offsets() {
        let digit = Digit { shift: 4, radix: 4 };
        let keys = [[0x35, 0x01, 0x12], [0x11, 0x30, 0x07]];
        let counts = keys.map(|keys| digit.histogram(&keys));
        assert_eq!(counts, [[1, 1, 0, 1], [1, 1, 0, 1]]);
        assert_eq!(digit.sort(&keys[0], &counts[0]), [0x01, 0x12, 0x35]);
        assert_eq!(starts(&counts.concat(), 4, 0), [0, 2, 4, 4]);
        assert_eq!(starts(&counts.concat(), 4, 1), [1, 3, 4, 5]);
    }
}
