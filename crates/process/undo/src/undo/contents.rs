//! Undoes changes to the contents of regular files. The data of another process stays in place if
//! possible, and is otherwise preserved in a conflict copy.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::OFlags;

use super::Undo;
use crate::access::Inode;
use crate::backups::{Extract, Purpose, has_bytes};
use crate::contents::SEARCH_BYTES;
use crate::error::{Context as _, Result};
use crate::grants::Terms;
use crate::{Change, Record, nfs, sys};

impl Undo<'_> {
    /// Undoes a change to the contents of `inode`. Returns `false` if the record must remain.
    pub(super) fn undo_write(
        &mut self,
        position: u64,
        record: &Record,
        inode: &Inode,
    ) -> Result<bool> {
        let (action, size) = (self.action(&record.file), inode.metadata.len());
        let open = |flags| inode.open(flags).context(&action);
        match &record.change {
            Change::Modified { size: old, time } => {
                let is_later_epoch = |it| self.histories[&it].first_size < position;
                if size < *old && record.inode.is_some_and(is_later_epoch) {
                    // An interrupted rollback may have undone the earlier epoch as well.
                    return Ok(true);
                }
                if !self.restore_size(record, inode, *old)? {
                    return Ok(false);
                }
                // Only the owner may set the time.
                let _ = open(OFlags::WRONLY)?.set_modified(*time);
            }
            Change::Extended { from, to } if size > *from => {
                if size > *to && !self.claim(record, inode)? {
                    return Ok(true);
                }
                self.truncate(record, inode, *from)?;
            }
            Change::Granted(terms) => {
                self.undo_grant(record, inode, terms)?;
                // The older records change the file, which this one would take for foreign data.
                self.files.unsynced.insert(record.file.clone());
                self.batch.push(position);
                self.end_batch()?;
            }
            Change::Appended {
                offset,
                length,
                head,
                crc,
            } if size > *offset => {
                let (file, end) = (open(OFlags::RDONLY)?, offset + length);
                let found = find(&file, *offset, *length as usize, head, *crc).context(&action)?;
                let is_torn = found.is_none() && size <= end && is_torn(&file, *offset, head);
                drop(file);
                if is_torn || ((size != end || found.is_none()) && self.claim(record, inode)?) {
                    self.truncate(record, inode, *offset)?;
                } else if let Some((at, bytes)) = found
                    && !self.shrink(record, inode, at + length, at)?
                {
                    let appends = self.remaining.entry(inode.id()).or_default();
                    appends.push((position, record.file.clone(), bytes));
                    return Ok(false);
                }
            }
            Change::Truncated { from, to } => {
                let own = self.remaining_bytes(inode);
                if size > *to && (size != *from || own > 0) {
                    if size > to + own && !self.claim(record, inode)? {
                        self.files.preserve(self.host, &record.file, inode)?;
                    }
                    self.truncate(record, inode, *to)?;
                }
                // The older records extend the file, which this one would take for foreign data.
                self.files.unsynced.insert(record.file.clone());
                self.batch.push(position);
                self.end_batch()?;
            }
            Change::Overwritten { purpose, .. } | Change::Copied { purpose, .. }
                if *purpose == Purpose::Reserve && self.lost.is_none() => {}
            Change::Overwritten {
                offset,
                bytes,
                purpose,
            } => {
                let file = open(OFlags::RDWR)?;
                if !has_bytes(&file, *offset, bytes)
                    && (*purpose != Purpose::Reserve || self.claim(record, inode)?)
                {
                    self.host.check_lease()?;
                    file.write_all_at(bytes, *offset).context(&action)?;
                }
            }
            Change::Copied { extract, purpose } => {
                self.restore_extract(record, inode, extract, *purpose)?;
            }
            _ => {}
        }
        Ok(true)
    }

    /// Undoes all writes that a grant has permitted, because its table is lost.
    fn undo_grant(&mut self, record: &Record, inode: &Inode, terms: &Terms) -> Result<()> {
        let found = &self.found[&inode.id()];
        let (seconds, fraction) =
            (found.mtime(), found.mtime_nsec()).min((found.ctime(), found.ctime_nsec()));
        let is_late =
            i128::from(seconds) * 1_000_000_000 + i128::from(fraction) > terms.deadline.into();
        let has_grown = inode.metadata.len() > terms.size;
        if is_late && (has_grown || terms.ahead.is_some()) && !self.claim(record, inode)? {
            self.files.preserve(self.host, &record.file, inode)?;
        } else if !self.claimed.contains(&inode.id()) && (self.lost.is_none() || record.is_shared) {
            let file = (&record.file, inode);
            if has_grown {
                let grown = terms.size..u64::MAX;
                self.files.quarantine(self.host, file, grown)?;
            }
            if let Some(extract) = &terms.ahead {
                let backup = extract.open(&self.files.root)?;
                let current = inode.open(OFlags::RDONLY);
                let span = current.and_then(|it| extract.changed_span(&backup, &it));
                if let Some(span) = span.context(self.action(&record.file))? {
                    self.files.quarantine(self.host, file, span)?;
                }
            }
        }
        if let Some(extract) = &terms.ahead {
            self.restore_extract(record, inode, extract, Purpose::Write)?;
        }
        match has_grown {
            true => self.truncate(record, inode, terms.size),
            false => Ok(()),
        }
    }

    fn restore_extract(
        &mut self,
        record: &Record,
        inode: &Inode,
        extract: &Extract,
        purpose: Purpose,
    ) -> Result<()> {
        let (action, backup) = (self.action(&record.file), extract.open(&self.files.root)?);
        let file = inode.open(OFlags::RDWR).context(&action)?;
        for chunk in extract.differences(&backup, &file) {
            let (offset, bytes) = chunk.context(&action)?;
            if purpose != Purpose::Reserve || self.claim(record, inode)? {
                self.host.check_lease()?;
                file.write_all_at(&bytes, offset).context(&action)?;
            }
        }
        Ok(())
    }

    /// Returns the number of bytes that the program has appended, and that remain in the file.
    fn remaining_bytes(&self, inode: &Inode) -> u64 {
        let appends = self.remaining.get(&inode.id()).into_iter().flatten();
        appends.map(|it| it.2.len() as u64).sum()
    }

    /// Truncates a file, including the appends that could not be removed one by one.
    fn truncate(&mut self, record: &Record, inode: &Inode, size: u64) -> Result<()> {
        let appends = self.remaining.remove(&inode.id()).into_iter().flatten();
        self.batch.extend(appends.map(|it| it.0));
        let action = self.action(&record.file);
        let file = inode.open(OFlags::WRONLY).context(&action)?;
        // Opening can take longer than the lease lasts.
        self.host.check_lease()?;
        file.set_len(size).context(action)
    }

    /// Ensures that a file whose recorded writes are undone has its `old` size. Returns `false` if
    /// another process prevents that.
    pub(super) fn restore_size(
        &mut self,
        record: &Record,
        inode: &Inode,
        old: u64,
    ) -> Result<bool> {
        let size = inode.metadata.len();
        if size != old + self.remaining_bytes(inode) {
            if size > old && self.claim(record, inode)? {
                return self.truncate(record, inode, old).map(|()| true);
            }
            let start = record.inode.map_or(0, |it| self.histories[&it].size_max);
            let foreign = (record.file.clone(), start);
            self.files.foreign.insert(inode.id(), foreign);
        }
        Ok(size == old)
    }

    /// Truncates a file from `size` to `new_size` bytes. Returns `false` instead if it has another
    /// size, or if another process may be about to append to it.
    pub(super) fn shrink(
        &mut self,
        record: &Record,
        inode: &Inode,
        size: u64,
        new_size: u64,
    ) -> Result<bool> {
        let action = self.action(&record.file);
        let open = |flags| inode.open(flags).context(&action);
        let is_contended =
            |lease: io::Result<()>| lease.is_err_and(|it| it.kind() == ErrorKind::WouldBlock);
        let mut file = open(OFlags::WRONLY)?;
        if nfs::is_remote(&file) {
            // Writers on other clients show only through their data.
            if record.is_shared {
                return Ok(false);
            }
        } else if is_contended(sys::lease(&file, true)) {
            // An exclusive lease delays other processes that open the file. It is also refused if
            // the file has readers, which are harmless.
            drop(file);
            if is_contended(sys::lease(&open(OFlags::RDONLY)?, false)) {
                return Ok(false);
            }
            file = open(OFlags::WRONLY)?;
        }
        self.host.check_lease()?;
        if file.metadata().context(&action)?.len() != size {
            return Ok(false);
        }
        file.set_len(new_size).context(&action).map(|()| true)
    }
}

/// Returns whether the end of a file, from `offset` on, is an incomplete write that starts with
/// `head`. Pages that a failed host had not written back are missing, or read as zeros.
fn is_torn(file: &File, offset: u64, head: &[u8]) -> bool {
    let mut bytes = vec![0; head.len()];
    let is_explained = |(now, old): (&u8, &u8)| now == old || *now == 0;
    file.read_at(&mut bytes, offset).is_ok() && bytes.iter().zip(head).all(is_explained)
}

/// Searches a file for appended bytes, from `offset` on. Returns their position and contents.
fn find(
    file: &File,
    offset: u64,
    length: usize,
    head: &[u8],
    crc: u32,
) -> io::Result<Option<(u64, Vec<u8>)>> {
    let available = file.metadata()?.len().saturating_sub(offset);
    for slack in [0, SEARCH_BYTES] {
        let mut window = vec![0; available.min(length as u64 + slack) as usize];
        file.read_exact_at(&mut window, offset)?;
        let mut start = 0;
        while let Some(found) = memchr::memmem::find(&window[start..], head) {
            start += found;
            if let Some(bytes) = window.get(start..start + length)
                && crc32fast::hash(bytes) == crc
            {
                return Ok(Some((offset + start as u64, bytes.to_vec())));
            }
            start += 1;
        }
    }
    Ok(None)
}
