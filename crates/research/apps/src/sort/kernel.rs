//! The local steps of sample sort, as functions on slices.

use std::ops::Range;

/// Maximum number of samples per block.
pub(crate) const SAMPLES: usize = 256;

/// Samples `block` at regular intervals. Returns the number of samples, which is below [`SAMPLES`]
/// only if the block has fewer keys.
pub(crate) fn sample(block: &[u64], samples: &mut [u64; SAMPLES]) -> usize {
    let count = block.len().min(SAMPLES);
    for (index, sample) in samples[..count].iter_mut().enumerate() {
        *sample = block[index * block.len() / count];
    }
    count
}

/// Sorts `samples` and returns `workers - 1` splitters that divide them evenly. A key that equals a
/// splitter belongs to the upper bucket.
pub(crate) fn choose_splitters(samples: &mut [u64], workers: usize) -> Vec<u64> {
    samples.sort_unstable();
    let splitter = |worker| *samples.get(worker * samples.len() / workers).unwrap_or(&0);
    (1..workers).map(splitter).collect()
}

/// Copies `block` to `partitioned`, grouped into one bucket per worker. Sets `starts` to the offset
/// of each bucket, followed by the total number of keys.
///
/// # Panics
/// If `starts` does not have one more element than there are workers, or if `partitioned` and
/// `block` differ in length.
pub(crate) fn partition(
    block: &[u64],
    splitters: &[u64],
    partitioned: &mut [u64],
    starts: &mut [u64],
) {
    assert_eq!(
        starts.len(),
        splitters.len() + 2,
        "expected one offset per worker plus the end"
    );
    assert_eq!(partitioned.len(), block.len(), "length mismatch");
    let worker = |key: u64| splitters.partition_point(|&splitter| splitter <= key);
    starts.fill(0);
    for &key in block {
        starts[worker(key) + 1] += 1;
    }
    for index in 1..starts.len() {
        starts[index] += starts[index - 1];
    }
    let mut offsets = starts.to_vec();
    for &key in block {
        let offset = &mut offsets[worker(key)];
        partitioned[*offset as usize] = key;
        *offset += 1;
    }
}

/// Returns the range of the bucket for `worker`, given the `starts` from [`partition`].
///
/// # Panics
/// If `worker` is out of range.
pub(crate) fn bucket(starts: &[u64], worker: usize) -> Range<usize> {
    starts[worker] as usize..starts[worker + 1] as usize
}

/// Concatenates `buckets` into `output` and sorts it.
///
/// # Panics
/// If the buckets' total length differs from that of `output`.
pub(crate) fn gather<'a>(buckets: impl IntoIterator<Item = &'a [u64]>, output: &mut [u64]) {
    let mut rest = &mut *output;
    for bucket in buckets {
        let target;
        (target, rest) = rest.split_at_mut(bucket.len());
        target.copy_from_slice(bucket);
    }
    assert!(rest.is_empty(), "{} keys are missing", rest.len());
    output.sort_unstable();
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys() -> impl Strategy<Value = Vec<u64>> {
        let key = prop_oneof![0..10_u64, any::<u64>(), Just(u64::MAX)];
        prop::collection::vec(key, 0..2000)
    }

    proptest! {
        #[test]
        fn samples_are_regular(block in keys()) {
            let mut samples = [0; SAMPLES];
            let count = sample(&block, &mut samples);
            prop_assert_eq!(count, block.len().min(SAMPLES));
            prop_assert_eq!(samples[..count].first(), block.first());
            if block.len() <= SAMPLES {
                prop_assert_eq!(&samples[..count], block);
            }
        }

        #[test]
        fn partition_preserves_keys_and_respects_splitters(
            block in keys(), mut samples in keys(), workers in 1usize..9,
        ) {
            let splitters = choose_splitters(&mut samples, workers);
            prop_assert_eq!(splitters.len(), workers - 1);
            prop_assert!(splitters.is_sorted());
            let (mut partitioned, mut starts) = (vec![0; block.len()], vec![9; workers + 1]);
            partition(&block, &splitters, &mut partitioned, &mut starts);
            let mut end = 0;
            for worker in 0..workers {
                let bucket = bucket(&starts, worker);
                prop_assert_eq!(bucket.start, end);
                end = bucket.end;
                for &key in &partitioned[bucket] {
                    prop_assert!(worker == 0 || splitters[worker - 1] <= key);
                    prop_assert!(worker == workers - 1 || key < splitters[worker]);
                }
            }
            prop_assert_eq!(end, block.len());
            let mut sorted = vec![0; block.len()];
            gather([&partitioned[..end / 3], &partitioned[end / 3..]], &mut sorted);
            let mut expected = block;
            expected.sort_unstable();
            prop_assert_eq!(sorted, expected);
        }
    }

    #[test]
    fn random_keys_give_balanced_buckets() {
        let mut generator = crate::bank::SplitMix64::new(1);
        let block: Vec<u64> = (0..100_000).map(|_| generator.next_u64()).collect();
        let mut samples = [0; SAMPLES];
        sample(&block, &mut samples);
        let (mut partitioned, mut starts) = (vec![0; block.len()], [0; 5]);
        let splitters = choose_splitters(&mut samples, 4);
        partition(&block, &splitters, &mut partitioned, &mut starts);
        let largest = (0..4).map(|worker| bucket(&starts, worker).len()).max();
        assert!(largest < Some(40_000), "{starts:?}");
    }
}
