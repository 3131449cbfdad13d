//! Lets each station load its own part of a process that is too large for one host.
//!
//! ```text
//!   home ── Order ──► station ◄── pages ── shard stores
//!        ◄─ Report ──┘
//! ```
//!
//! The *home* is the station that restores the process. Only page numbers and *digests*, the hashes
//! by which the next checkpoint recognizes unchanged pages, pass through it.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use plurix::checkpoint::CheckpointStore;
use plurix_checkpointer::distributed::{DelegatingSource, UploadRequest};
use plurix_checkpointer::{Digests, Error, PAGE_BYTES, RangeSet, Result};
use serde::{Deserialize, Serialize};

use super::Source;
use super::node_shards::MESSAGE;
use crate::{CompanionError, host_error};

const ZERO_PAGE: &[u8] = &[0; PAGE_BYTES as usize];

/// Asks a station to load some pages.
#[derive(Serialize, Deserialize)]
struct Order {
    /// The commit number of the checkpoint.
    checkpoint: u64,
    /// Ranges of page numbers, each with its first address in the checkpoint.
    extents: Vec<(Range<u32>, u64)>,
    /// The address in the checkpoint at which the process's pages start.
    base: u64,
    is_last: bool,
    /// An empty set with the home's hash key.
    digests: Digests,
}

/// The answer to an [`Order`].
#[derive(Serialize, Deserialize)]
struct Report {
    pages: u64,
    digests: Digests,
}

impl DelegatingSource for Source<'_> {
    fn delegate(&mut self, pages: &RangeSet, base: u64, remaining: usize) -> Result<Vec<u8>> {
        let lost = || host_error(CompanionError::Lost("a page of the checkpoint"));
        let mut extents = Vec::new();
        for range in pages.iter() {
            let located = self.map.locate(range.start + base..range.end + base);
            for numbers in located.ok_or_else(lost)? {
                for (numbers, addresses) in self.map.addresses_of(numbers) {
                    extents.push((numbers, addresses.ok_or_else(lost)?.start));
                }
            }
        }
        Ok(MESSAGE.encode(&Order {
            checkpoint: self.store.restored_from(),
            extents,
            base,
            is_last: remaining == 0,
            digests: self.map.digests.hasher().into(),
        })?)
    }

    fn on_loaded(&mut self, report: &[u8]) -> Result<()> {
        let Report { pages, digests } = MESSAGE.decode(report).map_err(Error::from)?;
        self.map.digests.merge(digests);
        self.store.report_transferred(pages);
        Ok(())
    }
}

/// Executes the home's orders on another station.
#[derive(Default)]
pub(super) struct NodeLoader {
    /// The connections for the checkpoint of the latest order, unless that was the last one.
    store: Option<CheckpointStore>,
}

impl NodeLoader {
    /// Loads the pages of the encoded `order`, with a store for the same job as `template`.
    pub(super) fn load(
        &mut self,
        template: &CheckpointStore,
        order: &[u8],
    ) -> Result<UploadRequest> {
        let mut order: Order = MESSAGE.decode(order)?;
        // A store remembers where the pages of its checkpoint are.
        let mut store = match self.store.take() {
            Some(store) if store.restored_from() == order.checkpoint => store,
            _ => template.for_loads(order.checkpoint).map_err(host_error)?,
        };

        let numbers = order.extents.iter().map(|(numbers, _)| numbers.clone());
        store.request(&Vec::from_iter(numbers));
        let mut addresses = BTreeMap::new();
        for (numbers, start) in &order.extents {
            let starts = (*start..).step_by(PAGE_BYTES as usize);
            addresses.extend(numbers.clone().zip(starts));
        }
        let count = addresses.len() as u64;

        let mut pages = Vec::new();
        while !addresses.is_empty() {
            for (numbers, mut bytes) in store.receive(&[]).map_err(host_error)? {
                for number in numbers {
                    let address = addresses.remove(&number);
                    let address = address.expect("a store delivers each requested page once");
                    let page = match bytes.is_empty() {
                        true => Bytes::from_static(ZERO_PAGE),
                        false => bytes.split_to(PAGE_BYTES as usize),
                    };
                    order.digests.update(address, &page);
                    pages.push((address - order.base, page));
                }
            }
        }
        // The connections have buffers, and the program needs all memory of this host.
        self.store = (!order.is_last).then_some(store);
        let report = MESSAGE.encode(&Report {
            pages: count,
            digests: order.digests,
        })?;
        Ok(UploadRequest::Loaded { pages, report })
    }
}
