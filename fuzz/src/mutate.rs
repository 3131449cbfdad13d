//! Deterministic input generation for tests without libFuzzer: random bytes and mutated seeds.

pub use plurix_apps::bank::SplitMix64;

/// Returns `count` random bytes.
pub(crate) fn random_bytes(random: &mut SplitMix64, count: usize) -> Vec<u8> {
    (0..count).map(|_| random.next_u64() as u8).collect()
}

/// Returns a random index below `end`, which must be at least 1.
fn below(random: &mut SplitMix64, end: usize) -> usize {
    random.next_below(end as u64) as usize
}

/// Returns an input of at most `bytes_max` bytes: either a mutation of one of `seeds`, or random
/// bytes.
#[must_use]
pub fn input(random: &mut SplitMix64, seeds: &[Vec<u8>], bytes_max: usize) -> Vec<u8> {
    if seeds.is_empty() || below(random, 4) == 0 {
        let shift = below(random, 8);
        let length = below(random, (bytes_max >> shift).max(1) + 1);
        return random_bytes(random, length);
    }
    let mut bytes = seeds[below(random, seeds.len())].clone();
    for _ in 0..=below(random, 6) {
        mutate(random, &mut bytes, seeds);
    }
    bytes.truncate(bytes_max);
    bytes
}

fn mutate(random: &mut SplitMix64, bytes: &mut Vec<u8>, seeds: &[Vec<u8>]) {
    /// Byte values at the boundaries of encodings and limits.
    const BOUNDARY_VALUES: [u8; 8] = [0, 1, 0x0f, 0x7f, 0x80, 0xfe, 0xff, b'\n'];
    let at = below(random, bytes.len() + 1);
    let end = (at + 1 + below(random, 16)).min(bytes.len());
    match below(random, 7) {
        0 if at < bytes.len() => bytes[at] ^= 1 << below(random, 8),
        1 if at < bytes.len() => bytes[at] = BOUNDARY_VALUES[below(random, BOUNDARY_VALUES.len())],
        2 => bytes.truncate(at),
        3 => drop(bytes.drain(at..end)),
        4 => {
            let copy = bytes[at..end].to_vec();
            bytes.splice(at..at, copy);
        }
        5 => {
            let count = 1 + below(random, 8);
            let more = random_bytes(random, count);
            bytes.splice(at..at, more);
        }
        _ => {
            let other = &seeds[below(random, seeds.len())];
            let from = below(random, other.len() + 1);
            bytes.truncate(at);
            bytes.extend_from_slice(&other[from..]);
        }
    }
}
