//! Publishes the program's standard output and standard error in the heap, exactly once.
//!
//! A checkpoint records how many bytes of each stream the program has written, and contains those
//! that are not published yet. After a rollback, the published bytes beyond that point are passed
//! to a [`Replay`] filter, which drops them when the program prints them again.
//!
//! Output waits in a queue, until it is *published*: appended to the job's output *journal* in the
//! heap. Both consist of *entries*, each of which is a *tag* byte followed by text. The tag is the
//! index of a stream, or a higher value for a *message* from Plurix. With `--hold-output`, output
//! is *held* in the queue until a checkpoint contains it.
//!
//! The *heap* is the cluster's shared storage. A stream's *accepted* bytes are those that are
//! published or queued.

use std::collections::VecDeque;
use std::mem::take;

use bytes::{Bytes, BytesMut};
use plurix_checkpointer::{Diverged, LineOrder, Replay, Result};
use plurix_jobs::unmodified::{Staged, UnmodifiedState, tag};
use serde::{Deserialize, Serialize};

use crate::file_settings::{STDERR, STDOUT};
use crate::job_heap::JobHeap;
use crate::{CompanionError, host_error, lock};

/// Maximum size of an entry in the heap.
pub(crate) const ENTRY_BYTES: usize = 1 << 20;
/// Size of the tag at the start of an entry.
const TAG_BYTES: usize = 1;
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
    growing_entry: BytesMut,
    /// Number of bytes of the two streams that may be published, if the rest is held back.
    publish_limits: Option<[u64; 2]>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Stream {
    /// Number of bytes that are published or queued.
    accepted_bytes: u64,
    /// Number of bytes that have left the queue.
    published_bytes: u64,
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
    pub(crate) fn skip_published(mut self, heap: &JobHeap) -> Result<Self> {
        let job = heap.state()?;
        self.drop_published(job.output_bytes);
        self.prepare_replay_filters(heap, &job)?;

        // This comes last, because both calls above need the counts of the checkpoint.
        self.advance_counts(&job);
        // With `--hold-output`, the caller sets new limits by calling `hold`.
        self.publish_limits = None;
        Ok(self)
    }

    /// Brings each stream's byte counts and concurrency flag up to date with `job` in the heap.
    fn advance_counts(&mut self, job: &UnmodifiedState) {
        for (index, stream) in self.streams.iter_mut().enumerate() {
            let bytes_in_heap = job.output_bytes[index];
            stream.published_bytes = bytes_in_heap;
            // The accepted bytes include the published ones, which may be ahead of the checkpoint.
            stream.accepted_bytes = stream.accepted_bytes.max(bytes_in_heap);
            // Once several threads may have written, the order of the lines stays unreliable.
            stream.is_concurrent |= job.is_concurrent[index] != 0;
        }
    }

    /// Holds all further output back until it is [released](Self::release).
    pub(crate) fn hold(&mut self) {
        self.publish_limits = Some(self.accepted_bytes());
    }

    /// Removes from a restored queue what was published after its checkpoint, so that it does not
    /// appear twice. The heap has `bytes_in_heap` of each stream. Queued messages from Plurix are
    /// removed as well.
    fn drop_published(&mut self, bytes_in_heap: [u64; 2]) {
        self.queue_growing_entry();
        // The queue continues each stream at its `published_bytes`. Cut text from the oldest
        // entries until that count has caught up with the heap.
        for entry in &mut self.queue {
            let index = tag_of(entry);
            let Some(stream) = self.streams.get_mut(index) else {
                // This is a message, which is removed below.
                continue;
            };
            let published_since = bytes_in_heap[index].saturating_sub(stream.published_bytes);
            let duplicate_bytes = text_length(entry).min(published_since as usize);
            stream.published_bytes += duplicate_bytes as u64;
            *entry = without_text_prefix(entry, duplicate_bytes);
        }

        // Messages are not counted, so it is unknown whether they have been published.
        let is_message = |entry: &Bytes| tag_of(entry) > usize::from(tag::STDERR);
        self.queue
            .retain(|entry| text_length(entry) > 0 && !is_message(entry));
    }

    /// Passes the bytes that the program has printed after the restored checkpoint to each stream's
    /// replay filter. The program will print them again, and the filter then drops them.
    fn prepare_replay_filters(&mut self, heap: &JobHeap, job: &UnmodifiedState) -> Result<()> {
        // These bytes are those that the heap has beyond the checkpoint's count for each stream.
        let mut bytes_to_find = [STDOUT, STDERR].map(|index| {
            job.output_bytes[index].saturating_sub(self.streams[index].accepted_bytes) as usize
        });

        // They are the newest in the job's output journal, so read that backwards.
        let mut unread_end = job.output.end;
        let mut newest_first = Vec::new();
        while bytes_to_find != [0, 0] {
            let last = heap.transaction(|tx, job| job.output.last(tx, 0..unread_end))?;
            let (entry_start, mut entry) =
                last.ok_or_else(|| host_error(CompanionError::Lost("the job's output")))?;
            unread_end = entry_start;

            let index = tag_of(&entry);
            let Some(wanted_bytes) = bytes_to_find.get_mut(index) else {
                // The entry is a message from Plurix, and belongs to neither stream.
                continue;
            };
            let tail_length = text_length(&entry).min(*wanted_bytes);
            *wanted_bytes -= tail_length;
            newest_first.push((index, entry.split_off(entry.len() - tail_length)));
        }

        for (index, bytes) in newest_first.into_iter().rev() {
            self.streams[index].replay.expect(&bytes);
        }
        Ok(())
    }

    /// Returns the number of bytes of each stream so far.
    pub(crate) fn accepted_bytes(&self) -> [u64; 2] {
        self.streams.each_ref().map(|it| it.accepted_bytes)
    }

    /// Returns the number of unpublished bytes.
    pub(crate) fn queued(&self) -> u64 {
        let unpublished = self
            .streams
            .iter()
            .map(|it| it.accepted_bytes - it.published_bytes);
        unpublished.sum()
    }

    /// Returns whether all output is in the heap.
    pub(crate) fn is_published(&self) -> bool {
        self.queue.is_empty() && self.growing_entry.is_empty()
    }

    /// Returns whether output is held back until a checkpoint contains it.
    pub(crate) fn is_held(&self) -> bool {
        self.publish_limits.is_some()
    }

    /// Allows the held output up to the given [counts](Self::accepted_bytes) to be published.
    pub(crate) fn release(&mut self, accepted: [u64; 2]) {
        if let Some(released) = &mut self.publish_limits {
            *released = [STDOUT, STDERR].map(|index| released[index].max(accepted[index]));
        }
    }

    /// Records that stream `index` is written while the job has several threads, so that the order
    /// of its lines may differ between executions. Even a single writer may print the results of
    /// other threads as they arrive.
    pub(crate) fn mark_concurrent(&mut self, index: usize) {
        self.streams[index].is_concurrent = true;
    }

    /// Returns 1 for each stream whose lines may come in another order after a restore, else 0.
    fn concurrency_flags(&self) -> [u64; 2] {
        [STDOUT, STDERR].map(|index| u64::from(self.streams[index].is_concurrent))
    }

    /// Queues `bytes` that the program has written to stream `index`. After a rollback, the replay
    /// filter drops what the program had already printed before.
    pub(crate) fn write(&mut self, index: usize, bytes: &[u8]) -> Result<()> {
        let stream = &mut self.streams[index];
        // The filter compares whole lines, so a line that a full stdio buffer has split waits for
        // the next write.
        let (ready, to_defer) = split_partial_line(bytes);
        let from_previous_write = std::mem::replace(&mut stream.partial_line, to_defer.to_vec());

        if stream.replay.has_caught_up() {
            // No repeated output is expected, so nothing needs to be filtered.
            self.push(index, &from_previous_write);
            self.push(index, ready);
            return Ok(());
        }
        self.push_filtered(index, |replay, order, output| {
            replay.filter(&from_previous_write, order, output)?;
            replay.filter(ready, order, output)
        })
    }

    /// Queues the incomplete last lines of a program that has ended, and whatever the replay
    /// filters still hold. Also releases the output that was waiting for a checkpoint. Fails if a
    /// restored program's output has diverged from what it had printed before.
    pub(crate) fn finish(&mut self) -> Result<()> {
        self.publish_limits = None;
        for index in [STDOUT, STDERR] {
            let rest = take(&mut self.streams[index].partial_line);
            self.push_filtered(index, |replay, order, output| {
                replay.filter(&rest, order, output)?;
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
        apply: impl FnOnce(&mut Replay, LineOrder, &mut Vec<u8>) -> Result<(), Diverged>,
    ) -> Result<()> {
        let stream = &mut self.streams[index];
        let mut passed_bytes = Vec::new();
        let order = if stream.is_concurrent {
            LineOrder::Varying
        } else {
            LineOrder::Reproducible
        };
        apply(&mut stream.replay, order, &mut passed_bytes).map_err(host_error)?;
        // Warn only for standard output. Standard error usually has timings, which always differ.
        let has_text_differed = stream.replay.take_difference();
        if has_text_differed && index == STDOUT {
            self.push_difference_warning();
        }
        self.push(index, &passed_bytes);
        Ok(())
    }

    fn push_difference_warning(&mut self) {
        let text = format!(
            "plurix: warning: the program has repeated some of its output with different text; the \
             earlier text stands, and lines that differ only in numbers or in their order are not \
             printed again; {HOLD_OUTPUT_REMEDY}\n"
        );
        self.push(tag::WARNING.into(), text.as_bytes());
    }

    /// Queues `bytes` for publication. `tag` is the index of their stream, or marks a message from
    /// Plurix. Consecutive writes with the same tag are merged in one entry, whose first byte is
    /// that tag, until it reaches `ENTRY_BYTES`.
    fn push(&mut self, tag: usize, bytes: &[u8]) {
        // A message has no stream, and is not counted.
        if let Some(stream) = self.streams.get_mut(tag) {
            stream.accepted_bytes += bytes.len() as u64;
        }
        for part in bytes.chunks(ENTRY_BYTES) {
            self.make_room(tag as u8, part.len());
            self.growing_entry.extend_from_slice(part);
        }
    }

    /// Ensures that the growing entry has `tag`, and can take `length` more bytes. If necessary,
    /// queues it and starts a new one.
    fn make_room(&mut self, tag: u8, length: usize) {
        let used = self.growing_entry.len();
        let can_append = self.growing_entry.first() == Some(&tag) && used + length <= ENTRY_BYTES;
        if !can_append {
            self.queue_growing_entry();
            self.growing_entry.extend_from_slice(&[tag]);
        } else if used > ENTRY_BYTES / 16 {
            // This looks like bulk output. Reserve a full entry now, to avoid copying on growth.
            self.growing_entry.reserve(ENTRY_BYTES - used);
        }
    }

    /// Moves the growing entry to the queue.
    fn queue_growing_entry(&mut self) {
        if !self.growing_entry.is_empty() {
            self.queue.push_back(take(&mut self.growing_entry).freeze());
        }
    }

    /// Returns for each stream how many more bytes may be published. There is no limit unless
    /// output is held back for a checkpoint.
    fn publishable_bytes(&self) -> [u64; 2] {
        let limits = self.publish_limits.unwrap_or([u64::MAX; 2]);
        [STDOUT, STDERR]
            .map(|index| limits[index].saturating_sub(self.streams[index].published_bytes))
    }

    /// Returns whether the program prints so fast that the last queued entry is at least half full.
    fn is_bulk_output(&self) -> bool {
        let last = self.queue.back();
        last.is_some_and(|entry| entry.len() >= ENTRY_BYTES / 2)
    }

    /// Returns the next entries to publish, and leaves them in the queue. The batch ends after the
    /// entry with which it exceeds `bytes_max`, or where output starts that is held back for a
    /// checkpoint, which may be within an entry.
    fn next_batch(&mut self, bytes_max: usize) -> Vec<Bytes> {
        let mut allowances = self.publishable_bytes();
        let may_publish = allowances != [0, 0];
        // Include the entry that is still growing, so that small writes appear promptly. During
        // bulk output, let it fill up instead.
        if may_publish && !self.is_bulk_output() {
            self.queue_growing_entry();
        }

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for entry in &self.queue {
            let taken_bytes = take_from_allowance(&mut allowances, entry);
            if taken_bytes > 0 {
                batch.push(entry.slice(..TAG_BYTES + taken_bytes));
            }

            batch_bytes += entry.len() + ENTRY_OVERHEAD_BYTES;
            let is_rest_held_back = taken_bytes < text_length(entry);
            if is_rest_held_back || batch_bytes > bytes_max {
                break;
            }
        }
        batch
    }

    /// Removes a `batch` that [`next_batch`](Self::next_batch) has returned from the queue, once it
    /// is published.
    fn remove_published(&mut self, batch: &[Bytes]) {
        for published in batch {
            let published_length = text_length(published);
            // Messages from Plurix have no stream, and are not counted.
            if let Some(stream) = self.streams.get_mut(tag_of(published)) {
                stream.published_bytes += published_length as u64;
            }
            if let Some(entry) = self.queue.pop_front()
                && entry.len() > published.len()
            {
                // Only the start of this entry was published, so requeue the rest.
                let rest = without_text_prefix(&entry, published_length);
                self.queue.push_front(rest);
            }
        }
    }
}

/// Returns the tag of `entry`: the index of its stream, or a higher value for a message.
fn tag_of(entry: &[u8]) -> usize {
    usize::from(entry[0])
}

/// Returns the number of bytes of `entry` that follow its tag.
fn text_length(entry: &[u8]) -> usize {
    entry.len() - TAG_BYTES
}

/// Returns how many bytes of the text of `entry` may be published, and subtracts them from its
/// stream's element of `allowances`.
fn take_from_allowance(allowances: &mut [u64; 2], entry: &[u8]) -> usize {
    let Some(allowance) = allowances.get_mut(tag_of(entry)) else {
        // Messages from Plurix have no stream, and therefore no limit.
        return text_length(entry);
    };
    let taken = (text_length(entry) as u64).min(*allowance);
    *allowance -= taken;
    taken as usize
}

/// Returns `entry` without the first `count` bytes after its tag.
fn without_text_prefix(entry: &[u8], count: usize) -> Bytes {
    [&entry[..1], &entry[1 + count..]].concat().into()
}

/// If `bytes` look like a full stdio buffer of text, splits off their incomplete last line.
/// Otherwise the second part is empty.
fn split_partial_line(bytes: &[u8]) -> (&[u8], &[u8]) {
    // stdio flushes a full buffer wherever it ends, in a write of a multiple of `BUFFER_BYTES`.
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
    let (concurrency_flags, batch) = {
        let mut output = lock(output);
        (output.concurrency_flags(), output.next_batch(bytes_max))
    };
    if batch.is_empty() {
        return Ok(false);
    }

    // Staging writes the large entries to the spool. It returns one item for each entry, in the
    // form that the journal stores.
    let staged = spool.stage(batch.iter().map(|entry| &entry[..]));
    // The size of a commit is limited, so the batch may need several.
    let mut start = 0;
    while start < batch.len() {
        let end = start + count_for_one_commit(&batch[start..]);
        commit_entries(
            heap,
            &batch[start..end],
            &staged[start..end],
            concurrency_flags,
        )?;
        start = end;
    }

    let mut output = lock(output);
    output.remove_published(&batch);
    // The entry that is still growing does not count as more, so that small writes can accumulate.
    Ok(!output.queue.is_empty())
}

/// Returns how many of the first `entries` to put into one commit: up to and including the one with
/// which their size exceeds `ENTRY_BYTES`, or else all of them.
fn count_for_one_commit(entries: &[Bytes]) -> usize {
    let mut commit_bytes = 0;
    for (index, entry) in entries.iter().enumerate() {
        commit_bytes += entry.len() + ENTRY_OVERHEAD_BYTES;
        if commit_bytes > ENTRY_BYTES {
            return index + 1;
        }
    }
    entries.len()
}

/// Appends `entries` to the job's output journal in one commit, and adds their text to the job's
/// byte count of each stream. `staged` has the same entries in the form that the journal stores.
///
/// Also stores the `concurrency_flags`, which are 1 for each stream whose lines a restored program
/// may repeat in another order.
fn commit_entries(
    heap: &JobHeap,
    entries: &[Bytes],
    staged: &[Staged<'_>],
    concurrency_flags: [u64; 2],
) -> Result<()> {
    heap.update(|tx, job| {
        job.is_concurrent = concurrency_flags;
        for (entry, staged_entry) in entries.iter().zip(staged) {
            job.output.push_staged(tx, staged_entry)?;
            // Messages from Plurix have no stream, and are not counted.
            if let Some(stream_bytes) = job.output_bytes.get_mut(tag_of(entry)) {
                *stream_bytes += text_length(entry) as u64;
            }
        }
        Ok(())
    })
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
        assert_eq!(
            output.next_batch(ENTRY_BYTES).last().unwrap(),
            "\x002 1\n2 2\n"
        );
    }
}
