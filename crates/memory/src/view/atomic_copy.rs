//! Copies out of and into a view whose bytes others may change at the same time, where the consistency model of their
//! pages allows that. All of them touch whole aligned words, so that no two accesses that race have different sizes.

#![allow(unsafe_code)]

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, fence};

use super::ViewHandle;
use crate::AccessError;
use crate::borrows::{BorrowGuard, BorrowKind};

const WORD: usize = size_of::<u64>();

impl ViewHandle {
    /// Copies the bytes from `offset` into `into`. Each word is as some store has left it, and none is older than one
    /// that was copied before it.
    ///
    /// # Errors
    /// [`AccessError::AlreadyBorrowed`] if somebody of this station has a slice or a cell of the words that these bytes are in.
    pub fn load_into(&self, offset: u64, into: &mut [u8]) -> Result<(), AccessError> {
        let _guard = self.borrow_words(offset, into.len())?;
        for (word, first, in_word) in words(offset as usize, into.len()) {
            // SAFETY: the word lies in the view, which is made of whole pages, and is aligned; all that this station
            // does there at the same time is done by atomics of the same size, as the loan says.
            let word = unsafe { AtomicU64::from_ptr(self.pointer(word as u64)) };
            let bytes = word.load(Acquire).to_ne_bytes();
            into[first..first + in_word.len()].copy_from_slice(&bytes[in_word]);
        }
        Ok(())
    }

    /// Copies `from` to the bytes from `offset` on, in ascending order. What this worker loads afterwards, it loads after
    /// that.
    ///
    /// # Errors
    /// As [`load_into`](Self::load_into).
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
            let replaced = word.fetch_update(Release, Relaxed, replace);
            debug_assert!(replaced.is_ok(), "it always has something new");
        }
        fence(SeqCst);
        Ok(())
    }

    /// Lends the whole words that some bytes touch: their other bytes are loaded and stored as well.
    fn borrow_words(&self, offset: u64, length: usize) -> Result<BorrowGuard<'_>, AccessError> {
        let misalignment = offset as usize % WORD;
        let word_count = length.saturating_add(misalignment).div_ceil(WORD);
        self.try_borrow::<u8>(
            offset - misalignment as u64,
            word_count.saturating_mul(WORD),
            BorrowKind::Copy,
        )
    }
}

/// The aligned words that some bytes touch: where each begins, which of the bytes are the first in it, and where in it
/// they are.
fn words(
    start: usize,
    length: usize,
) -> impl Iterator<Item = (usize, usize, std::ops::Range<usize>)> {
    let end = start + length;
    let words = (start / WORD * WORD..end).step_by(WORD);
    words.map(move |word| {
        let (first, last) = (word.max(start), (word + WORD).min(end));
        (word, first - start, first - word..last - word)
    })
}
