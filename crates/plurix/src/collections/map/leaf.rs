//! The leaves of a map: entries, and a line that says which of them may be the one.
//!
//! ```text
//!  line 0     48 tags, a byte each │ fingerprint │ place
//!  line 1..   entries: key, value; key, value; …
//! ```
//!
//! A tag is zero for an entry that is free, else the last byte of the key's hash. Eight tags are
//! compared at once, within a word (Mula; the same idea as in Google's Swiss tables). The place is what
//! the hashes of all keys here begin with, and how many bits of them: who comes here by a damaged link
//! finds another one.

use std::marker::PhantomData;

use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES};

use super::WHAT;
use crate::collections::{Key, blocks};
use crate::error::{OrCorrupt as _, Result, corrupt};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Words of tags.
const TAG_WORDS: usize = 6;
const SLOTS_MAX: usize = 8 * TAG_WORDS;
const LOW_BITS: u64 = 0x0101_0101_0101_0101;
const HIGH_BITS: u64 = 0x8080_8080_8080_8080;
/// Sizes of leaves, of those that the allocator has and that are whole lines.
const SIZES: [usize; 7] = [192, 256, 320, 448, 640, 896, 1344];
/// A leaf has room for so many entries if the entries are small enough.
const SLOTS_PREFERRED: usize = 18;
/// A leaf has room for so many entries at least.
const SLOTS_MIN: usize = 8;

/// The first line of a leaf.
#[crate::plain]
pub(super) struct LeafHeader {
    tags: [u64; TAG_WORDS],
    fingerprint: u64,
    prefix: u64,
}

/// A leaf, and which of its entries.
pub(super) type Entry = (u64, usize);

/// How entries of `K` and `V` lie in a leaf.
pub(super) struct LeafLayout<K, V>(PhantomData<fn() -> (K, V)>);

impl<K: Plain, V: Plain> LeafLayout<K, V> {
    /// Where in an entry the value is.
    const VALUE_OFFSET: usize = size_of::<K>().next_multiple_of(align_of::<V>());
    /// Bytes from one entry to the next.
    const STRIDE: usize = {
        let align = if align_of::<K>() > align_of::<V>() {
            align_of::<K>()
        } else {
            align_of::<V>()
        };
        assert!(
            align <= CACHE_LINE_BYTES,
            "keys and values of a map are aligned to a line at most"
        );
        (Self::VALUE_OFFSET + size_of::<V>()).next_multiple_of(align)
    };
    /// Bytes of a leaf.
    const BYTES: usize = {
        let mut index = 0;
        let mut bytes = 0;
        while index < SIZES.len() && bytes == 0 {
            if (SIZES[index] - CACHE_LINE_BYTES) / Self::STRIDE >= SLOTS_PREFERRED {
                bytes = SIZES[index];
            }
            index += 1;
        }
        let largest = SIZES[SIZES.len() - 1];
        if bytes == 0 && (largest - CACHE_LINE_BYTES) / Self::STRIDE >= SLOTS_MIN {
            bytes = largest;
        }
        if bytes == 0 {
            bytes = (CACHE_LINE_BYTES + SLOTS_MIN * Self::STRIDE).next_multiple_of(PAGE_BYTES);
        }
        bytes
    };
    /// Entries of a leaf.
    pub(super) const SLOTS: usize = {
        let fit = (Self::BYTES - CACHE_LINE_BYTES) / Self::STRIDE;
        if fit < SLOTS_MAX { fit } else { SLOTS_MAX }
    };

    /// A leaf without entries for keys of `place`.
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
        // Who comes here by a link that was left must not take it for a leaf.
        head_mut(tx, leaf)?.fingerprint = 0;
        blocks::free(tx, leaf, Self::BYTES, WHAT)
    }

    /// The key of an entry.
    #[inline]
    pub(super) fn key<'t>(tx: &'t Transaction<'_>, entry: Entry) -> Result<&'t K> {
        tx.get(Self::key_at(entry)).or_corrupt(WHAT)
    }

    /// Its value.
    #[inline]
    pub(super) fn value<'t>(tx: &'t Transaction<'_>, entry: Entry) -> Result<&'t V> {
        tx.get(Self::value_at(entry)).or_corrupt(WHAT)
    }

    /// Its value, to be changed in place.
    #[inline]
    pub(super) fn value_mut<'t>(tx: &'t mut Transaction<'_>, entry: Entry) -> Result<&'t mut V> {
        tx.get_mut(Self::value_at(entry)).or_corrupt(WHAT)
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

    /// Puts an entry where none is. Whoever might write there reads the leaf's tags, so that it need not
    /// count as read.
    #[inline]
    pub(super) fn put(tx: &mut Transaction<'_>, entry: Entry, (key, value): (K, V)) -> Result<()> {
        tx.set(Self::key_at(entry), key).or_corrupt(WHAT)?;
        tx.set(Self::value_at(entry), value).or_corrupt(WHAT)
    }

    /// The entry of the key that `query` means.
    #[inline]
    pub(super) fn find(
        tx: &Transaction<'_>,
        head: &LeafHeader,
        leaf: u64,
        hash: u64,
        query: K::Query<'_>,
    ) -> Result<Option<usize>>
    where
        K: Key,
    {
        let pattern = u64::from(tag(hash)) * LOW_BITS;
        for word in 0..Self::SLOTS.div_ceil(8) {
            let mut matches = zero_bytes(head.tags[word] ^ pattern);
            while matches != 0 {
                let index = word * 8 + matches.trailing_zeros() as usize / 8;
                // A byte after one that matches may seem to match, too; those without an entry, too.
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

    /// An entry that is free.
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

    pub(super) fn set_prefix(&mut self, prefix: u64) {
        self.prefix = prefix;
    }

    /// The entries in use, ascending.
    pub(super) fn used(&self, slots: usize) -> impl Iterator<Item = usize> + use<> {
        let tags = self.tags;
        (0..slots).filter(move |index| tags[index / 8] >> (index % 8 * 8) as u8 & 0xff != 0)
    }
}

/// What the keys of a leaf of `depth`, `hash` among their hashes, have in common.
#[inline]
pub(super) fn hash_prefix(hash: u64, depth: u32) -> u64 {
    (hash & !(u64::MAX >> depth)) | u64::from(depth)
}

/// The last byte of a hash, but never zero.
#[inline]
pub(super) fn tag(hash: u64) -> u8 {
    (hash as u8).max(1)
}

/// The head of the leaf at `leaf`, which must be one of `place` in a map of this `fingerprint`.
#[inline]
pub(super) fn head<'t>(
    tx: &'t Transaction<'_>,
    leaf: u64,
    fingerprint: u64,
    prefix: u64,
) -> Result<&'t LeafHeader> {
    let head = tx.get(Ptr::<LeafHeader>::at(leaf)).or_corrupt(WHAT)?;
    if head.fingerprint == fingerprint && head.prefix == prefix {
        Ok(head)
    } else {
        Err(corrupt(WHAT))
    }
}

#[inline]
pub(super) fn head_mut<'t>(tx: &'t mut Transaction<'_>, leaf: u64) -> Result<&'t mut LeafHeader> {
    tx.get_mut(Ptr::<LeafHeader>::at(leaf)).or_corrupt(WHAT)
}

/// The highest bit of each byte that is zero, and of some after such a byte.
#[inline]
fn zero_bytes(word: u64) -> u64 {
    word.wrapping_sub(LOW_BITS) & !word & HIGH_BITS
}
