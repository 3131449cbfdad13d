//! From which roots a block can be reached: by the root that stands for it, or by a guess. Whatever
//! looks like a pointer into the block counts as one, as for a conservative collector (Boehm, Weiser
//! 1988); the heap does not say which words are pointers.

use plurix_wire::PAGE_BYTES;

use super::inspect::AddressInfo;
use super::layout::Geometry;
use super::roots::{self, ENTRY_BYTES};
use crate::error::Result;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Bytes of one root that are looked at.
const ROOT_BYTES_MAX: u64 = 1 << 20;
/// Bytes that are looked at behind a pointer of a root.
const TARGET_BYTES_MAX: u64 = PAGE_BYTES as u64;
/// Pointers of all roots that are followed.
const FOLLOWED_MAX: usize = 1024;

/// Notes the root that leads to each of the `places`, if one is found.
pub(super) fn find_roots(tx: &Transaction<'_>, addresses: &mut [AddressInfo]) -> Result<()> {
    let roots = roots::roots(tx)?;
    for address in addresses.iter_mut() {
        let at = address.offset;
        let covers = |begin: u64, bytes| (begin..begin.saturating_add(bytes)).contains(&at);
        let found = roots.iter().find(|root| covers(root.offset, root.bytes));
        address.root = found.map(|root| root.name.clone());
        let entry = roots.iter().find(|root| covers(root.entry, ENTRY_BYTES));
        if let (None, Some(root)) = (found, entry) {
            address.description = format!("name directory: entry of root {}", root.name);
        }
    }
    let mut to_follow = Vec::new();
    for root in &roots {
        if any_without_root(addresses) {
            for word in candidate_pointers(tx, root.offset, root.bytes.min(ROOT_BYTES_MAX))? {
                mark_reachable(addresses, word, &root.name, 1);
                if to_follow.len() < FOLLOWED_MAX {
                    to_follow.push((word, root));
                }
            }
        }
    }
    to_follow.dedup();
    for (pointer, root) in to_follow {
        if any_without_root(addresses) {
            for word in candidate_pointers(tx, pointer, TARGET_BYTES_MAX)? {
                mark_reachable(addresses, word, &root.name, 2);
            }
        }
    }
    Ok(())
}

fn any_without_root(addresses: &[AddressInfo]) -> bool {
    let lacks_root = |address: &AddressInfo| address.root.is_none() && address.block.is_some();
    addresses.iter().any(lacks_root)
}

/// Notes all blocks into which `word` points.
fn mark_reachable(addresses: &mut [AddressInfo], word: u64, root: &str, hops: u32) {
    for address in addresses
        .iter_mut()
        .filter(|address| address.root.is_none())
    {
        let block = address.block.zip(address.block_bytes);
        if block.is_some_and(|(begin, bytes)| (begin..begin + bytes).contains(&word)) {
            address.root = Some(root.to_owned());
            address.guessed_hops = Some(hops);
        }
    }
}

/// The words of some memory that can be pointers to what programs have.
fn candidate_pointers(tx: &Transaction<'_>, offset: u64, bytes: u64) -> Result<Vec<u64>> {
    let begin = offset.next_multiple_of(8);
    let geometry = Geometry::of(tx.pages.len());
    let allocatable = geometry.first * PAGE_BYTES as u64..tx.pages.len();
    let end = offset.saturating_add(bytes).min(tx.pages.len());
    if begin >= end {
        return Ok(Vec::new());
    }
    let words = tx.get(Ptr::<[u64]>::slice_at(begin, (end - begin) / 8))?;
    let pointers = words.iter().filter(|word| allocatable.contains(word));
    Ok(pointers.copied().collect())
}
