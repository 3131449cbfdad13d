//! Collects the writes to standard output and standard error in shared memory, in their order.
//!
//! A header of 64-bit words is followed by records: the stream and the length, as
//! 32-bit words, and the bytes. A write that stops opens the buffer for a short time, so an idle
//! program needs no polling.
//!
//! While the buffer is *open*, code that is injected into the program appends records under the
//! `LOCK`, without a ptrace stop, and the tracer *drains* them at each `deadline`. While it is
//! *closed*, each write stops. The `Host` receives the output, and is *congested* if it lags
//! behind. `Writers` tells it whether several threads may have written, in a varying order.

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use plurix_undo::SharedWords;
use rustix::fs::{MemfdFlags, memfd_create};
use zerocopy::IntoBytes as _;

use crate::error::{Context as _, Result};
use crate::files::FileId;
use crate::tracer::{Host, Writers};

/// Zero, or a value that identifies the thread that is adding a record.
pub(crate) const LOCK: usize = 0;
/// The value of [`LOCK`] while the tracer resets the buffer.
const LOCKED_BY_TRACER: u64 = u64::MAX;
/// The offset that follows the last complete record.
pub(crate) const END: usize = 1;
/// The maximum of [`END`], which is zero while the buffer is closed.
pub(crate) const LIMIT: usize = 2;
/// The [keys](FileId::key) of the two streams.
pub(crate) const STREAMS: usize = 3;
/// The offset of the first record, which follows the [mailbox](super::mailbox).
const START: u64 = super::mailbox::OFFSET + super::mailbox::BYTES;
pub(crate) const BYTES: u64 = 4 << 20;
/// The size of a record's header.
const HEADER_BYTES: usize = size_of::<[u32; 2]>();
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
    delivered_end: u64,
    /// Holds the bytes of one record. It has the size of the longest so far.
    scratch: Vec<u8>,
    deadline: Option<Instant>,
}

impl OutputBuffer {
    /// Creates the shared-memory buffer in which the program's threads leave their output, so that
    /// writing it needs no ptrace stop. The buffer is empty, and closed until `open` is called.
    ///
    /// `streams` identifies standard output and standard error, if they are relayed.
    pub(super) fn new(streams: &[Option<FileId>]) -> io::Result<Self> {
        let file = File::from(memfd_create("plurix-output", MemfdFlags::CLOEXEC)?);
        file.set_len(BYTES)?;
        let words = SharedWords::map(&file, BYTES as usize / 8)?;

        // Publish the streams' identities, by which the injected code recognizes writes to them.
        let keys = streams.iter().flat_map(|it| it.unwrap_or_default().key());
        for (word, key) in words[STREAMS..].iter().zip(keys) {
            word.store(key, Relaxed);
        }
        words[END].store(START, Relaxed);
        Ok(Self {
            file,
            words,
            delivered_end: START,
            scratch: Vec::new(),
            deadline: None,
        })
    }

    /// Releases the lock if its value belongs to a thread that will not continue its call.
    pub(super) fn release(&self, is_abandoned: impl Fn(u64) -> bool) {
        let _ = self.words[LOCK].try_update(Release, Relaxed, |it| is_abandoned(it).then_some(0));
    }

    /// Lets the program add records during the next [`PERIOD`].
    pub(in crate::tracer) fn open(&mut self) {
        self.schedule_drain(PERIOD);
        self.words[LIMIT].store(BYTES, Relaxed);
    }

    /// Returns the time until [`drain`](Self::drain) is due.
    pub(in crate::tracer) fn delay(&self) -> Option<Duration> {
        Some(self.deadline?.saturating_duration_since(Instant::now()))
    }

    /// Passes the buffered output to `host`, decides whether the buffer stays open, and rewinds the
    /// buffer to its start unless a writer holds the lock.
    ///
    /// An open buffer needs periodic drains, so it stays open past its deadline only while much
    /// output arrives. It is also closed if the host is congested, so that the writers must wait.
    pub(in crate::tracer) fn drain(&mut self, host: &mut dyn Host, writers: Writers) -> Result<()> {
        let is_past_deadline = self.delay() == Some(Duration::ZERO);
        let is_empty = || self.words[END].load(Acquire) == START;
        if !is_past_deadline && is_empty() {
            return Ok(());
        }

        // Deliver large amounts without the lock, so that the program can keep adding records.
        let had_much_output = self.has_much_output();
        while self.has_much_output() {
            self.deliver(host, writers)?;
        }
        let is_congested = host.is_congested();

        // Deliver the rest. If a thread holds the lock, a later drain must rewind the buffer.
        let has_lock = self.try_lock();
        // An error is returned only at the end, after the lock has been released.
        let delivered = self.deliver(host, writers);

        let has_expired = is_past_deadline && !had_much_output;
        if is_congested || has_expired {
            self.close();
            if !has_lock {
                // The thread that holds the lock may still add its record.
                self.schedule_drain(PERIOD);
            }
        } else if had_much_output {
            self.schedule_drain(BULK_PERIOD);
        }

        if has_lock {
            self.rewind_and_unlock();
        }
        delivered
    }

    fn schedule_drain(&mut self, delay: Duration) {
        self.deadline = Some(Instant::now() + delay);
    }

    /// Locks out the program's threads, unless one of them is adding a record.
    fn try_lock(&self) -> bool {
        self.words[LOCK]
            .compare_exchange(0, LOCKED_BY_TRACER, Acquire, Relaxed)
            .is_ok()
    }

    /// Discards all records, and releases the lock, which the tracer must hold.
    fn rewind_and_unlock(&mut self) {
        self.delivered_end = START;
        self.words[END].store(START, Relaxed);
        self.words[LOCK].store(0, Release);
    }

    /// Makes each write stop for the tracer again.
    fn close(&mut self) {
        // With a limit of zero, no record fits.
        self.words[LIMIT].store(0, Relaxed);
        self.deadline = None;
    }

    fn has_much_output(&self) -> bool {
        self.end() >= self.delivered_end + BULK_BYTES
    }

    fn end(&self) -> u64 {
        self.words[END].load(Acquire).min(BYTES)
    }

    /// Passes the records that the program has added to the shared buffer since the last call to
    /// `host`. Each record has a header with the stream (0 for standard output, 1 for standard
    /// error) and the length, followed by the bytes.
    fn deliver(&mut self, host: &mut dyn Host, writers: Writers) -> Result<()> {
        let end = self.end() as usize;
        while (self.delivered_end as usize) < end {
            let record_start = self.delivered_end as usize;
            let Some((stream, length)) = self.read_header(record_start, end) else {
                return Err(io::Error::other("it has overwritten the buffer"))
                    .context("read the program's output");
            };

            // Copy the bytes out of the shared memory, where the program could still change them.
            let bytes_start = record_start + HEADER_BYTES;
            self.scratch.resize(self.scratch.len().max(length), 0);
            self.words.read(bytes_start, &mut self.scratch[..length]);
            self.delivered_end = (bytes_start + length) as u64;
            host.write_output(stream, &self.scratch[..length], writers)?;
        }
        Ok(())
    }

    /// Returns the stream and the length of the record at the offset `record_start`, or `None` if
    /// the record names no valid stream or extends beyond the offset `end`. The program can write
    /// anywhere in the buffer, so the header cannot be trusted.
    fn read_header(&mut self, record_start: usize, end: usize) -> Option<(usize, usize)> {
        let bytes_start = record_start + HEADER_BYTES;
        if bytes_start > end {
            return None;
        }
        let mut header = [0_u32; 2];
        self.words.read(record_start, header.as_mut_bytes());
        let [stream, length] = header.map(|it| it as usize);
        (stream <= 1 && bytes_start + length <= end).then_some((stream, length))
    }
}
