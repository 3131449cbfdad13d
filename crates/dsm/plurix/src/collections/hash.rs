//! The hash function for keys. It is part of the heap format, so it is implemented here and a test
//! pins its values.
//!
//! It multiplies two words into a 128-bit product and folds the halves together, like wyhash (Wang
//! Yi, 2019). It has no random seed, so an attacker who controls the keys can cause collisions.

const SEEDS: [u64; 4] = [
    0xa076_1d64_78bd_642f,
    0xe703_7ed1_a0b4_28db,
    0x8ebc_6af0_9c88_c6e3,
    0x5899_65cc_7537_4cc3,
];

#[inline]
pub(super) fn hash(bytes: &[u8]) -> u64 {
    let length = bytes.len() as u64;
    let (low, high) = if length <= 8 {
        (load_short(bytes), length)
    } else if length <= 16 {
        let end = bytes.len() - 8;
        (word(bytes, 0), word(bytes, end).rotate_left(32) ^ length)
    } else {
        mix_long(bytes)
    };
    fold(fold(low ^ SEEDS[0], high ^ SEEDS[1]) ^ SEEDS[2], SEEDS[3])
}

/// Reads up to eight bytes as a little-endian integer.
#[inline]
fn load_short(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word[..bytes.len()].copy_from_slice(bytes);
    u64::from_le_bytes(word)
}

/// Reduces an input of more than 16 bytes to two words. The last 16 bytes may overlap the preceding
/// chunk.
fn mix_long(bytes: &[u8]) -> (u64, u64) {
    let mut state = bytes.len() as u64;
    let (mut at, end) = (0, bytes.len() - 16);
    while at < end {
        state = fold(word(bytes, at) ^ SEEDS[1], word(bytes, at + 8) ^ state);
        at += 16;
    }
    (word(bytes, end) ^ state, word(bytes, end + 8) ^ SEEDS[2])
}

#[inline]
fn word(bytes: &[u8], at: usize) -> u64 {
    load_short(&bytes[at..at + 8])
}

#[inline]
fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}
