//! Word-atomic copies to and from view memory that other workers may modify concurrently, if the
//! consistency model permits it. All accesses use whole aligned words, so racing accesses never
//! have different sizes.

#![allow(unsafe_code)]

use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, fence};

use super::ViewHandle;
use crate::AccessError;
use crate::borrows::{BorrowGuard, BorrowKind};

const WORD: usize = size_of::<u64>();

impl ViewHandle {
    /// Copies the bytes at `offset` into `into`. Each aligned word is loaded atomically, in
    /// ascending order and with acquire ordering.
    ///
    /// # Errors
    /// [`AccessError::AlreadyBorrowed`] if this station holds a slice or cell that overlaps these
    /// words.
    pub fn load_into(&self, offset: u64, into: &mut [u8]) -> Result<(), AccessError> {
        let _guard = self.borrow_words(offset, into.len())?;
        for (word, first, in_word) in words(offset as usize, into.len()) {
            // SAFETY: the word is aligned and in bounds, because the view consists of whole pages.
            // The guard ensures that all concurrent accesses on this station are atomics of the
            // same size.
            let word = unsafe { AtomicU64::from_ptr(self.pointer(word as u64)) };
            let bytes = word.load(Acquire).to_ne_bytes();
            into[first..first + in_word.len()].copy_from_slice(&bytes[in_word]);
        }
        Ok(())
    }

    /// Copies `from` to `offset`, word by word in ascending order. The worker's subsequent loads
    /// are ordered after these stores.
    ///
    /// # Errors
    /// Same as [`load_into`](Self::load_into).
    pub fn store_from(&self, offset: u64, from: &[u8]) -> Result<(), AccessError> {
        let _guard = self.borrow_words(offset, from.len())?;
        for (word, first, in_word) in words(offset as usize, from.len()) {
            let new = &from[first..first + in_word.len()];
            // SAFETY: as in `load_into`.
            let word = unsafe { AtomicU64::from_ptr(self.pointer(word as u64)) };
            if let Ok(whole) = new.try_into() {
                word.store(u64::from_ne_bytes(whole), Release);
                continue;
            }
            let replace = |old: u64| {
                let mut bytes = old.to_ne_bytes();
                bytes[in_word.clone()].copy_from_slice(new);
                Some(u64::from_ne_bytes(bytes))
            };
            let replaced = word.try_update(Release, Relaxed, replace);
            debug_assert!(replaced.is_ok(), "the update closure never returns None");
        }
        fence(SeqCst);
        Ok(())
    }

    /// Borrows a byte range rounded out to whole words, because partial words are accessed in full.
    fn borrow_words(&self, offset: u64, length: usize) -> Result<BorrowGuard<'_>, AccessError> {
        let misalignment = offset as usize % WORD;
        let word_count = length.saturating_add(misalignment).div_ceil(WORD);
        let start = offset - misalignment as u64;
        self.try_borrow::<u8>(start, word_count.saturating_mul(WORD), BorrowKind::Copy)
    }
}

/// Splits a byte range into aligned words. Each item holds the word's view offset, the matching
/// index in the caller's buffer, and the covered byte range within the word.
fn words(start: usize, length: usize) -> impl Iterator<Item = (usize, usize, Range<usize>)> {
    let end = start + length;
    let words = (start / WORD * WORD..end).step_by(WORD);
    words.map(move |word| {
        let (first, last) = (word.max(start), (word + WORD).min(end));
        (word, first - start, first - word..last - word)
    })
}
