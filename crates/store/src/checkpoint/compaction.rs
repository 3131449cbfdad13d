//! Keeps the chain of images short: pages that an old image still serves are carried into the new
//! one, until nothing needs the old one and it is removed.
//!
//! As the cleaner of a log-structured file system (Rosenblum and Ousterhout 1992), it empties the
//! image with the smallest share of live pages. It begins when the chain has twice as many pages as
//! the heap, so that what it carries is no more than what it frees, or when there are too many images.
//! A large image that is mostly dead is emptied in any case: discarded pages stay live as entries
//! without bytes, so counting pages would never free their old contents.
//! One checkpoint carries a bounded number of pages: nobody waits for a large image to be emptied.

use std::sync::RwLock;

use plurix_wire::PageNumber;

use crate::disk::Files;
use crate::error::CheckpointError;
use crate::image::format::Entry;
use crate::image::locations::Locations;
use crate::image::reader::Image;
use crate::image::writer::ImageWriter;
use crate::manifest::{ImageRecord, Manifest};

/// Images of a chain beyond which the smallest are merged.
const IMAGES_MAX: usize = 32;
/// Pages that a chain may have beyond twice those of the heap.
const SLACK_PAGES: u64 = 4096;
/// Bytes that an image may have beyond four times those of its live pages.
const SLACK_BYTES: u64 = 16 << 20;
/// Pages that a checkpoint may carry beyond twice those that changed.
const BUDGET_PAGES: u64 = 1024;

/// Carries pages into the image being written; returns how many.
pub(super) fn carry(
    files: &mut dyn Files,
    writer: &mut ImageWriter,
    manifest: &Manifest,
    locations: &RwLock<Locations>,
) -> Result<u64, CheckpointError> {
    let directory = &*files.directory();
    let Some(newest) = manifest.checkpoints.last() else {
        return Ok(0);
    };
    let mut chain: Vec<Link<'_>> = {
        let locations = locations.read().expect("nothing panics while it is held");
        let records = newest.images.iter().filter_map(|id| manifest.image(*id));
        records
            .map(|image| Link {
                image,
                live: locations.live_in(image.id),
                live_bytes: locations.live_bytes_in(image.id),
            })
            .collect()
    };
    let changed: Vec<PageNumber> = writer.sorted().iter().map(|entry| entry.page).collect();
    let mut budget = 2 * changed.len() as u64 + BUDGET_PAGES;
    let mut carried = 0;
    while let Some(victim) = victim(&chain) {
        let link = chain.remove(victim);
        let image = Image::open(directory, manifest.cluster, link.image)?;
        let entries = live_entries(&image, locations, &changed)?;
        for entry in entries.iter().take(budget as usize) {
            writer.blob(files, entry.page, entry.blob.codec, &image.blob(entry)?)?;
        }
        carried += budget.min(entries.len() as u64);
        let Some(rest) = budget.checked_sub(entries.len() as u64) else {
            break;
        };
        budget = rest;
    }
    Ok(carried)
}

/// An image of the chain, and how many pages it serves.
struct Link<'a> {
    image: &'a ImageRecord,
    live: u64,
    live_bytes: u64,
}

/// The image to be emptied next, by its place in the chain.
fn victim(chain: &[Link<'_>]) -> Option<usize> {
    let all: u64 = chain.iter().map(|link| link.image.entries).sum();
    let live: u64 = chain.iter().map(|link| link.live).sum();
    let places = 0..chain.len();
    if all > 2 * live + SLACK_PAGES {
        // The smallest share of live pages; shares are compared without dividing.
        let by_share = |a: &usize, b: &usize| {
            let (a, b) = (&chain[*a], &chain[*b]);
            (a.live * b.image.entries).cmp(&(b.live * a.image.entries))
        };
        return places.min_by(by_share);
    }
    let is_mostly_dead = |link: &Link<'_>| link.image.bytes > 4 * link.live_bytes + SLACK_BYTES;
    if let Some(place) = chain.iter().position(is_mostly_dead) {
        return Some(place);
    }
    // The image being written is one more.
    (chain.len() >= IMAGES_MAX)
        .then(|| places.min_by_key(|at| chain[*at].live))
        .flatten()
}

/// The pages that `image` serves and that did not change.
fn live_entries(
    image: &Image<'_>,
    locations: &RwLock<Locations>,
    changed: &[PageNumber],
) -> Result<Vec<Entry>, CheckpointError> {
    let mut entries = image.entries()?;
    let locations = locations.read().expect("nothing panics while it is held");
    entries.retain(|entry| {
        let served_by = locations.get(entry.page).map(|(id, _)| id);
        served_by == Some(image.footer.id) && changed.binary_search(&entry.page).is_err()
    });
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use plurix_wire::CheckpointId;

    use super::*;

    fn record(id: u32, entries: u64) -> ImageRecord {
        ImageRecord {
            id: CheckpointId(id),
            bytes: 0,
            entries,
            footer_crc: 0,
            damaged: false,
        }
    }

    #[test]
    fn the_emptiest_image_goes_first_once_half_of_the_chain_is_dead() {
        let records = [record(1, 20_000), record(2, 10_000), record(3, 100)];
        let chain = |live: [u64; 3]| -> Vec<Link<'_>> {
            let links = records.iter().zip(live);
            links
                .map(|(image, live)| Link {
                    image,
                    live,
                    live_bytes: 0,
                })
                .collect()
        };
        assert_eq!(victim(&chain([20_000, 10_000, 100])), None);
        assert_eq!(victim(&chain([12_000, 1_000, 50])), None);
        assert_eq!(victim(&chain([9_000, 1_000, 50])), Some(1));
        assert_eq!(victim(&chain([0, 1_000, 50])), Some(0));
    }

    #[test]
    fn an_image_whose_pages_were_discarded_is_emptied() {
        let (mut old, mut zeros) = (record(1, 100_000), record(2, 100_000));
        (old.bytes, zeros.bytes) = (400 << 20, 2 << 20);
        let link = |image, live, live_bytes| Link {
            image,
            live,
            live_bytes,
        };
        let chain = [link(&old, 10, 40 << 10), link(&zeros, 100_000, 2 << 20)];
        assert_eq!(victim(&chain), Some(0));
        assert_eq!(victim(&chain[1..]), None);
    }

    #[test]
    fn the_smallest_goes_when_there_are_too_many() {
        let records: Vec<_> = (1..=IMAGES_MAX as u32).map(|id| record(id, 50)).collect();
        let chain: Vec<_> = records
            .iter()
            .map(|image| Link {
                image,
                live: if image.id.0 == 9 { 3 } else { 50 },
                live_bytes: 0,
            })
            .collect();
        assert_eq!(victim(&chain), Some(8));
        assert_eq!(victim(&chain[1..]), None);
    }
}
