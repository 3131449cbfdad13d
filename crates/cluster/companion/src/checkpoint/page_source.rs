//! Reads pages from a stored checkpoint, and defines the format of the values that a checkpoint
//! stores as further pages.
//!
//! The store knows pages by *page number*. The *page map* translates between those and addresses,
//! in *chunks* within which both are contiguous. It also has a *digest* (hash) of each stored page.
//!
//! The two values are the page map at `MAP_ADDRESS`, and the state after it at `STATE_ADDRESS`:
//!
//! ```text
//!   header with the format's name and version │ total length │ value │ padding to whole pages
//! ```

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Mutex;

use bytes::Bytes;
use plurix::checkpoint::CheckpointStore;
use plurix::envelope::Format;
use plurix_checkpointer::{Digests, Error, Loader, PAGE_BYTES, PageSource, RangeSet, Result};
use serde::Serialize;

use super::page_map::{MAP_ADDRESS, PageMap, STATE_ADDRESS};
use crate::{CompanionError, host_error, lock};

/// The format of the page map and of the state, which includes the image and the inventory. Raise
/// the version when any of their types changes.
pub(super) const FORMAT: Format = Format::new("process checkpoint", 20);

/// Precedes an encoded value: the size of its pages in bytes, in little-endian order.
type Length = [u8; 8];

/// The pages of the latest checkpoint, by address.
pub(crate) struct Source<'a> {
    pub(crate) store: &'a mut CheckpointStore,
    pub(crate) map: &'a mut PageMap,
}

/// A [`Source`] that leaves the digests of its pages to the caller.
struct Unhashed<'a, 'b>(&'a mut Source<'b>);

impl Source<'_> {
    /// Runs the `loader` of a restored program. Its threads compute the digests, so that the one
    /// that receives the pages never has to read them.
    pub(super) fn load_with(&mut self, loader: &mut Loader) -> Result<()> {
        let hasher = self.map.digests.hasher();
        let loaded = Mutex::new(Digests::from(hasher));
        loader.run(&mut Unhashed(self), &|addresses, contents| {
            let digests = hasher.digests_at(addresses, contents);
            lock(&loaded).extend(digests);
        })?;
        self.map.digests.merge(std::mem::take(&mut lock(&loaded)));
        Ok(())
    }

    /// Reads a value that [`encode`] has produced.
    pub(crate) fn decode<T: serde::de::DeserializeOwned>(&mut self, address: u64) -> Result<T> {
        let mut bytes = self.read(address..address + PAGE_BYTES)?;
        // The first page suffices to check the format's version, and to decode the length alone.
        let length_field: Length = FORMAT.decode(&bytes)?;
        let length = u64::from_le_bytes(length_field);
        bytes.extend(self.read(address + PAGE_BYTES..address + length)?);
        let (_, value): (Length, T) = FORMAT.decode(&bytes)?;
        Ok(value)
    }

    /// Fetches the contents of the addresses `range` from the stored checkpoint, and blocks until
    /// all of them have arrived, in any order.
    fn read(&mut self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let mut missing = bytes.len() as u64;
        if missing > 0 {
            self.request(&range.clone().into())?;
        }
        while missing > 0 {
            for (part, contents) in self.receive(&[])? {
                // Zero pages arrive with empty contents, which leaves the buffer's zeros in place.
                let offset = (part.start - range.start) as usize;
                bytes[offset..][..contents.len()].copy_from_slice(&contents);
                missing -= part.end - part.start;
            }
        }
        Ok(bytes)
    }
}

impl PageSource for Source<'_> {
    fn request(&mut self, pages: &RangeSet) -> Result<()> {
        let lost = || host_error(CompanionError::Lost("a page of the checkpoint"));
        // The set merges the numbers of consecutive chunks, and one large load is cheaper.
        let mut numbers = RangeSet::default();
        for range in pages.iter() {
            let located = self.map.locate(range).ok_or_else(lost)?.into_iter();
            numbers.extend(located.map(|it| it.start.into()..it.end.into()));
        }
        let numbers = Vec::from_iter(numbers.iter().map(|it| it.start as u32..it.end as u32));
        self.store.request(&numbers);
        Ok(())
    }

    /// Waits until requested pages of the checkpoint arrive, or until a descriptor in `wake` is
    /// readable. Returns the pages that have arrived, with their addresses, and records their
    /// digests in the page map.
    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        let pages = Unhashed(self).receive(wake)?;
        // With these digests, the next checkpoint can skip the pages that do not change.
        for (addresses, contents) in &pages {
            self.map.update_digests(addresses.clone(), contents);
        }
        Ok(pages)
    }
}

impl PageSource for Unhashed<'_, '_> {
    fn request(&mut self, pages: &RangeSet) -> Result<()> {
        self.0.request(pages)
    }

    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        let Source { store, map } = self.0;
        let mut pages = Vec::new();
        for (numbers, mut bytes) in store.receive(wake).map_err(host_error)? {
            for (part, addresses) in map.addresses_of(numbers) {
                // The contents of zero pages are empty.
                let length = bytes.len().min(part.len() * PAGE_BYTES as usize);
                let contents = bytes.split_to(length);
                pages.extend(addresses.map(|addresses| (addresses, contents)));
            }
        }
        Ok(pages)
    }
}

/// Serializes `value`, so that a checkpoint can store it like memory at `address`. Returns the
/// addresses, and the bytes, which are padded to whole pages. Their total length precedes the
/// value, so that a reader learns from the first page how many more to fetch.
///
/// Fails if the value is the page map, and does not fit into its range of addresses.
pub(crate) fn encode(value: &impl Serialize, address: u64) -> Result<(RangeSet, Bytes)> {
    // The length is known only after encoding, so encode zeros in its place.
    let length_placeholder = Length::default();
    let mut bytes = FORMAT.encode(&(length_placeholder, value))?;
    let length = (bytes.len() as u64).next_multiple_of(PAGE_BYTES);
    // The page map grows with the program's memory, and must end before the state begins.
    if address == MAP_ADDRESS && length > STATE_ADDRESS - MAP_ADDRESS {
        let text = "uses more than 2 TiB of memory";
        return Err(Error::Unsupported(text.to_owned()));
    }
    bytes.resize(length as usize, 0);
    fill_in_length(&mut bytes, length);
    Ok(((address..address + length).into(), bytes.into()))
}

/// Replaces the placeholder that follows the format's header in `encoded` with `length`.
fn fill_in_length(encoded: &mut [u8], length: u64) {
    // `wrap` prepends the header that `encoded` already has, so only the placeholder changes.
    let header_and_length = FORMAT.wrap(&length.to_le_bytes());
    encoded[..header_and_length.len()].copy_from_slice(&header_and_length);
}
