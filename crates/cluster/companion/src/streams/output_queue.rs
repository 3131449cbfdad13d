//! Publishes the program's standard output and standard error in the heap, exactly once.
//!
//! A checkpoint records how many bytes of each stream the program has written, and contains those
//! that are not published yet. After a rollback, the published bytes beyond that point are passed
//! to a [`Replay`] filter.

use std::collections::VecDeque;
use std::mem::take;

use bytes::{Bytes, BytesMut};
use plurix_checkpointer::{Diverged, Replay, Result};
use plurix_jobs::unmodified::{UnmodifiedState, tag};
use serde::{Deserialize, Serialize};

use crate::file_settings::{STDERR, STDOUT};
use crate::job_heap::JobHeap;
use crate::{CompanionError, host_error, lock};

/// Maximum size of an entry in the heap.
pub(crate) const ENTRY_BYTES: usize = 1 << 20;
/// The approximate space that an entry takes in a commit, in addition to its bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Maximum number of bytes that share a sync of the spool.
const BATCH_BYTES: usize = 8 << 20;
/// A write of a multiple of this size is assumed to flush a full stdio buffer.
const BUFFER_BYTES: usize = 1024;
pub(crate) const HOLD_OUTPUT_REMEDY: &str =
    "use --hold-output for a program whose output is not reproducible";

/// The output of a job, as far as it is not in the heap yet. It is part of each checkpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Output {
    streams: [Stream; 2],
    /// The unpublished entries. Each starts with its [`tag`], which for a stream is its index.
    queue: VecDeque<Bytes>,
    /// The entry that follows those, and that can still grow. It may be empty.
    open: BytesMut,
    /// Number of bytes of the two streams that may be published, if the rest is held back.
    released: Option<[u64; 2]>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Stream {
    /// Number of bytes that are published or queued.
    accepted: u64,
    /// Number of bytes that have left the queue.
    dequeued: u64,
    replay: Replay,
    /// The end of a full stdio buffer. It waits for the rest of its line, so that a [`Replay`] can
    /// compare whole lines.
    partial_line: Vec<u8>,
    /// Set if the order of the lines may differ between two executions.
    is_concurrent: bool,
}

impl Output {
    /// Reconciles the output state of a checkpoint, or of a new program, with the heap, which may
    /// have output that was published later. Those bytes are dropped from the queue, or are
    /// filtered out when the program prints them again, so that the user sees everything once.
    pub(crate) fn resume(mut self, heap: &JobHeap) -> Result<Self> {
        let job = heap.state()?;
        self.drop_published(job.output_bytes);
        self.expect_repetition(heap, &job)?;
        for (index, stream) in self.streams.iter_mut().enumerate() {
            stream.accepted = stream.accepted.max(job.output_bytes[index]);
            stream.dequeued = job.output_bytes[index];
            stream.is_concurrent |= job.is_concurrent[index] != 0;
        }
        // Nothing is held back until the caller asks for that again.
        self.released = None;
        Ok(self)
    }

    /// Holds all further output back until it is [released](Self::release).
    pub(crate) fn hold(&mut self) {
        self.released = Some(self.accepted());
    }

    /// Removes from a restored queue what was published after its checkpoint, so that it does not
    /// appear twice. `published` is the number of bytes of each stream that the heap has. Queued
    /// messages from Plurix are removed as well.
    fn drop_published(&mut self, published: [u64; 2]) {
        self.seal();
        for entry in &mut self.queue {
            // An entry's first byte is its tag: the index of a stream, or a higher value for a
            // message.
            let index = usize::from(entry[0]);
            if let Some(stream) = self.streams.get_mut(index) {
                let duplicates = published[index].saturating_sub(stream.dequeued);
                let count = (entry.len() - 1).min(duplicates as usize);
                stream.dequeued += count as u64;
                *entry = skip(entry, count);
            }
        }
        self.queue
            .retain(|entry| entry.len() > 1 && entry[0] <= tag::STDERR);
    }

    /// Passes the bytes that the program has printed after the restored checkpoint to each stream's
    /// replay filter. The program will print them again, and the filter then drops them.
    fn expect_repetition(&mut self, heap: &JobHeap, job: &UnmodifiedState) -> Result<()> {
        // The number of such bytes per stream. They are the last in the job's output journal, which
        // is therefore read backwards.
        let mut missing = [STDOUT, STDERR].map(|index| {
            job.output_bytes[index].saturating_sub(self.streams[index].accepted) as usize
        });
        let mut end = job.output.end;
        let mut repeated = Vec::new();
        while missing != [0, 0] {
            let last = heap.transaction(|tx, job| job.output.last(tx, 0..end))?;
            let (position, mut entry) =
                last.ok_or_else(|| host_error(CompanionError::Lost("the job's output")))?;
            // An entry's first byte is its tag. Messages from Plurix have no stream, and are
            // skipped.
            let index = usize::from(entry[0]);
            if let Some(missing) = missing.get_mut(index) {
                // Take the missing bytes from the end of the entry, but never its tag.
                let tail = entry.split_off(entry.len().saturating_sub(*missing).max(1));
                *missing -= tail.len();
                repeated.push((index, tail));
            }
            end = position;
        }
        for (index, bytes) in repeated.into_iter().rev() {
            self.streams[index].replay.expect(&bytes);
        }
        Ok(())
    }

    /// Returns the number of bytes of each stream so far.
    pub(crate) fn accepted(&self) -> [u64; 2] {
        self.streams.each_ref().map(|it| it.accepted)
    }

    /// Returns the number of unpublished bytes.
    pub(crate) fn queued(&self) -> u64 {
        let unpublished = self.streams.iter().map(|it| it.accepted - it.dequeued);
        unpublished.sum()
    }

    /// Returns whether all output is in the heap.
    pub(crate) fn is_published(&self) -> bool {
        self.queue.is_empty() && self.open.is_empty()
    }

    /// Returns whether output is held back until a checkpoint contains it.
    pub(crate) fn is_held(&self) -> bool {
        self.released.is_some()
    }

    /// Allows the held output up to the given [`accepted`](Self::accepted) counts to be published.
    pub(crate) fn release(&mut self, accepted: [u64; 2]) {
        if let Some(released) = &mut self.released {
            *released = [STDOUT, STDERR].map(|index| released[index].max(accepted[index]));
        }
    }

    /// Records that stream `index` is written while the job has several threads, so that the order
    /// of its lines may differ between executions. Even a single writer may print the results of
    /// other threads as they arrive.
    pub(crate) fn mark_concurrent(&mut self, index: usize) {
        self.streams[index].is_concurrent = true;
    }

    /// Queues `bytes` that the program has written to stream `index`. After a rollback, the replay
    /// filter drops what the program had already printed before.
    pub(crate) fn write(&mut self, index: usize, bytes: &[u8]) -> Result<()> {
        let stream = &mut self.streams[index];
        // The filter compares whole lines, so a line that a full stdio buffer has split waits for
        // the next write.
        let (lines, partial) = split_partial_line(bytes);
        let earlier_partial = std::mem::replace(&mut stream.partial_line, partial.to_vec());
        if stream.replay.is_idle() {
            self.push(index, &earlier_partial);
            self.push(index, lines);
            return Ok(());
        }
        self.push_filtered(index, |replay, is_ordered, output| {
            replay.filter(&earlier_partial, is_ordered, output)?;
            replay.filter(lines, is_ordered, output)
        })
    }

    /// Queues the incomplete last lines of a program that has ended, and whatever the replay
    /// filters still hold. Also releases the output that was waiting for a checkpoint. Fails if a
    /// restored program's output has diverged from what it had printed before.
    pub(crate) fn finish(&mut self) -> Result<()> {
        self.released = None;
        for index in [STDOUT, STDERR] {
            let rest = take(&mut self.streams[index].partial_line);
            self.push_filtered(index, |replay, is_ordered, output| {
                replay.filter(&rest, is_ordered, output)?;
                replay.finish(output)
            })?;
        }
        Ok(())
    }

    /// Runs `apply` on the replay filter of stream `index`, which drops output that a restored
    /// program repeats, and queues the bytes that pass. Warns if the repeated text has differed.
    ///
    /// `apply` gets the filter, whether the stream's lines have a reproducible order, and the
    /// buffer for the bytes that pass.
    fn push_filtered(
        &mut self,
        index: usize,
        apply: impl FnOnce(&mut Replay, bool, &mut Vec<u8>) -> Result<(), Diverged>,
    ) -> Result<()> {
        let stream = &mut self.streams[index];
        let mut new = Vec::new();
        apply(&mut stream.replay, !stream.is_concurrent, &mut new).map_err(host_error)?;
        // Warn only for standard output. Standard error usually has timings, which always differ.
        if stream.replay.take_difference() && index == STDOUT {
            let text = format!(
                "plurix: warning: the program has repeated some of its output with different \
                 text; the earlier text stands, and lines that differ only in numbers or in their \
                 order are not printed again; {HOLD_OUTPUT_REMEDY}\n"
            );
            self.push(tag::WARNING.into(), text.as_bytes());
        }
        self.push(index, &new);
        Ok(())
    }

    /// Queues `bytes` for publication. `tag` is the index of their stream, or marks a message from
    /// Plurix. Consecutive writes with the same tag are merged in the `open` entry, whose first
    /// byte is that tag, until it reaches `ENTRY_BYTES`.
    fn push(&mut self, tag: usize, bytes: &[u8]) {
        if let Some(stream) = self.streams.get_mut(tag) {
            stream.accepted += bytes.len() as u64;
        }
        for part in bytes.chunks(ENTRY_BYTES) {
            let has_same_tag = self.open.first() == Some(&(tag as u8));
            if !has_same_tag || self.open.len() + part.len() > ENTRY_BYTES {
                self.seal();
                self.open.extend_from_slice(&[tag as u8]);
            } else if self.open.len() > ENTRY_BYTES / 16 {
                // This looks like bulk output. Reserve a full entry now, to avoid copying on
                // growth.
                self.open.reserve(ENTRY_BYTES - self.open.len());
            }
            self.open.extend_from_slice(part);
        }
    }

    /// Moves the open entry to the queue.
    fn seal(&mut self) {
        if !self.open.is_empty() {
            self.queue.push_back(take(&mut self.open).freeze());
        }
    }

    /// Returns the next entries to publish, up to about `bytes_max`, and leaves them in the queue
    /// for `consume`. An entry is a tag byte followed by text. Output that waits for a checkpoint
    /// is left out, so the last entry may be partial.
    fn peek(&mut self, bytes_max: usize) -> Vec<Bytes> {
        // The bytes that each stream may still publish. There is no limit unless output is held.
        let released = self.released.unwrap_or([u64::MAX; 2]);
        let mut allowed = [STDOUT, STDERR]
            .map(|index| released[index].saturating_sub(self.streams[index].dequeued));
        // Queue the entry that is still growing, so that small writes appear promptly. During bulk
        // output, let it fill up instead.
        let is_bulk = self
            .queue
            .back()
            .is_some_and(|last| last.len() >= ENTRY_BYTES / 2);
        if !is_bulk && allowed != [0, 0] {
            self.seal();
        }

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for entry in &self.queue {
            let text_length = entry.len() as u64 - 1;
            let mut length = text_length;
            if let Some(allowed) = allowed.get_mut(usize::from(entry[0])) {
                length = length.min(*allowed);
                *allowed -= length;
            }
            if length > 0 {
                // The inclusive range covers the tag and `length` bytes of text.
                batch.push(entry.slice(..=length as usize));
            }
            batch_bytes += entry.len() + ENTRY_OVERHEAD_BYTES;
            if length < text_length || batch_bytes > bytes_max {
                break;
            }
        }
        batch
    }

    /// Removes a `batch` that [`peek`](Self::peek) has returned from the queue, once it is
    /// published. Each entry is a tag byte, which selects the stream, followed by text.
    fn consume(&mut self, batch: &[Bytes]) {
        for published in batch {
            if let Some(stream) = self.streams.get_mut(usize::from(published[0])) {
                stream.dequeued += published.len() as u64 - 1;
            }
            if let Some(entry) = self.queue.pop_front()
                && entry.len() > published.len()
            {
                // Only the start of this entry was published, so requeue the rest.
                self.queue.push_front(skip(&entry, published.len() - 1));
            }
        }
    }
}

/// Returns `entry` without the first `count` bytes after its tag.
fn skip(entry: &[u8], count: usize) -> Bytes {
    [&entry[..1], &entry[1 + count..]].concat().into()
}

/// If `bytes` look like a full stdio buffer of text, splits off their incomplete last line.
/// Otherwise the second part is empty.
fn split_partial_line(bytes: &[u8]) -> (&[u8], &[u8]) {
    let last_block = bytes.rchunks(BUFFER_BYTES).next();
    let is_text_buffer =
        bytes.len().is_multiple_of(BUFFER_BYTES) && last_block.is_some_and(Replay::is_text);
    if is_text_buffer && let Some(newline) = bytes.iter().rposition(|byte| *byte == b'\n') {
        return bytes.split_at(newline + 1);
    }
    (bytes, &[])
}

/// Moves the next batch of the program's `output` from its queue to the job's journal in the heap.
/// Returns whether more is queued, so that the caller should repeat this without a delay. Only one
/// thread may call this at a time.
pub(crate) fn publish(output: &std::sync::Mutex<Output>, heap: &JobHeap) -> Result<bool> {
    // The spool is a set of files that keeps large entries out of the heap. If writing to it needs
    // a sync, a larger batch shares that cost.
    let mut spool = heap.transaction(|tx, job| job.spool_of(tx, &job.output))?;
    let bytes_max = if spool.is_synced() {
        BATCH_BYTES
    } else {
        ENTRY_BYTES
    };
    let (batch, is_concurrent) = {
        let mut output = lock(output);
        let is_concurrent = output
            .streams
            .each_ref()
            .map(|stream| stream.is_concurrent.into());
        (output.peek(bytes_max), is_concurrent)
    };
    if batch.is_empty() {
        return Ok(false);
    }

    let staged = spool.stage(batch.iter().map(|entry| &entry[..]));
    // Entries that the spool has not taken go into the commit, whose size is limited, so the batch
    // may need several transactions.
    let mut published = 0;
    while published < batch.len() {
        published += heap.update(|tx, job| {
            // A restored program needs to know whether each stream's lines can come in another
            // order.
            job.is_concurrent = is_concurrent;
            let mut count = 0;
            let mut commit_bytes = 0;
            for (entry, staged) in batch.iter().zip(&staged).skip(published) {
                job.output.push_staged(tx, staged)?;
                // The first byte is the tag, which selects the stream and is not counted.
                if let Some(stream_bytes) = job.output_bytes.get_mut(usize::from(entry[0])) {
                    *stream_bytes += entry.len() as u64 - 1;
                }
                count += 1;
                commit_bytes += entry.len() + ENTRY_OVERHEAD_BYTES;
                if commit_bytes > ENTRY_BYTES {
                    break;
                }
            }
            Ok(count)
        })?;
    }

    let mut output = lock(output);
    output.consume(&batch);
    // Ignore the entry that is still growing, so that small writes accumulate in it.
    Ok(!output.queue.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_from_another_process_are_not_mistaken_for_timings() {
        let mut output = Output::default();
        output.streams[0].replay.expect(b"1 1\n1 2\n");
        for line in ["2 1\n", "2 2\n", "1 1\n", "1 2\n"] {
            output.mark_concurrent(0);
            output.write(0, line.as_bytes()).unwrap();
        }
        assert_eq!(output.peek(ENTRY_BYTES).last().unwrap(), "\x002 1\n2 2\n");
    }
}
