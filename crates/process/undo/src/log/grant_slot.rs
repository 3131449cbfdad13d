//! One slot of the [grant table](super::grant_table), as the recorder accesses it.
//!
//! A *grant* lets the program's threads write one file on the *fast path*, without a request to the
//! *recorder*, which is this process. [`slot`] describes its words.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use rustix::fs::makedev;

use super::grant_table::slot;
use super::record::{Change, ChangeKind, Event, Head};
use crate::stat::{Time, Version};
use crate::{FileId, Stat};

/// Maximum number of writable ranges in a grant.
pub(crate) const RANGES_MAX: usize = (slot::WORDS - slot::RANGES) / 2;
/// Number of writes under one grant after which their descriptor is pinned. Pinning takes about a
/// millisecond, and lasts for many grants, but also adds a seccomp filter that cannot be removed.
const PIN_WRITES: u64 = 20_000;
/// The value of a lock that this process holds.
pub(super) const RECORDER: u64 = u64::MAX;

/// The value of a lock that is free.
pub(super) const UNLOCKED: u64 = 0;

/// The value of [`slot::MODIFIED`] if the grant has no modification time.
const UNKNOWN_TIME: Time = 0;

/// The indexes of the two words of [`slot::KEY`].
const KEY_INODE: usize = slot::KEY;
const KEY_DEVICE: usize = slot::KEY + 1;

/// The indexes of the two words of [`slot::WRITTEN`].
const WRITTEN_START: usize = slot::WRITTEN;
const WRITTEN_END: usize = slot::WRITTEN + 1;

/// The words of one grant.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Slot<'a>(pub(super) &'a [AtomicU64]);

impl<'a> Slot<'a> {
    pub(crate) fn word(self, index: usize) -> &'a AtomicU64 {
        &self.0[index]
    }

    pub(crate) fn get(self, index: usize) -> u64 {
        self.0[index].load(Acquire)
    }

    pub(crate) fn set(self, index: usize, value: u64) {
        self.0[index].store(value, Release);
    }

    /// Acquires the slot's spinlock, which the program's threads hold during a fast-path write.
    /// Returns `None` if it is still taken after `timeout`.
    pub(crate) fn lock(self, timeout: Duration) -> Option<SlotGuard<'a>> {
        // The clock is read only if the first attempt fails.
        let mut start = None;
        // A taken lock word identifies its holder, which is the recorder here.
        while self
            .word(slot::LOCK)
            .compare_exchange(UNLOCKED, RECORDER, Acquire, Relaxed)
            .is_err()
        {
            if start.get_or_insert_with(Instant::now).elapsed() >= timeout {
                return None;
            }
            std::thread::yield_now();
        }
        Some(SlotGuard { slot: self })
    }

    /// Returns the identity of the file whose grant is in this slot.
    pub(crate) fn file(self) -> FileId {
        // This word has the two 32-bit device numbers, as `statx(2)` stores them.
        let numbers = self.get(KEY_DEVICE);
        let major = numbers as u32;
        let minor = (numbers >> 32) as u32;
        FileId::from_words([
            makedev(major, minor),
            self.get(KEY_INODE),
            self.get(slot::BIRTH),
        ])
    }

    pub(crate) fn belongs_to(self, id: FileId) -> bool {
        [self.get(KEY_INODE), self.get(KEY_DEVICE)] == id.key()
    }

    /// Returns whether a thread has made changes that are not completely recorded.
    pub(crate) fn is_used(self) -> bool {
        self.get(slot::USE) != 0
    }

    pub(crate) fn has_flag(self, flag: u64) -> bool {
        self.get(slot::FLAGS) & flag != 0
    }

    /// Resets the grant after its changes have been recorded.
    pub(crate) fn mark_unused(self) {
        self.set(slot::USE, 0);
    }

    pub(crate) fn is_locked(self) -> bool {
        self.get(slot::LOCK) != UNLOCKED
    }

    /// Returns the file's modification time after the latest write, if the grant has it.
    pub(crate) fn modification_time(self) -> Option<Time> {
        let time = self.get(slot::MODIFIED) as Time;
        (time != UNKNOWN_TIME).then_some(time)
    }

    /// Disables the grant by clearing all its flags. The slot must be locked.
    pub(crate) fn invalidate(self) {
        self.set(slot::FLAGS, 0);
    }

    /// Removes the grant, so that the slot belongs to no file. The slot must be locked.
    pub(crate) fn free(self) {
        self.invalidate();
        self.set(KEY_INODE, 0);
    }

    /// Keeps threads from starting further writes. This needs no lock.
    pub(crate) fn disable(self) {
        self.word(slot::FLAGS).fetch_and(!slot::IS_ENABLED, Relaxed);
    }

    /// Iterates over the byte ranges that the fast path may have written: the granted ranges,
    /// clipped to the span from `WRITTEN_START` to `WRITTEN_END`.
    pub(crate) fn written_ranges(self) -> impl Iterator<Item = Range<u64>> {
        let start = self.get(WRITTEN_START);
        // `WRITTEN_END` is set before the call, and a copy between descriptors may request more
        // bytes than its source has. No write ends beyond the size of the file.
        let end = self.get(WRITTEN_END).min(self.get(slot::NEXT_SIZE));
        // Each granted range takes two words: its start and its end.
        (slot::RANGES..slot::WORDS)
            .step_by(2)
            .map(move |word| self.get(word).max(start)..self.get(word + 1).min(end))
            .filter(|range| !range.is_empty())
    }

    /// Makes the range in [`slot::WRITTEN`] empty.
    pub(crate) fn clear_written(self) {
        self.set(WRITTEN_START, u64::MAX);
        self.set(WRITTEN_END, 0);
    }

    /// Summarizes what the fast path has done under this grant as one unfinished change, for the
    /// log. This needs no lock, so a thread may be writing meanwhile.
    pub(crate) fn change(self) -> Change {
        // The fast path also changes the attributes of new files, which writes no bytes.
        let has_written = self.get(WRITTEN_END) != 0;
        let kind = if !has_written {
            ChangeKind::Attributes
        } else if self.has_flag(slot::APPENDS) {
            // The first bytes of the append are left out, since a thread may be changing them.
            ChangeKind::Append(Head::default())
        } else {
            ChangeKind::Write
        };
        Change {
            kind,
            size: self.get(slot::SIZE),
            next_size: self.get(slot::NEXT_SIZE),
        }
    }

    /// Returns the log events for all that the fast path has done under this grant: the change, and
    /// the resulting size and times if those are known. No thread may be writing.
    pub(crate) fn events(self) -> Vec<Event> {
        // An untracked file is never rolled back, so it needs no events.
        if !self.is_used() || self.has_flag(slot::IS_UNTRACKED) {
            return Vec::new();
        }
        let mut change = self.change();
        let size = change.size;
        let modification_time = self.modification_time();

        // Add the first bytes of the latest append, by which a rollback can find it in the file.
        if let ChangeKind::Append(head) = &mut change.kind {
            *head = self.head_of_latest_append();
        }

        let mut events = vec![Event::Changing(change)];
        if let Some(modified) = modification_time {
            // A write sets the status change time to the same value.
            events.push(Event::Changed(Version {
                size,
                modified,
                changed: modified,
            }));
        }
        events
    }

    /// Returns the first bytes and the offset of the latest append under this grant.
    fn head_of_latest_append(self) -> Head {
        let bytes = (slot::HEAD..slot::RANGES).flat_map(|word| self.get(word).to_le_bytes());
        Head {
            bytes: bytes.take(self.get(slot::HEAD_LENGTH) as usize).collect(),
            offset: self.get(slot::HEAD_OFFSET),
        }
    }
}

/// A slot that this process has locked.
#[derive(Debug)]
pub(crate) struct SlotGuard<'a> {
    pub(crate) slot: Slot<'a>,
}

impl SlotGuard<'_> {
    /// Fills this locked slot with a grant, which lets the program's threads write the `writable`
    /// ranges of a file without a request. `stat` is the file's current metadata, and `flags` are
    /// bits such as `slot::APPENDS`. Only the first `RANGES_MAX` ranges are granted.
    pub(crate) fn issue(&self, stat: &Stat, flags: u64, writable: &[Range<u64>]) {
        let grant = self.slot;
        let [inode, device] = stat.id.key();
        grant.set(KEY_INODE, inode);
        grant.set(KEY_DEVICE, device);
        grant.set(slot::BIRTH, stat.id.birth_word());
        grant.set(slot::SIZE, stat.version.size);
        grant.set(slot::NEXT_SIZE, stat.version.size);

        // The fast path detects other writers by comparing the size and the modification time. An
        // empty file needs no time, because any write to it changes its size.
        let modified = if stat.is_empty() {
            UNKNOWN_TIME
        } else {
            stat.version.modified
        };
        grant.set(slot::MODIFIED, modified as u64);
        grant.set(slot::HEAD_LENGTH, 0);
        grant.set(slot::PIN_COUNTDOWN, PIN_WRITES);
        grant.clear_written();

        // Each range takes two words. Unused ones become empty.
        for index in 0..RANGES_MAX {
            let range = writable.get(index).unwrap_or(&(0..0));
            grant.set(slot::RANGES + 2 * index, range.start);
            grant.set(slot::RANGES + 2 * index + 1, range.end);
        }
        grant.set(slot::FLAGS, flags | slot::IS_ENABLED);
    }
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.slot.set(slot::LOCK, UNLOCKED);
    }
}
