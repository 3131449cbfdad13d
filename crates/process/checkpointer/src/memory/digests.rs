//! Recognizes unchanged pages by their contents (Nam et al., "Probabilistic checkpointing", FTCS
//! 1997).
//!
//! Write tracking reports too many pages after a restore, for shared memory and huge pages, and
//! where the kernel lacks it. The digests take 0.4 % of the size of their pages.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU128;
use std::ops::Range;

use plurix_coherence::{BLOCK_BYTES, Pages};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use super::PAGE_BYTES;
use crate::RangeSet;

/// The digests of the pages in one aligned block of [`BLOCK_BYTES`].
type Block = Box<[Option<NonZeroU128>]>;

fn empty_block() -> Block {
    [None; (BLOCK_BYTES / PAGE_BYTES) as usize].into()
}

/// A keyed 128-bit hash of each known page, by address.
#[derive(Debug, Serialize, Deserialize)]
pub struct Digests {
    blocks: BTreeMap<u64, Block>,
    key: u64,
}

impl Default for Digests {
    fn default() -> Self {
        Self {
            blocks: BTreeMap::new(),
            key: RandomState::new().hash_one(()),
        }
    }
}

/// Returns the number of the block that contains `address`, and the index of the page in it.
fn position(address: u64) -> (u64, usize) {
    let index = address % BLOCK_BYTES / PAGE_BYTES;
    (address / BLOCK_BYTES, index as usize)
}

/// The hash of a page's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest(NonZeroU128);

/// Computes the digests for one set of [`Digests`], on any thread.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PageHasher {
    key: u64,
}

impl PageHasher {
    fn digest(self, page: &[u8]) -> Digest {
        // Zero marks an unknown page in a `Block`.
        let hash = NonZeroU128::new(XxHash3_128::oneshot_with_seed(self.key, page));
        Digest(hash.unwrap_or(NonZeroU128::MIN))
    }

    /// Returns the digest of each of the concatenated `pages`.
    #[must_use]
    pub fn digests(self, pages: &[u8]) -> Vec<Digest> {
        let pages = pages.chunks(PAGE_BYTES as usize);
        pages.map(|page| self.digest(page)).collect()
    }

    /// Returns the address and the digest of each page at `addresses`. Empty `contents` stand for
    /// zeros.
    #[must_use]
    pub fn digests_at(self, addresses: Range<u64>, contents: &[u8]) -> Vec<(u64, Digest)> {
        let addresses = addresses.step_by(PAGE_BYTES as usize);
        if contents.is_empty() {
            let zeros = self.digest(&[0; PAGE_BYTES as usize]);
            addresses.map(|address| (address, zeros)).collect()
        } else {
            addresses.zip(self.digests(contents)).collect()
        }
    }
}

impl From<PageHasher> for Digests {
    /// Creates an empty set that accepts the results of `hasher`.
    fn from(PageHasher { key }: PageHasher) -> Self {
        let blocks = BTreeMap::new();
        Self { blocks, key }
    }
}

impl Extend<(u64, Digest)> for Digests {
    fn extend<I: IntoIterator<Item = (u64, Digest)>>(&mut self, pages: I) {
        for (address, digest) in pages {
            self.insert(address, digest);
        }
    }
}

impl Digests {
    /// Returns the hasher whose results this set accepts.
    #[must_use]
    pub fn hasher(&self) -> PageHasher {
        PageHasher { key: self.key }
    }

    /// Returns whether the page at `address` is known to have the contents `page`.
    pub(super) fn matches(&self, address: u64, page: &[u8]) -> bool {
        let (block, index) = position(address);
        (self.blocks.get(&block)).is_some_and(|it| it[index] == Some(self.hasher().digest(page).0))
    }

    /// Returns one digest for the contents of all `pages`, unless that of some page is unknown.
    pub(super) fn summarize(&self, pages: &RangeSet) -> Option<Digest> {
        let mut digests = Vec::new();
        for in_block in pages.iter().flat_map(Pages::covering) {
            let block = self.blocks.get(&in_block.block)?;
            for (_, index) in in_block.addresses().map(position) {
                digests.extend(block[index]?.get().to_le_bytes());
            }
        }
        Some(self.hasher().digest(&digests))
    }

    /// Records the contents of the page at `address`. Returns whether they are new.
    pub fn update(&mut self, address: u64, page: &[u8]) -> bool {
        self.insert(address, self.hasher().digest(page))
    }

    /// Like [`update`](Self::update), with the `digest` of the contents.
    pub fn insert(&mut self, address: u64, digest: Digest) -> bool {
        let (block, index) = position(address);
        let digest = Some(digest.0);
        let block = self.blocks.entry(block).or_insert_with(empty_block);
        std::mem::replace(&mut block[index], digest) != digest
    }

    /// Forgets the contents of `pages`.
    pub fn remove(&mut self, pages: &RangeSet) {
        for address in pages.iter().flat_map(|it| it.step_by(PAGE_BYTES as usize)) {
            let (block, index) = position(address);
            if let Some(digests) = self.blocks.get_mut(&block) {
                digests[index] = None;
            }
        }
    }

    /// Removes the digests (content hashes) of the pages at the addresses `pages`, and returns them
    /// as a new set. That set has the same hash key, so that it can be merged back later.
    #[must_use]
    pub fn split_off(&mut self, pages: &RangeSet) -> Self {
        let mut part = BTreeMap::new();
        // Digests are stored in one array for each aligned block of pages, so visit the addresses
        // block by block. `Pages::covering` splits a range into its pages within each block.
        for in_block in pages.iter().flat_map(Pages::covering) {
            if let Some(digests) = self.blocks.get_mut(&in_block.block) {
                let moved = part.entry(in_block.block).or_insert_with(empty_block);
                for (_, index) in in_block.addresses().map(position) {
                    moved[index] = digests[index].take();
                }
            }
        }
        Self {
            blocks: part,
            key: self.key,
        }
    }

    /// Adds the page digests (content hashes) of `other`, which was [split off](Self::split_off)
    /// this set. Where both have a digest for a page, that of `other` wins.
    pub fn merge(&mut self, other: Self) {
        // Digests are comparable only under the same hash key. An empty set has none that depend on
        // its key, so it can adopt that of `other`.
        if self.blocks.is_empty() {
            self.key = other.key;
        }
        assert_eq!(self.key, other.key, "the sets have the same origin");
        for (block, digests) in other.blocks {
            let merged = self.blocks.entry(block).or_insert_with(empty_block);
            for (slot, digest) in merged.iter_mut().zip(digests) {
                *slot = digest.or(*slot);
            }
        }
    }

    /// Forgets the aligned blocks of 256 KiB that have none of the `needed` pages.
    pub fn retain(&mut self, needed: &RangeSet) {
        self.blocks.retain(|block, _| {
            let addresses = block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES;
            needed.within(addresses).next().is_some()
        });
    }
}
