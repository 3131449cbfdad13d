//! Hash map leaves: the entries, preceded by a cache line of tags that filter lookups.
//!
//! ```text
//!  cache line 0     48 one-byte tags │ fingerprint │ prefix
//!  cache lines 1..  entries: key, value; key, value; …
//! ```
//!
//! A tag is zero for a vacant entry, and otherwise the low byte of the key's hash. Eight tags are
//! compared in parallel within one word (Mula; the same idea as in Google's Swiss tables). The
//! prefix holds the leading hash bits that all keys in the leaf share, and their number. It detects
//! a corrupt link that points to the wrong leaf.

use std::marker::PhantomData;

use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES};

use super::LABEL;
use crate::collections::{Key, blocks};
use crate::error::{OrCorrupt as _, Result, corrupt_if};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

const TAG_WORDS: usize = 6;
const SLOTS_MAX: usize = 8 * TAG_WORDS;
const LOW_BITS: u64 = 0x0101_0101_0101_0101;
const HIGH_BITS: u64 = 0x8080_8080_8080_8080;
/// Candidate leaf sizes: allocator size classes that are multiples of the cache line size.
const SIZES: [usize; 7] = [192, 256, 320, 448, 640, 896, 1344];
/// Preferred minimum number of entries per leaf, if the entries are small enough.
const SLOTS_PREFERRED: usize = 18;
const SLOTS_MIN: usize = 8;

/// The first cache line of a leaf.
#[crate::plain]
pub(super) struct LeafHeader {
    tags: [u64; TAG_WORDS],
    fingerprint: u64,
    pub(super) prefix: u64,
}

/// The offset of a leaf and the index of an entry in it.
pub(super) type Entry = (u64, usize);

pub(super) struct LeafLayout<K, V>(PhantomData<fn() -> (K, V)>);

impl<K: Key, V: Plain> LeafLayout<K, V> {
    /// Offset of the value within an entry.
    const VALUE_OFFSET: usize = size_of::<K>().next_multiple_of(align_of::<V>());
    /// Size of an entry, in bytes.
    const STRIDE: usize = {
        let align = if align_of::<K>() > align_of::<V>() {
            align_of::<K>()
        } else {
            align_of::<V>()
        };
        assert!(
            align <= CACHE_LINE_BYTES,
            "key and value alignment must not exceed a cache line"
        );
        (Self::VALUE_OFFSET + size_of::<V>()).next_multiple_of(align)
    };
    /// Size of a leaf, in bytes.
    const BYTES: usize = {
        let mut index = 0;
        let last = SIZES.len() - 1;
        while index < last && (SIZES[index] - CACHE_LINE_BYTES) / Self::STRIDE < SLOTS_PREFERRED {
            index += 1;
        }
        if (SIZES[index] - CACHE_LINE_BYTES) / Self::STRIDE >= SLOTS_MIN {
            SIZES[index]
        } else {
            (CACHE_LINE_BYTES + SLOTS_MIN * Self::STRIDE).next_multiple_of(PAGE_BYTES)
        }
    };
    pub(super) const SLOTS: usize = {
        let fit = (Self::BYTES - CACHE_LINE_BYTES) / Self::STRIDE;
        if fit < SLOTS_MAX { fit } else { SLOTS_MAX }
    };

    /// Allocates an empty leaf for keys with the given hash prefix.
    pub(super) fn alloc(tx: &mut Transaction<'_>, fingerprint: u64, prefix: u64) -> Result<u64> {
        let leaf = blocks::allocate(tx, Self::BYTES)?;
        let head = LeafHeader {
            tags: [0; TAG_WORDS],
            fingerprint,
            prefix,
        };
        tx.set(Ptr::at(leaf), head)?;
        Ok(leaf)
    }

    pub(super) fn free(tx: &mut Transaction<'_>, leaf: u64) -> Result<()> {
        // Clear the fingerprint so that a dangling link is detected.
        head_mut(tx, leaf)?.fingerprint = 0;
        blocks::free(tx, leaf, Self::BYTES, LABEL)
    }

    #[inline]
    pub(super) fn key<'t>(tx: &'t Transaction<'_>, entry: Entry) -> Result<&'t K> {
        tx.get(Self::key_at(entry)).or_corrupt(LABEL)
    }

    #[inline]
    pub(super) fn value<'t>(tx: &'t Transaction<'_>, entry: Entry) -> Result<&'t V> {
        tx.get(Self::value_at(entry)).or_corrupt(LABEL)
    }

    #[inline]
    pub(super) fn value_mut<'t>(tx: &'t mut Transaction<'_>, entry: Entry) -> Result<&'t mut V> {
        tx.get_mut(Self::value_at(entry)).or_corrupt(LABEL)
    }

    #[inline]
    fn key_at((leaf, index): Entry) -> Ptr<K> {
        Ptr::at(leaf.wrapping_add((CACHE_LINE_BYTES + index * Self::STRIDE) as u64))
    }

    #[inline]
    fn value_at((leaf, index): Entry) -> Ptr<V> {
        let at = CACHE_LINE_BYTES + index * Self::STRIDE + Self::VALUE_OFFSET;
        Ptr::at(leaf.wrapping_add(at as u64))
    }

    /// Fills a vacant entry with a blind write. This is safe because any concurrent writer of the
    /// entry reads the leaf's tags, and so conflicts there.
    #[inline]
    pub(super) fn put(tx: &mut Transaction<'_>, entry: Entry, (key, value): (K, V)) -> Result<()> {
        tx.set(Self::key_at(entry), key).or_corrupt(LABEL)?;
        tx.set(Self::value_at(entry), value).or_corrupt(LABEL)
    }

    /// Returns the index of the entry whose key equals `query`.
    #[inline]
    pub(super) fn find(
        tx: &Transaction<'_>,
        head: &LeafHeader,
        leaf: u64,
        hash: u64,
        query: K::Query<'_>,
    ) -> Result<Option<usize>> {
        let pattern = u64::from(tag(hash)) * LOW_BITS;
        for word in 0..Self::SLOTS.div_ceil(8) {
            let mut matches = zero_bytes(head.tags[word] ^ pattern);
            while matches != 0 {
                let index = word * 8 + matches.trailing_zeros() as usize / 8;
                // `zero_bytes` can report false positives after a true match, including vacant
                // entries.
                if index < Self::SLOTS
                    && head.tag(index) != 0
                    && Self::key(tx, (leaf, index))?.matches(tx, query)?
                {
                    return Ok(Some(index));
                }
                matches &= matches - 1;
            }
        }
        Ok(None)
    }

    /// Returns the index of a vacant entry.
    #[inline]
    pub(super) fn vacant(head: &LeafHeader) -> Option<usize> {
        (0..Self::SLOTS.div_ceil(8)).find_map(|word| {
            let free = zero_bytes(head.tags[word]);
            let index = word * 8 + free.trailing_zeros() as usize / 8;
            (free != 0 && index < Self::SLOTS).then_some(index)
        })
    }
}

impl LeafHeader {
    #[inline]
    pub(super) fn tag(&self, index: usize) -> u8 {
        (self.tags[index / 8] >> (index % 8 * 8)) as u8
    }

    pub(super) fn set_tag(&mut self, index: usize, tag: u8) {
        let shift = index % 8 * 8;
        self.tags[index / 8] &= !(0xff << shift);
        self.tags[index / 8] |= u64::from(tag) << shift;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tags == [0; TAG_WORDS]
    }

    /// Indices of the occupied entries, in ascending order.
    pub(super) fn used(&self, slots: usize) -> impl Iterator<Item = usize> + use<> {
        let tags = self.tags;
        (0..slots).filter(move |index| tags[index / 8] >> (index % 8 * 8) as u8 & 0xff != 0)
    }
}

/// Encodes the leading `depth` bits of `hash`, together with `depth`. All keys in a leaf of that
/// depth have the same value.
#[inline]
pub(super) fn hash_prefix(hash: u64, depth: u32) -> u64 {
    (hash & !(u64::MAX >> depth)) | u64::from(depth)
}

/// The low byte of a hash, with zero mapped to one.
#[inline]
pub(super) fn tag(hash: u64) -> u8 {
    (hash as u8).max(1)
}

/// Returns the header of the leaf at offset `leaf` after validating its fingerprint and prefix.
#[inline]
pub(super) fn head<'t>(
    tx: &'t Transaction<'_>,
    leaf: u64,
    fingerprint: u64,
    prefix: u64,
) -> Result<&'t LeafHeader> {
    let head = tx.get(Ptr::<LeafHeader>::at(leaf)).or_corrupt(LABEL)?;
    let is_valid = head.fingerprint == fingerprint && head.prefix == prefix;
    corrupt_if(!is_valid, LABEL)?;
    Ok(head)
}

#[inline]
pub(super) fn head_mut<'t>(tx: &'t mut Transaction<'_>, leaf: u64) -> Result<&'t mut LeafHeader> {
    tx.get_mut(Ptr::<LeafHeader>::at(leaf)).or_corrupt(LABEL)
}

/// Sets the high bit of each zero byte of `word`. Bytes above a zero byte may be false positives.
#[inline]
fn zero_bytes(word: u64) -> u64 {
    word.wrapping_sub(LOW_BITS) & !word & HIGH_BITS
}
