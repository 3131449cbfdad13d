//! Finds a root from which a block is reachable. The heap does not record which words are pointers,
//! so any word that looks like a pointer into the block counts as one, as in a conservative garbage
//! collector (Boehm, Weiser 1988).

use plurix_wire::PAGE_BYTES;

use super::inspect::AddressInfo;
use super::layout::Geometry;
use super::roots::{self, ENTRY_BYTES};
use crate::error::Result;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Maximum number of bytes scanned in each root.
const ROOT_BYTES_MAX: u64 = 1 << 20;
/// Number of bytes scanned at the target of each pointer found in a root.
const TARGET_BYTES_MAX: u64 = PAGE_BYTES as u64;
/// Maximum number of pointers followed, over all roots.
const FOLLOWED_MAX: usize = 1024;

/// Sets the `root` of each address that is reachable from a root in at most two hops.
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

/// Attributes every block that `word` points into to `root`, unless the block already has a root.
fn mark_reachable(addresses: &mut [AddressInfo], word: u64, root: &str, hops: u32) {
    for address in addresses.iter_mut().filter(|it| it.root.is_none()) {
        let block = address.block.zip(address.block_bytes);
        if block.is_some_and(|(begin, bytes)| (begin..begin + bytes).contains(&word)) {
            address.root = Some(root.to_owned());
            address.guessed_hops = Some(hops);
        }
    }
}

/// Returns the words in a byte range whose values point into allocatable pages.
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
