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
    /// Reconciles the output of a checkpoint, or of a new program, with what the heap already has.
    pub(crate) fn resume(mut self, heap: &JobHeap) -> Result<Self> {
        let job = heap.state()?;
        self.drop_published(job.output_bytes);
        self.expect_repetition(heap, &job)?;
        for (index, stream) in self.streams.iter_mut().enumerate() {
            stream.accepted = stream.accepted.max(job.output_bytes[index]);
            stream.dequeued = job.output_bytes[index];
            stream.is_concurrent |= job.is_concurrent[index] != 0;
        }
        self.released = None;
        Ok(self)
    }

    /// Holds all further output back until it is [released](Self::release).
    pub(crate) fn hold(&mut self) {
        self.released = Some(self.accepted());
    }

    /// Removes the queued messages, and the queued bytes that were published after the checkpoint.
    /// `published` is the number of bytes of each stream that the heap has.
    fn drop_published(&mut self, published: [u64; 2]) {
        self.seal();
        for entry in &mut self.queue {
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

    /// Passes the output that the program has printed after the checkpoint to the replay filters,
    /// because the program will print it again. The journal is read backwards from its end.
    fn expect_repetition(&mut self, heap: &JobHeap, job: &UnmodifiedState) -> Result<()> {
        let mut missing = [STDOUT, STDERR].map(|index| {
            job.output_bytes[index].saturating_sub(self.streams[index].accepted) as usize
        });
        let mut end = job.output.end;
        let mut repeated = Vec::new();
        while missing != [0, 0] {
            let last = heap.transaction(|tx, job| job.output.last(tx, 0..end))?;
            let (position, mut entry) =
                last.ok_or_else(|| host_error(CompanionError::Lost("the job's output")))?;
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

    /// Queues what the program has written to stream `index`, unless it has written it before. The
    /// writer `is_alone` if the job has no other thread.
    pub(crate) fn write(&mut self, index: usize, bytes: &[u8], is_alone: bool) -> Result<()> {
        let stream = &mut self.streams[index];
        // Even a single writer may print the results of other threads as they arrive.
        stream.is_concurrent |= !is_alone;
        let (lines, partial) = split_partial_line(bytes);
        let earlier = std::mem::replace(&mut stream.partial_line, partial.to_vec());
        if stream.replay.is_idle() {
            self.push(index, &earlier);
            self.push(index, lines);
            return Ok(());
        }
        self.push_filtered(index, |replay, is_ordered, output| {
            replay.filter(&earlier, is_ordered, output)?;
            replay.filter(lines, is_ordered, output)
        })
    }

    /// Queues the remaining output of a program that has ended, and releases everything.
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

    /// Queues the new output that `apply` gets from the replay filter of stream `index`, and warns
    /// if repeated output has differed. The flag for `apply` is set if the lines have a fixed
    /// order.
    fn push_filtered(
        &mut self,
        index: usize,
        apply: impl FnOnce(&mut Replay, bool, &mut Vec<u8>) -> Result<(), Diverged>,
    ) -> Result<()> {
        let stream = &mut self.streams[index];
        let mut new = Vec::new();
        apply(&mut stream.replay, !stream.is_concurrent, &mut new).map_err(host_error)?;
        // Standard error usually has timings, which always differ.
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

    /// Queues `bytes` under a tag, which for a stream is its index.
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
                // Repeated growth would copy bulk output once more.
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

    /// Returns the next entries that may be published, up to about `bytes_max`. The last one is
    /// partial if the rest of it is held back.
    fn peek(&mut self, bytes_max: usize) -> Vec<Bytes> {
        let released = self.released.unwrap_or([u64::MAX; 2]);
        let mut allowed = [STDOUT, STDERR]
            .map(|index| released[index].saturating_sub(self.streams[index].dequeued));
        // During bulk output, the open entry stays open until it is full.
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
                batch.push(entry.slice(..=length as usize));
            }
            batch_bytes += entry.len() + ENTRY_OVERHEAD_BYTES;
            if length < text_length || batch_bytes > bytes_max {
                break;
            }
        }
        batch
    }

    /// Removes the entries that [`peek`](Self::peek) has returned. The last one may be partial.
    fn consume(&mut self, batch: &[Bytes]) {
        for published in batch {
            if let Some(stream) = self.streams.get_mut(usize::from(published[0])) {
                stream.dequeued += published.len() as u64 - 1;
            }
            if let Some(entry) = self.queue.pop_front()
                && entry.len() > published.len()
            {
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

/// Moves the next released entries of `output` to the heap. Returns whether it should be called
/// again without a delay. Only one thread may call this at a time.
pub(crate) fn publish(output: &std::sync::Mutex<Output>, heap: &JobHeap) -> Result<bool> {
    let mut spool = heap.transaction(|tx, job| job.spool_of(tx, &job.output))?;
    let bytes_max = if spool.is_synced() {
        BATCH_BYTES
    } else {
        ENTRY_BYTES
    };
    let (batch, is_concurrent) = {
        let mut output = lock(output);
        let is_concurrent = output.streams.each_ref().map(|it| it.is_concurrent.into());
        (output.peek(bytes_max), is_concurrent)
    };
    if batch.is_empty() {
        return Ok(false);
    }

    let staged = spool.stage(batch.iter().map(|entry| &entry[..]));
    // The size of a commit is limited, and the heap may have to take the bytes.
    let mut published = 0;
    while published < batch.len() {
        published += heap.update(|tx, job| {
            job.is_concurrent = is_concurrent;
            let mut count = 0;
            let mut commit_bytes = 0;
            for (entry, staged) in batch.iter().zip(&staged).skip(published) {
                job.output.push_staged(tx, staged)?;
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
    // Let small writes accumulate until the next call.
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
            output.write(0, line.as_bytes(), false).unwrap();
        }
        assert_eq!(output.peek(ENTRY_BYTES).last().unwrap(), "\x002 1\n2 2\n");
    }
}
