//! Collects the writes to standard output and standard error in shared memory, in their order.
//!
//! A header of 64-bit words is followed by records: the stream and the length, as
//! 32-bit words, and the bytes. A write that stops opens the buffer for a short time, so an idle
//! program needs no polling.

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use plurix_undo::SharedWords;
use rustix::fs::{MemfdFlags, memfd_create};
use zerocopy::IntoBytes as _;

use crate::error::{Context as _, Result};
use crate::files::FileId;
use crate::tracer::{Events, Host, Tasks};

/// Zero, or a value that identifies the thread that is adding a record.
pub(crate) const LOCK: usize = 0;
/// The offset that follows the last complete record.
pub(crate) const END: usize = 1;
/// The maximum of [`END`], which is zero while the buffer is closed.
pub(crate) const LIMIT: usize = 2;
/// The [keys](FileId::key) of the two streams.
pub(crate) const STREAMS: usize = 3;
/// The offset of the first record, which follows the [mailbox](super::mailbox).
const START: u64 = super::mailbox::OFFSET + super::mailbox::BYTES;
pub(crate) const BYTES: u64 = 4 << 20;
/// Maximum time that output remains in the buffer.
const PERIOD: Duration = Duration::from_millis(10);
/// A buffer that has received this many bytes stays open, and is next drained after a shorter time.
const BULK_BYTES: u64 = 64 << 10;
const BULK_PERIOD: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(in crate::tracer) struct OutputBuffer {
    pub(super) file: File,
    words: SharedWords,
    /// The offset of the first record that the host does not have.
    drained: u64,
    /// The bytes of one record.
    copy: Vec<u8>,
    closes_at: Option<Instant>,
}

impl OutputBuffer {
    pub(super) fn new(streams: &[Option<FileId>]) -> io::Result<Self> {
        let file = File::from(memfd_create("plurix-output", MemfdFlags::CLOEXEC)?);
        file.set_len(BYTES)?;
        let words = SharedWords::map(&file, BYTES as usize / 8)?;
        let keys = streams.iter().flat_map(|it| it.unwrap_or_default().key());
        for (word, key) in words[STREAMS..].iter().zip(keys) {
            word.store(key, Relaxed);
        }
        words[END].store(START, Relaxed);
        Ok(Self {
            file,
            words,
            drained: START,
            copy: vec![0; BYTES as usize],
            closes_at: None,
        })
    }

    /// Releases the lock if its value belongs to a thread that will not continue its call.
    pub(super) fn release(&self, is_abandoned: impl Fn(u64) -> bool) {
        let _ = self.words[LOCK].fetch_update(Release, Relaxed, |it| is_abandoned(it).then_some(0));
    }

    /// Lets the program add records during the next [`PERIOD`].
    pub(in crate::tracer) fn open(&mut self) {
        self.closes_at = Some(Instant::now() + PERIOD);
        self.words[LIMIT].store(BYTES, Relaxed);
    }

    /// Returns the time until [`drain`](Self::drain) is due.
    fn delay(&self) -> Option<Duration> {
        Some(self.closes_at?.saturating_duration_since(Instant::now()))
    }

    /// Passes the records to `host`. Unless a thread is adding one, also closes the buffer if that
    /// is due and the output has slowed down, or if the host is congested.
    fn drain(&mut self, host: &mut dyn Host, is_alone: bool) -> Result<()> {
        let is_due = self.delay() == Some(Duration::ZERO);
        if !is_due && self.words[END].load(Acquire) == START {
            return Ok(());
        }
        let is_bulk = self.end() >= self.drained + BULK_BYTES;
        // The program can add records meanwhile, until the buffer is full.
        while self.end() >= self.drained + BULK_BYTES {
            self.deliver(host, is_alone)?;
        }
        let is_congested = host.is_congested();
        let locked = self.words[LOCK].compare_exchange(0, !0, Acquire, Relaxed);
        let is_locked = locked.is_ok();
        let delivered = self.deliver(host, is_alone);
        if is_congested || (is_due && !is_bulk) {
            self.words[LIMIT].store(0, Relaxed);
            // The thread that holds the lock may still add its record.
            self.closes_at = if is_locked {
                None
            } else {
                Some(Instant::now() + PERIOD)
            };
        } else if is_bulk {
            self.closes_at = Some(Instant::now() + BULK_PERIOD);
        }
        if is_locked {
            self.drained = START;
            self.words[END].store(START, Relaxed);
            self.words[LOCK].store(0, Release);
        }
        delivered
    }

    fn end(&self) -> u64 {
        self.words[END].load(Acquire).min(BYTES)
    }

    /// Passes the new records to `host`.
    fn deliver(&mut self, host: &mut dyn Host, is_alone: bool) -> Result<()> {
        let end = self.end() as usize;
        while (self.drained as usize) < end {
            // A truncated header keeps these invalid values.
            let mut fields = [u32::MAX; 2];
            let start = self.drained as usize + size_of_val(&fields);
            if start <= end {
                self.words
                    .read(self.drained as usize, fields.as_mut_bytes());
            }
            let [stream, length] = fields.map(|it| it as usize);
            if stream > 1 || start + length > end {
                return Err(io::Error::other("it has overwritten the buffer"))
                    .context("read the program's output");
            }
            self.words.read(start, &mut self.copy[..length]);
            self.drained = (start + length) as u64;
            host.write_output(stream, &self.copy[..length], is_alone)?;
        }
        Ok(())
    }
}

impl Events {
    /// Returns the time until [`drain_output`](Self::drain_output) is due.
    pub(in crate::tracer) fn output_delay(&self) -> Option<Duration> {
        self.fast_path.as_ref()?.output.delay()
    }

    /// Passes the buffered output to `host`.
    pub(in crate::tracer) fn drain_output(
        &mut self,
        host: &mut dyn Host,
        tasks: &Tasks,
    ) -> Result<()> {
        match &mut self.fast_path {
            Some(fast_path) => fast_path.output.drain(host, tasks.by_id.len() == 1),
            None => Ok(()),
        }
    }
}
