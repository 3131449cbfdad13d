//! Tests of map keys: hash stability, hash quality, and lookup with each key type.

use std::cmp::Ordering;

use plurix::collections::{HeapMap, HeapStr, Key, OrderedKey, PlainKey};

use super::in_new_heap;

#[plurix::plain]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    row: u32,
    column: u32,
}

impl PlainKey for Position {}

#[test]
fn hashes_are_part_of_the_format() {
    let text: String = (0..40).map(|i| char::from(b'a' + i % 26)).collect();
    let found: Vec<u64> = [0, 1, 8, 9, 16, 17, 32, 33, 40]
        .map(|length| <HeapStr as Key>::hash_of(&text[..length]))
        .into();
    assert_eq!(found, EXPECTED_HASHES, "{found:#x?}");
    assert_eq!(u64::hash_of(1), <[u8; 8]>::hash_of(1u64.to_le_bytes()));
    assert_ne!(u64::hash_of(1), u32::hash_of(1));
}

const EXPECTED_HASHES: [u64; 9] = [
    0x2afa_3043_c0fb_b4d2,
    0xa036_dcd5_e589_0ac0,
    0x45bb_b523_d720_032c,
    0x90a0_9f05_1390_d1df,
    0xce41_e0cd_6184_369f,
    0xad60_45a4_9947_b5f7,
    0xe3e0_aaa4_f010_6c52,
    0x098f_91f3_2a26_22bb,
    0xdca5_f799_33f3_2686,
];

#[test]
fn hash_bits_are_evenly_distributed() {
    // For 2^16 keys that differ in few bits, any 8 bits of the hash must be roughly uniform.
    for stride in [1u64, 8, 1 << 20, 1 << 48] {
        for shift in [0, 8, 28, 44, 56] {
            let mut histogram = [0u32; 256];
            for key in 0..1u64 << 16 {
                let hash = u64::hash_of(key.wrapping_mul(stride));
                histogram[(hash >> shift & 0xff) as usize] += 1;
            }
            let is_uniform = histogram.iter().all(|count| (129..512).contains(count));
            assert!(is_uniform, "{stride} {shift}: {histogram:?}");
        }
    }
}

#[test]
fn each_kind_of_key_finds_its_value() {
    in_new_heap(|tx| {
        let positions = HeapMap::<Position, u64>::create(tx)?;
        let words = HeapMap::<HeapStr, u64>::create(tx)?;
        let wide = HeapMap::<[u8; 33], u64>::create(tx)?;
        for i in 0..200u64 {
            let (row, column) = (i as u32 / 10, i as u32 % 10);
            positions.insert(tx, Position { row, column }, i)?;
            words.insert(tx, &"word ".repeat(i as usize % 7).clone(), i)?;
            words.insert(tx, &format!("the word {i}"), i)?;
            wide.insert(tx, [i as u8; 33], i)?;
        }
        for i in 0..200u64 {
            let (row, column) = (i as u32 / 10, i as u32 % 10);
            assert_eq!(positions.get(tx, Position { row, column })?, Some(&i));
            assert_eq!(words.get(tx, &format!("the word {i}"))?, Some(&i));
            assert_eq!(wide.get(tx, [i as u8; 33])?, Some(&i));
        }
        assert_eq!((words.len(tx)?, words.get(tx, "word")?), (207, None));
        for key in words.keys(tx)? {
            assert!(key?.as_str(tx)?.len() <= 30);
        }
        assert_eq!(words.remove(tx, "the word 7")?, Some(7));
        assert_eq!(words.remove(tx, "the word 7")?, None);
        positions.destroy(tx)?;
        words.destroy(tx)?;
        wide.destroy(tx)
    });
}

#[test]
fn strings_are_ordered_by_their_bytes() {
    let texts = [
        "", "\0", "a", "a\0", "ab", "abcd", "abcde", "abce", "b", "ä", "日本",
    ];
    in_new_heap(|tx| {
        for (first, text) in texts.iter().enumerate() {
            let stored = HeapStr::new(tx, text)?;
            for (second, other) in texts.iter().enumerate() {
                let expected: Ordering = first.cmp(&second);
                assert_eq!(stored.compare(tx, other)?, expected, "{text:?} {other:?}");
                assert_eq!(stored.matches(tx, other)?, first == second);
            }
            stored.destroy(tx)?;
        }
        assert_eq!((-1i32).compare(tx, 1)?, Ordering::Less);
        Ok(())
    });
}
