//! The task queue in the heap: linked lists, divided into stripes.
//!
//! ```text
//!  stripe (512 bytes):
//!   cache line 0: pending   head, tail, count    spawn appends, claim removes the head
//!   cache line 1: claimed   head, count          each node records the claiming incarnation
//!   cache line 2: finished  completed, failed, latest failure
//! ```

use plurix_wire::Incarnation;
use zerocopy::FromZeros as _;

use super::{NAME_BYTES_MAX, Task, TaskCounts, TaskHandle, fingerprint, handle};
use crate::error::{ErrorKind, Result};
use crate::heap::layout::{STRIPE_BYTES, STRIPES, TASKS};
use crate::plain;
use crate::ptr::Ptr;
use crate::station::Claim;
use crate::transaction::Transaction;

/// Maximum stored length of a failure reason, in bytes.
const REASON_BYTES: usize = 160;
const CACHE_LINE: u64 = 64;
/// `Node::stripe` packs a stripe index and the commit number at which the task was claimed. The
/// commit number starts at this bit. The number of stripes is a power of two, so these high bits do
/// not affect the index.
pub(super) const SINCE_SHIFT: u32 = 16;

const _: () = assert!(STRIPES.is_power_of_two() && STRIPES <= 1 << SINCE_SHIFT);

#[plain]
pub(super) struct Pending {
    pub(super) head: Ptr<Node>,
    tail: Ptr<Node>,
    count: u64,
}

#[plain]
pub(super) struct Claimed {
    pub(super) head: Ptr<Node>,
    count: u64,
}

#[plain]
pub(super) struct Finished {
    completed: u64,
    failed: u64,
    /// List of failure records, latest first.
    pub(super) failure: Ptr<Failure>,
}

#[plain]
pub(super) struct Failure {
    pub(super) next: Ptr<Failure>,
    pub(super) name: [u8; NAME_BYTES_MAX],
    pub(super) reason: [u8; REASON_BYTES],
}

/// A task in a pending or claimed list.
#[plain]
pub(super) struct Node {
    pub(super) next: Ptr<Node>,
    previous: Ptr<Node>,
    /// The incarnation that holds the claim, or zero while the task is pending.
    pub(super) incarnation: u64,
    /// Low bits: the stripe whose claimed list contains this node. From bit [`SINCE_SHIFT`]: the
    /// commit number at which it was claimed.
    pub(super) stripe: u64,
    pub(super) claims: u32,
    /// Number of stations that failed while running this task since it was last released.
    station_failures: u16,
    /// Value of `station_failures` at which the task is marked as failed. Zero means no limit.
    station_failures_max: u16,
    pub(super) fingerprint: u64,
    pub(super) argument: Ptr<[u8]>,
    pub(super) result: u64,
    pub(super) name: [u8; NAME_BYTES_MAX],
}

fn stripe(index: usize) -> u64 {
    TASKS + (index % STRIPES) as u64 * STRIPE_BYTES
}

pub(super) fn pending(index: usize) -> Ptr<Pending> {
    Ptr::at(stripe(index))
}

pub(super) fn claimed(index: usize) -> Ptr<Claimed> {
    Ptr::at(stripe(index) + CACHE_LINE)
}

pub(super) fn finished(index: usize) -> Ptr<Finished> {
    Ptr::at(stripe(index) + 2 * CACHE_LINE)
}

/// Truncates or zero-pads `text` to `N` bytes.
fn pack_text<const N: usize>(text: &str) -> [u8; N] {
    let mut bytes = [0; N];
    let length = text.floor_char_boundary(N);
    bytes[..length].copy_from_slice(&text.as_bytes()[..length]);
    bytes
}

/// Inverse of [`pack_text`].
pub(super) fn unpack_text(bytes: &[u8]) -> String {
    let text = bytes.split(|byte| *byte == 0).next();
    String::from_utf8_lossy(text.unwrap_or_default()).into_owned()
}

impl Transaction<'_> {
    /// Spawns a task, which becomes pending when this transaction commits.
    pub fn spawn<A: Task>(&mut self, argument: A::Argument) -> Result<TaskHandle<A::Output>> {
        const {
            assert!(
                !A::NAME.is_empty() && A::NAME.len() <= NAME_BYTES_MAX,
                "Task::NAME must be 1 to 40 bytes long"
            );
        }
        let result = handle::alloc_result_cell::<A::Output>(self)?;
        let argument = self.alloc_slice_from(zerocopy::IntoBytes::as_bytes(&argument))?;
        let node = self.alloc(Node {
            station_failures_max: A::STATION_FAILURES_MAX,
            fingerprint: fingerprint::<A>(),
            argument,
            result: result.offset(),
            name: pack_text(A::NAME),
            ..Node::new_zeroed()
        })?;
        append(self, stripe_for(node), node)?;
        Ok(result)
    }
}

/// Appends a node to a stripe's pending list.
fn append(tx: &mut Transaction<'_>, index: usize, node: Ptr<Node>) -> Result<()> {
    let list = tx.get_mut(pending(index))?;
    let last = std::mem::replace(&mut list.tail, node);
    list.count += 1;
    if last.is_null() {
        list.head = node;
    } else {
        tx.get_mut(last)?.next = node;
    }
    Ok(())
}

/// Chooses the stripe for a new task by its address. One station may spawn all tasks, so using that
/// station's stripe would make every other station contend for it.
fn stripe_for(node: Ptr<Node>) -> usize {
    (node.offset() / CACHE_LINE) as usize % STRIPES
}

/// The order in which station `own` searches the stripes. Consecutive stations start far apart to
/// delay contention.
fn search_order(own: usize) -> impl Iterator<Item = usize> {
    const STRIDE: usize = 23;
    (0..STRIPES).map(move |step| (own * STRIDE + step) % STRIPES)
}

/// The result of a read-only search for a task to claim.
pub(super) enum SearchResult {
    /// This stripe has pending tasks.
    Pending(usize),
    /// This stripe has a task that is claimed by a failed incarnation.
    Orphan(usize),
    /// No task can be claimed now, and `claimed` tasks are running.
    Nothing { claimed: u64 },
}

pub(super) fn find_work(tx: &Transaction<'_>) -> Result<SearchResult> {
    let mut running = 0;
    for index in search_order(tx.start.arena) {
        if !tx.get(pending(index))?.head.is_null() {
            return Ok(SearchResult::Pending(index));
        }
        running += tx.get(claimed(index))?.count;
    }
    for index in search_order(tx.start.arena) {
        if find_orphan(tx, index)?.is_some() {
            return Ok(SearchResult::Orphan(index));
        }
    }
    Ok(SearchResult::Nothing { claimed: running })
}

/// Returns the first task on a stripe's claimed list whose incarnation has failed.
fn find_orphan(tx: &Transaction<'_>, index: usize) -> Result<Option<Ptr<Node>>> {
    let list = *tx.get(claimed(index))?;
    let mut node = list.head;
    for _ in 0..list.count {
        let found = *tx.get(node)?;
        if !tx.is_alive(Incarnation(found.incarnation)) {
            return Ok(Some(node));
        }
        node = found.next;
    }
    Ok(None)
}

/// Claims the first pending task of a stripe, if there still is one.
pub(super) fn claim(tx: &mut Transaction<'_>, index: usize) -> Result<Option<(Claim, Node)>> {
    let head = tx.get(pending(index))?.head;
    if head.is_null() {
        return Ok(None);
    }
    let next = tx.get(head)?.next;
    let list = tx.get_mut(pending(index))?;
    list.head = next;
    list.count = list.count.saturating_sub(1);
    if next.is_null() {
        list.tail = Ptr::null();
    }
    let (own, incarnation) = (tx.start.arena % STRIPES, tx.incarnation());
    let since = tx.snapshot().0 << SINCE_SHIFT;
    let list = tx.get_mut(claimed(own))?;
    let next = std::mem::replace(&mut list.head, head);
    list.count += 1;
    if !next.is_null() {
        tx.get_mut(next)?.previous = head;
    }
    let node = tx.get_mut(head)?;
    (node.next, node.previous) = (next, Ptr::null());
    (node.incarnation, node.stripe) = (incarnation.0, own as u64 | since);
    node.claims = node.claims.saturating_add(1);
    let claim = Claim {
        node: head.offset(),
        incarnation,
    };
    Ok(Some((claim, *node)))
}

/// Removes a node from its claimed list.
fn unlink(tx: &mut Transaction<'_>, node: Ptr<Node>) -> Result<Node> {
    let found = *tx.get(node)?;
    let list = claimed(found.stripe as usize);
    if found.previous.is_null() {
        tx.get_mut(list)?.head = found.next;
    } else {
        tx.get_mut(found.previous)?.next = found.next;
    }
    if !found.next.is_null() {
        tx.get_mut(found.next)?.previous = found.previous;
    }
    let list = tx.get_mut(list)?;
    list.count = list.count.saturating_sub(1);
    Ok(found)
}

/// Requeues an orphaned task of a stripe, or marks it as failed if too many stations have failed
/// while running it. This searches for the orphan again: since an earlier transaction found it,
/// another station may have recovered and completed it, and its memory may have been reused.
pub(super) fn recover_orphan(tx: &mut Transaction<'_>, index: usize) -> Result<()> {
    let Some(node) = find_orphan(tx, index)? else {
        return Ok(());
    };
    let found = tx.get_mut(node)?;
    found.station_failures = found.station_failures.saturating_add(1);
    let (failures, max) = (found.station_failures, found.station_failures_max);
    if max > 0 && failures >= max {
        let reason = format!("{failures} stations failed while running this task");
        return mark_failed(tx, node, &reason);
    }
    requeue(tx, node)
}

/// Releases this station's claim, which makes the task pending again.
pub(super) fn release(tx: &mut Transaction<'_>, claim: Claim) -> Result<()> {
    if !holds_claim(tx, claim)? {
        return Ok(());
    }
    tx.get_mut(node_of(claim))?.station_failures = 0;
    requeue(tx, node_of(claim))
}

fn requeue(tx: &mut Transaction<'_>, node: Ptr<Node>) -> Result<()> {
    unlink(tx, node)?;
    let found = tx.get_mut(node)?;
    (found.next, found.previous, found.incarnation) = (Ptr::null(), Ptr::null(), 0);
    append(tx, tx.start.arena, node)
}

pub(super) fn node_of(claim: Claim) -> Ptr<Node> {
    Ptr::at(claim.node)
}

pub(super) fn holds_claim(tx: &Transaction<'_>, claim: Claim) -> Result<bool> {
    Ok(tx.incarnation() == claim.incarnation
        && tx.get(node_of(claim))?.incarnation == claim.incarnation.0)
}

/// Stores the result of a claimed task and removes the task.
pub(super) fn complete<A: Task>(
    tx: &mut Transaction<'_>,
    claim: Claim,
    output: A::Output,
) -> Result<()> {
    let node = unlink(tx, node_of(claim))?;
    handle::complete(tx, node.result, output)?;
    tx.get_mut(finished(tx.start.arena))?.completed += 1;
    tx.free(node.argument)?;
    tx.free(node_of(claim))
}

/// Removes a claimed task and records its failure.
pub(super) fn mark_failed(tx: &mut Transaction<'_>, node: Ptr<Node>, reason: &str) -> Result<()> {
    let found = unlink(tx, node)?;
    handle::fail(tx, found.result)?;
    let next = tx.get(finished(tx.start.arena))?.failure;
    let failure = tx.alloc(Failure {
        next,
        name: found.name,
        reason: pack_text(reason),
    })?;
    let list = tx.get_mut(finished(tx.start.arena))?;
    list.failure = failure;
    list.failed += 1;
    tx.free(found.argument)?;
    tx.free(node)
}

/// Returns the latest failure of the first stripe that has one.
pub(super) fn find_failure(tx: &Transaction<'_>) -> Result<Option<ErrorKind>> {
    for index in 0..STRIPES {
        let failure = tx.get(finished(index))?.failure;
        if !failure.is_null() {
            let failure = tx.get(failure)?;
            let (name, reason) = (unpack_text(&failure.name), unpack_text(&failure.reason));
            return Ok(Some(ErrorKind::TaskFailed { name, reason }));
        }
    }
    Ok(None)
}

/// Returns the reason for a recorded failure of a task called `name`, if there is one.
pub(super) fn find_failure_reason(tx: &Transaction<'_>, name: &str) -> Result<Option<String>> {
    let name = pack_text::<NAME_BYTES_MAX>(name);
    for index in 0..STRIPES {
        let list = tx.get(finished(index))?;
        let mut next = list.failure;
        // The count includes cleared failures, so it is only an upper bound on the list's length.
        for _ in 0..list.failed {
            if next.is_null() {
                break;
            }
            let failure = tx.get(next)?;
            if failure.name == name {
                return Ok(Some(unpack_text(&failure.reason)));
            }
            next = failure.next;
        }
    }
    Ok(None)
}

/// Frees all failure records and returns their number. The failure counts are unchanged.
pub(super) fn clear_failures(tx: &mut Transaction<'_>) -> Result<u64> {
    let mut cleared = 0;
    for index in 0..STRIPES {
        let mut failure = tx.get(finished(index))?.failure;
        if failure.is_null() {
            continue;
        }
        tx.get_mut(finished(index))?.failure = Ptr::null();
        while !failure.is_null() {
            let next = tx.get(failure)?.next;
            tx.free(failure)?;
            failure = next;
            cleared += 1;
        }
    }
    Ok(cleared)
}

pub(super) fn task_counts(tx: &Transaction<'_>) -> Result<TaskCounts> {
    let mut counts = TaskCounts::default();
    for index in 0..STRIPES {
        counts.pending += tx.get(pending(index))?.count;
        counts.claimed += tx.get(claimed(index))?.count;
        let finished = tx.get(finished(index))?;
        counts.completed += finished.completed;
        counts.failed += finished.failed;
    }
    Ok(counts)
}
