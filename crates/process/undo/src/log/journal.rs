//! Moves records to the [`Host`] with group commit, and maintains the lease. This upholds
//! [invariants](crate#invariants) 1, 2 and 7.
//!
//! A record is first copied to the ring of the [`GrantTable`], where it survives a kill. Threads
//! that need durable records share one sync.
//!
//! A *lease* is a record of the period in which the job may change files. Under a *lazy* lease,
//! changes may precede the sync of their records, and *grants* let the program's threads write on
//! the *fast path*, without a request to the recorder.
//!
//! The `Host` is the trait that stores the undo log, as a sequence of *entries*. Each entry holds
//! one *batch* of records. An *execution* is one run of the job between a start or restore and its
//! end or failure, and has its own `Journal`. The *heartbeat* is a time in the grant table that a
//! running job keeps advancing, so after a kill it bounds the time of the job's last change.

use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use plurix_wire::envelope::Format;
use serde::{Deserialize, Serialize};

use super::grant_table::{GrantTable, Header, RING_BYTES};
use super::record::{Lease, Record};
use crate::error::Context as _;
use crate::mutant::Mutant;
use crate::stat::{MILLISECOND, SECOND, Time, now};
use crate::{Durability, Error, Host, Result, Root, arch, lock, random};

/// Raise the version when any type in a [`Record`] changes.
const FORMAT: Format = Format::new("undo record", 8);
/// A batch ends with the record that reaches this size.
const BATCH_BYTES: usize = 256 << 10;
/// Duration of a lazy lease and of an ordinary one, in addition to the time for some syncs.
const LAZY_TERM: Time = SECOND;
const TERM: Time = 4 * SECOND;
/// Number of syncs whose time is added to the term of a lease.
const SYNCS_PER_TERM: Time = 4;
/// Maximum time between two calls of [`Journal::heartbeat`] under a lease.
const HEARTBEAT_TIMEOUT: Time = 400 * MILLISECOND;
/// Threads use their grants for this many cycles, about 100 ms, after a check of the lease.
const GRANT_CYCLES: u64 = 100 * arch::CYCLES_PER_MILLISECOND;

/// An entry of the host's log.
#[derive(Debug, Serialize, Deserialize)]
struct Batch {
    journal: u64,
    /// Number of bytes of that journal's records, including these.
    end: u64,
    records: Bytes,
}

#[derive(Debug, Default)]
struct Queue {
    /// The encoded records that the host does not have, in batches.
    batches: Vec<Vec<u8>>,
    /// Number of bytes of all records.
    end: u64,
    /// Number of bytes that must be durable before the next change.
    required_end: u64,
    /// Number of bytes that are durable.
    durable_end: u64,
    /// Set until the first sync if earlier executions have written to the log. Their last entries
    /// may not be durable.
    has_unsynced_predecessor: bool,
    /// The durations of the latest sync, and of the one before.
    latest_sync_time: Duration,
    previous_sync_time: Duration,
    /// The latest lease, unless it has been released.
    lease: Option<Lease>,
    /// The value of `end` after the record of that lease.
    lease_record_end: u64,
    /// The latest lease that is durable, unless it has been released.
    durable_lease: Option<Lease>,
    failure: Option<String>,
}

impl Queue {
    /// Returns the time that a sync takes. A single slow one does not affect it.
    fn sync_time(&self) -> Duration {
        self.latest_sync_time.min(self.previous_sync_time)
    }

    /// Notes that a sync of `duration` has made the first `bytes` durable.
    fn on_synced(&mut self, bytes: u64, duration: Duration) {
        self.durable_end = bytes;
        self.has_unsynced_predecessor = false;
        self.previous_sync_time = std::mem::replace(&mut self.latest_sync_time, duration);
        if self.lease.is_some() && self.lease_record_end <= bytes {
            self.durable_lease = self.lease;
        }
    }

    /// Makes the next change wait for a sync once the records that are neither durable nor due for
    /// a sync fill half of the ring. The ring must not wrap over records that are not durable yet.
    fn require_sync_if_ring_is_half_full(&mut self) {
        let durable_or_due_end = self.durable_end.max(self.required_end);
        if self.end > durable_or_due_end + RING_BYTES / 2 {
            self.required_end = self.end;
        }
    }

    fn is_sync_required(&self) -> bool {
        self.durable_end < self.required_end
    }

    /// Returns whether both the durable lease and the latest one are lazy. Fast-path writes need
    /// that, because they precede their records.
    fn permits_fast_path(&self) -> bool {
        let is_lazy = |lease: Lease| lease.lazy_since.is_some();
        self.durable_lease.is_some_and(is_lazy) && self.lease.is_some_and(is_lazy)
    }

    fn check_not_failed(&self) -> Result<()> {
        match &self.failure {
            Some(text) => Err(Error::WritesLost(text.clone())),
            None => Ok(()),
        }
    }
}

/// Returns whether enough of `lease` remains to start a change.
fn has_time_left(lease: &Lease) -> bool {
    now() + LAZY_TERM / 2 < lease.until
}

/// The end of the undo log, as one execution of the job writes it.
#[derive(Debug)]
pub(crate) struct Journal {
    host: Arc<dyn Host>,
    pub(crate) table: Arc<GrantTable>,
    id: u64,
    queue: Mutex<Queue>,
    /// The position of the host's next entry. The lock is held while entries are written.
    position: Mutex<u64>,
}

impl Journal {
    /// Starts the writer of the undo log for one execution of the job. If the previous execution
    /// was killed on this machine, first logs the records it has left in shared memory.
    pub(crate) fn open(root: &Root, host: &Arc<dyn Host>) -> Result<Self> {
        // Recover first, because creating the table deletes that of the killed execution. A
        // recovery appends to the log, which makes `history.log_end` outdated.
        let position = Self::recover(root, host)?.unwrap_or(root.history.log_end);
        let table = GrantTable::create(root).context("create the table of write grants")?;
        // The table and each log entry carry this id, so that `recover` can tell whether they
        // match.
        let id = random();
        table.header(Header::Journal).store(id, Release);
        let queue = Queue {
            has_unsynced_predecessor: position > 0,
            ..Queue::default()
        };
        Ok(Self {
            host: Arc::clone(host),
            table,
            id,
            queue: Mutex::new(queue),
            position: Mutex::new(position),
        })
    }

    /// Completes the log after the previous execution was killed. Its last records and fast-path
    /// writes exist only in its grant table, which survives in `/dev/shm`.
    ///
    /// Returns the new end of the log, or `None` if no table on this machine continues the log.
    fn recover(root: &Root, host: &Arc<dyn Host>) -> Result<Option<u64>> {
        let table = GrantTable::find(root);
        // The entry before `u64::MAX` is the last one of the log.
        let last_entry = host.entry_before(u64::MAX)?;
        let (Some(table), Some((_, entry))) = (table, last_entry) else {
            return Ok(None);
        };
        let last_batch: Batch = FORMAT.decode(&entry)?;

        // The table is stale if another execution has written the log's last entry.
        if table.header(Header::Journal).load(Acquire) != last_batch.journal {
            return Ok(None);
        }

        // The table's ring buffer has the records after that entry, unless they are overwritten.
        let Some(tail) = table.read_ring(last_batch.end) else {
            return Ok(None);
        };

        // Reconstruct the killed journal with these records queued, and let it finish its work.
        let queue = Queue {
            end: last_batch.end + tail.len() as u64,
            batches: vec![tail],
            ..Queue::default()
        };
        let killed_journal = Self {
            host: Arc::clone(host),
            table,
            id: last_batch.journal,
            queue: Mutex::new(queue),
            position: Mutex::default(),
        };
        killed_journal.complete_after_kill().map(Some)
    }

    /// Writes what a killed execution could not: its queued records, the fast-path writes that its
    /// grants describe, and the end of its lease. Returns the new end of the log.
    fn complete_after_kill(&self) -> Result<u64> {
        for grant in self.table.touched_slots() {
            for event in grant.events() {
                self.append(&Record::Object(grant.file(), event));
                // `append` requires a sync whenever the ring buffer is half full.
                self.sync_if_required()?;
            }
            // Keep another recovery from logging these writes again.
            grant.mark_unused();
        }

        let has_recovered = lock(&self.queue).batches.iter().any(|it| !it.is_empty());

        // The job cannot have changed files after its last heartbeat expired, or after now.
        let alive_until = self.table.header(Header::AliveUntil).load(Acquire) as Time;
        self.append(&Record::Released(Some(alive_until.min(now()))));
        // That record alone needs no sync. Without it, the lease ends at its recorded time.
        if has_recovered {
            self.sync()
        } else {
            self.send_queued()
        }
    }

    /// Adds a record, which survives a kill from now on.
    pub(crate) fn append(&self, record: &Record) {
        self.append_to(&mut lock(&self.queue), record);
    }

    /// Adds `record` to the locked `queue` of records that wait to be written to the undo log. Also
    /// copies it to the ring buffer in shared memory, where it survives a kill of this process.
    fn append_to(&self, queue: &mut Queue, record: &Record) {
        // Continue the last batch, or start a new one if that is full.
        let mut batch = queue
            .batches
            .pop_if(|it| it.len() < BATCH_BYTES)
            .unwrap_or_default();
        let start = batch.len();
        postcard::to_extend(record, &mut batch).expect("all records can be encoded");
        self.table.write_ring(queue.end, &batch[start..]);
        queue.end += (batch.len() - start) as u64;
        queue.batches.push(batch);
        queue.require_sync_if_ring_is_half_full();
    }

    /// Makes all further changes wait until the records so far are durable.
    pub(crate) fn require_sync_before_next_change(&self) {
        let mut queue = lock(&self.queue);
        queue.required_end = queue.end;
    }

    /// Syncs the log if records that must precede the next change are not durable yet, as after
    /// `require_sync_before_next_change` or when the ring is half full. Fails if the journal has
    /// failed before.
    pub(crate) fn sync_if_required(&self) -> Result<()> {
        let queue = lock(&self.queue);
        queue.check_not_failed()?;
        let required_end = queue.required_end;
        let needs_sync = queue.is_sync_required();
        drop(queue);
        if needs_sync {
            self.sync_up_to(required_end)?;
        }
        Ok(())
    }

    /// Fails after [`fail`](Self::fail).
    pub(crate) fn check_not_failed(&self) -> Result<()> {
        lock(&self.queue).check_not_failed()
    }

    /// Returns whether the next change must wait for a sync.
    pub(crate) fn is_sync_required(&self) -> bool {
        lock(&self.queue).is_sync_required()
    }

    /// Waits until the ring has space for a large record.
    pub(crate) fn make_room_in_ring(&self) -> Result<()> {
        let queue = lock(&self.queue);
        let is_half_full = queue.end > queue.durable_end + RING_BYTES / 2;
        drop(queue);
        if is_half_full {
            self.sync()?;
        }
        Ok(())
    }

    /// Makes all records durable, and returns the position that follows them.
    pub(crate) fn sync(&self) -> Result<u64> {
        self.sync_up_to(self.len())
    }

    /// Passes all records to the host without a sync, and returns the position that follows them.
    pub(crate) fn send_queued(&self) -> Result<u64> {
        let mut position = lock(&self.position);
        let queue = lock(&self.queue);
        queue.check_not_failed()?;
        self.send(&mut position, queue, Durability::Deferred)
    }

    /// Ensures that the entries of earlier executions and the first `bytes` of this journal's
    /// records are durable, and returns the position of the log's next entry.
    fn sync_up_to(&self, bytes: u64) -> Result<u64> {
        // This lock serializes the writers, so that the threads that wait here share one sync.
        let mut position = lock(&self.position);
        let queue = lock(&self.queue);
        queue.check_not_failed()?;
        if queue.durable_end >= bytes && !queue.has_unsynced_predecessor {
            // Another thread's sync has covered these records.
            return Ok(*position);
        }
        self.send(&mut position, queue, Durability::Immediate)
    }

    /// Takes the records from `queue`, unlocks it, and appends them to the host's log with
    /// `durability`. `position` is that of the log's next entry, whose lock the caller holds.
    /// Advances `position`, and returns its new value.
    fn send(
        &self,
        position: &mut u64,
        mut queue: MutexGuard<'_, Queue>,
        durability: Durability,
    ) -> Result<u64> {
        let needs_sync = durability == Durability::Immediate;
        let mut batches = std::mem::take(&mut queue.batches);
        let queue_end = queue.end;
        drop(queue);

        // The host syncs only as part of an append, so send an empty batch if there is no other.
        if needs_sync && batches.is_empty() {
            batches.push(Vec::new());
        }

        // Each batch carries the number of bytes of all records up to its end, so that a recovery
        // knows where to continue.
        let unsent_bytes: u64 = batches.iter().map(|batch| batch.len() as u64).sum();
        let mut batch_end = queue_end - unsent_bytes;
        let started_at = Instant::now();
        for records in batches {
            batch_end += records.len() as u64;
            let entry = FORMAT.encode(&Batch {
                journal: self.id,
                end: batch_end,
                records: records.into(),
            })?;
            // A sync of the last batch covers the earlier ones too.
            let is_last_batch = batch_end == queue_end;
            let appended = if is_last_batch {
                self.host.append(&entry, durability)
            } else {
                self.host.append(&entry, Durability::Deferred)
            };
            *position = appended.inspect_err(|error| self.fail(error))?;
        }
        if needs_sync {
            lock(&self.queue).on_synced(queue_end, started_at.elapsed());
        }
        Ok(*position)
    }

    /// Makes all further changes and checkpoints fail, because the kernel reports a failed sync
    /// only once.
    pub(crate) fn fail(&self, error: &Error) {
        if !Mutant::RetriedSync.is_active() {
            lock(&self.queue)
                .failure
                .get_or_insert_with(|| error.to_string());
            self.suspend_grants();
        }
    }

    /// Returns the size of all records so far, in bytes.
    pub(crate) fn len(&self) -> u64 {
        lock(&self.queue).end
    }

    pub(crate) fn sync_time(&self) -> Duration {
        lock(&self.queue).sync_time()
    }

    /// Returns the latest lease, unless it has been released.
    pub(crate) fn lease(&self) -> Option<Lease> {
        lock(&self.queue).lease
    }

    /// Returns whether changes may precede the sync of their records.
    pub(crate) fn is_lazy(&self) -> bool {
        self.lease().is_some_and(|it| it.lazy_since.is_some())
    }

    /// Adds a lease. All changes before `lazy_since` must have their records.
    pub(crate) fn renew_lease(&self, lazy_since: Option<Time>) {
        self.queue_lease(&mut lock(&self.queue), lazy_since);
    }

    /// Adds a new lease to the locked `queue`: a record that the job may change files until a
    /// certain time. With `lazy_since`, the lease is lazy: changes from that time on may precede
    /// the sync of their records. The lease takes effect once its own record is durable.
    fn queue_lease(&self, queue: &mut Queue, lazy_since: Option<Time>) {
        let term = if lazy_since.is_some() {
            LAZY_TERM
        } else {
            TERM
        };

        // Add time for some syncs, so that a slow disk does not use up the lease before it is
        // durable.
        let until = now() + term + SYNCS_PER_TERM * queue.latest_sync_time.as_nanos() as Time;
        let lease = Lease { lazy_since, until };

        // The recorded lease differs only if a test has enabled this deliberate bug.
        let mut recorded = lease;
        if Mutant::UnannouncedLaziness.is_active() {
            recorded.lazy_since = None;
        }
        self.append_to(queue, &Record::Lease(recorded));
        queue.lease = Some(lease);
        queue.lease_record_end = queue.end;
    }

    /// Waits until the job may start a change to a file. The records that require a sync must be
    /// durable, and so must a lease with enough time left. Renews the lease if necessary, and
    /// extends the grants.
    pub(crate) fn wait_before_change(&self) -> Result<()> {
        loop {
            self.sync_if_required()?;
            // This is not the journal's lease, but the `Host`'s right to run the job. The call
            // fails if the job may be running elsewhere.
            self.host.check_lease()?;

            let mut queue = lock(&self.queue);
            if queue.durable_lease.as_ref().is_some_and(has_time_left) {
                // The heartbeat's usual timeout covers this change.
                let extra_delay = 0;
                self.heartbeat(extra_delay);
                if queue.permits_fast_path() {
                    self.extend_grants();
                }
                return Ok(());
            }
            // The next iteration performs the sync.
            self.require_renewed_lease(&mut queue);
        }
    }

    /// Queues a renewal of the lease, unless the latest one has enough time left. Then requires a
    /// sync of all queued records, which makes that lease durable.
    fn require_renewed_lease(&self, queue: &mut Queue) {
        if !queue.lease.as_ref().is_some_and(has_time_left) {
            let lazy_since = queue.lease.and_then(|latest| latest.lazy_since);
            self.queue_lease(queue, lazy_since);
        }
        queue.required_end = queue.end;
    }

    /// Lets threads use their grants for another `GRANT_CYCLES`.
    fn extend_grants(&self) {
        let expiry = arch::cycles() + GRANT_CYCLES;
        self.table.header(Header::Expiry).store(expiry, Release);
    }

    /// Notes that the job is running, and that the next call may be late by `delay`.
    pub(crate) fn heartbeat(&self, delay: Time) {
        let until = now() + HEARTBEAT_TIMEOUT + delay;
        self.table
            .header(Header::AliveUntil)
            .store(until as u64, Release);
    }

    /// Keeps threads from starting granted writes until the next call of `wait_before_change`.
    pub(crate) fn suspend_grants(&self) {
        self.table
            .header(Header::Expiry)
            .swap(0, std::sync::atomic::Ordering::SeqCst);
    }

    /// Ends the lease. No change may be in progress or lack its record.
    pub(crate) fn end_lease(&self) {
        let mut queue = lock(&self.queue);
        self.suspend_grants();
        queue.durable_lease = None;
        if queue.lease.take().is_some() {
            self.append_to(&mut queue, &Record::Released(Some(now())));
        }
    }
}

/// Returns the last entry of the log before a position, as [`Host::entry_before`] does.
pub(crate) type EntryBefore<'a> = dyn FnMut(u64) -> Result<Option<(u64, Vec<u8>)>> + 'a;

/// Passes the records of the undo log from position `start` on to `visit`, oldest first, each with
/// the position of its log entry. `entry_before` fetches the last entry before a position.
pub(crate) fn read(
    entry_before: &mut EntryBefore<'_>,
    start: u64,
    mut visit: impl FnMut(u64, Record),
) -> Result<()> {
    // The host can only read the log backward, so collect all entries, starting with the last.
    let mut entries = Vec::new();
    let mut end = u64::MAX;
    while end > start
        && let Some((position, entry)) = entry_before(end)?
        && position >= start
    {
        end = position;
        entries.push((position, entry));
    }
    for (position, entry) in entries.into_iter().rev() {
        let batch: Batch = FORMAT.decode(&entry)?;
        let mut bytes = &batch.records[..];
        while !bytes.is_empty() {
            let decoded = postcard::take_from_bytes(bytes).map_err(std::io::Error::other);
            let (record, rest) = decoded.context("read the undo log")?;
            visit(position, record);
            bytes = rest;
        }
    }
    Ok(())
}
