//! Lets each station upload the pages that it owns of a distributed process, as its own shard.
//!
//! ```text
//!   checkpoint thread ── Assign …, Begin ──► uploader ── pages ──► shard stores
//!                     ◄─ Progress …, Stored …, End ──┘
//! ```
//!
//! Only page numbers and digests pass through the home. The leader commits the checkpoint once all
//! shards are stored.
//!
//! **Invariant**: an uploader completes its shard only after it has seen every assigned page.

use std::ops::Range;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use plurix::checkpoint::{CheckpointStore, CheckpointTicket};
use plurix::envelope::Format;
use plurix_checkpointer::distributed::{Contents, UploadEvent, UploadRequest, Uploader};
use plurix_checkpointer::{Digests, Error, PAGE_BYTES, RangeSet, Result};
use serde::{Deserialize, Serialize};

use super::Checkpointer;
use crate::error::CheckpointError;
use crate::host_error;
use crate::page_map::{Assignment, PageMap};
use crate::worker::{Waker, spawn};

const MESSAGE: Format = Format::new("shard upload message", 1);
/// Number of bytes of pages whose digests are sent in one message.
const PART_BYTES: u64 = 64 << 20;
/// Number of blocks that an uploader requests ahead.
const WINDOW: usize = 4;
/// Interval between two checks for reports.
const POLL_PERIOD: Duration = Duration::from_millis(5);

#[derive(Serialize, Deserialize)]
enum Order {
    Assign(Assignment),
    /// Starts the shard with this index, for the process whose pages start at this address.
    Begin(CheckpointTicket, u16, u64),
}

#[derive(Serialize, Deserialize)]
enum Report {
    /// This many more pages have been sent.
    Progress(u64),
    /// The pages of an assignment that have changed, and the digests of all its pages.
    Stored(RangeSet, Digests),
    /// Whether the shard is complete.
    End(bool),
}

fn shift(range: Range<u64>, base: u64) -> Range<u64> {
    range.start + base..range.end + base
}

/// Converts the addresses of the process at `base` to those in the checkpoint.
pub(super) fn shift_all(pages: &RangeSet, base: u64) -> RangeSet {
    pages.iter().map(|it| shift(it, base)).collect()
}

impl Checkpointer {
    /// Takes a snapshot of the `pages` that the nodes have of the paused process at `base`, and
    /// starts their uploads. `owned` has the pages of each node. Returns the size of node 0's
    /// share.
    pub(super) fn begin_shards(
        &mut self,
        ticket: CheckpointTicket,
        owned: &[RangeSet],
        (pages, base): (&RangeSet, u64),
    ) -> Result<u64> {
        let mut shares = Vec::new();
        for (index, owned) in (0..).zip(owned) {
            let (share, mut orders) = (pages.intersection(owned), Vec::new());
            if index > 0 {
                for part in shift_all(&share, base).chunks(PART_BYTES) {
                    let assignment = self.map.delegate(part, self.store.capacity())?;
                    orders.push(MESSAGE.encode(&Order::Assign(assignment))?);
                }
                orders.push(MESSAGE.encode(&Order::Begin(ticket, index, base))?);
            }
            shares.push((share, orders));
        }
        let total: u64 = shares.iter().map(|it| it.0.len()).sum();
        assert_eq!(total, pages.len(), "each page has one owner");
        let own = shares.first().map_or(0, |it| it.0.len());
        (self.main).call(move |process, _| process.begin_remote_snapshot(shares))?;
        Ok(own)
    }

    /// Uploads the `remaining` bytes that node 0 has of the process at `base`.
    pub(super) fn send_own_share(
        &mut self,
        (base, mut remaining): (u64, u64),
    ) -> Result<u64, CheckpointError> {
        let mut sent = 0;
        while remaining > 0 {
            let parts = (self.main).call(|process, host| process.read_remote_snapshot(host))?;
            if parts.is_empty() {
                return Err(Error::Gone.into());
            }
            for part in parts {
                remaining -= part.pages.bytes() as u64;
                for (range, bytes) in part.shared_runs() {
                    sent += self.send(&shift(range, base).into(), bytes)?;
                }
            }
        }
        Ok(sent)
    }

    /// Waits until `count` uploaders have sent all their pages, and returns the number of bytes.
    pub(super) fn await_shards(&mut self, mut count: usize) -> Result<u64, CheckpointError> {
        let mut sent = 0;
        while count > 0 {
            let (reports, has_more) =
                (self.main).call(|process, host| process.read_upload_reports(host))?;
            for report in reports {
                match MESSAGE.decode(&report).map_err(Error::from)? {
                    Report::Progress(pages) => self.store.add_uploaded(pages),
                    Report::Stored(changed, digests) => {
                        sent += changed.len();
                        self.map.on_delegated(&changed, digests);
                    }
                    Report::End(true) => count -= 1,
                    Report::End(false) => return Err(CheckpointError::NotStored),
                }
            }
            if count > 0 && !has_more {
                return Err(Error::Gone.into());
            }
            let pause = POLL_PERIOD * u32::from(count > 0);
            self.store.idle(pause, &[]).map_err(host_error)?;
        }
        Ok(sent)
    }
}

/// A node's handle to the thread that uploads its shards.
pub(crate) struct ShardUploader {
    events: (Sender<(u64, UploadEvent)>, Arc<Waker>),
    requests: (Receiver<(u64, UploadRequest)>, Arc<Waker>),
}

impl ShardUploader {
    /// Starts the thread.
    pub(crate) fn start(store: CheckpointStore) -> Result<Self> {
        let ((to_thread, events), (requests, from_thread)) = (channel(), channel());
        let (wake_thread, wake_node) = (Arc::new(Waker::new()?), Arc::new(Waker::new()?));
        let mut thread = UploadThread {
            store,
            requests: (requests, Arc::clone(&wake_node)),
            number: 0,
            shard: None,
        };
        let waker = Arc::clone(&wake_thread);
        spawn("plurix-upload", move || {
            loop {
                (thread.store.idle(Duration::MAX, &[waker.as_fd()])).map_err(host_error)?;
                waker.reset();
                events.try_iter().try_for_each(|it| thread.handle(it))?;
            }
        })?;
        Ok(Self {
            events: (to_thread, wake_thread),
            requests: (from_thread, wake_node),
        })
    }
}

impl Uploader for ShardUploader {
    fn submit(&self, number: u64, event: UploadEvent) {
        // The thread ends only with the process.
        let _ = self.events.0.send((number, event));
        self.events.1.wake();
    }

    fn poll(&self) -> Option<(u64, UploadRequest)> {
        self.requests.0.try_recv().ok().or_else(|| {
            self.requests.1.reset();
            self.requests.0.try_recv().ok()
        })
    }

    fn waker(&self) -> BorrowedFd<'_> {
        self.requests.1.as_fd()
    }
}

struct UploadThread {
    store: CheckpointStore,
    requests: (Sender<(u64, UploadRequest)>, Arc<Waker>),
    /// The number of the latest snapshot, and its shard until that has ended.
    number: u64,
    shard: Option<Shard>,
}

#[derive(Default)]
struct Shard {
    map: PageMap,
    /// The pages of each assignment, and the size of those that have not arrived.
    parts: Vec<RangeSet>,
    remaining: u64,
    base: u64,
    changed: Vec<Range<u64>>,
    /// Number of pages that have been sent since the latest report.
    unreported: u64,
}

impl UploadThread {
    fn handle(&mut self, (number, event): (u64, UploadEvent)) -> Result<()> {
        if number > self.number {
            (self.number, self.shard) = (number, Some(Shard::default()));
        }
        let Some(mut shard) = self.shard.take_if(|_| number == self.number) else {
            return Ok(());
        };
        match event {
            UploadEvent::Order(order) => match MESSAGE.decode(&order)? {
                Order::Assign(assignment) => {
                    shard.remaining += assignment.pages.len();
                    shard.parts.push(shard.map.accept(assignment));
                }
                Order::Begin(ticket, index, base) => {
                    shard.base = base;
                    self.store.begin_shard(ticket, index);
                    (0..WINDOW).for_each(|_| self.request(UploadRequest::Pages));
                }
            },
            UploadEvent::Pages(Some(pages)) => {
                self.request(UploadRequest::Pages);
                if !self.send(&mut shard, &pages)? {
                    return self.report(&Report::End(false));
                }
            }
            UploadEvent::Pages(None) if shard.remaining == 0 => return self.complete(shard),
            UploadEvent::Pages(None) | UploadEvent::Cancel => {
                self.store.abandon();
                return self.report(&Report::End(false));
            }
        }
        self.shard = Some(shard);
        Ok(())
    }

    /// Sends the changed ones of `pages`. Returns `false` if the checkpoint has been abandoned.
    fn send(&mut self, shard: &mut Shard, pages: &Contents) -> Result<bool> {
        shard.remaining -= pages.pages.bytes() as u64;
        let mut extents = Vec::new();
        for (range, bytes) in pages.shared_runs() {
            extents.extend(
                shard
                    .map
                    .extents(&shift(range, shard.base).into(), bytes, 0)?,
            );
        }
        for (numbers, _) in &extents {
            shard.unreported += numbers.len() as u64;
            let addresses = shard.map.addresses(numbers.clone());
            shard.changed.extend(addresses.filter_map(|it| it.1));
        }
        if shard.unreported * PAGE_BYTES >= PART_BYTES / 4 {
            self.report(&Report::Progress(std::mem::take(&mut shard.unreported)))?;
        }
        self.store.send(extents).map_err(host_error)
    }

    fn complete(&mut self, mut shard: Shard) -> Result<()> {
        let is_complete = self.store.end_shard().map_err(host_error)?;
        self.report(&Report::Progress(shard.unreported))?;
        shard.changed.sort_by_key(|it| it.start);
        let changed = RangeSet::from_iter(shard.changed);
        for part in shard.parts.iter().filter(|_| is_complete) {
            let digests = shard.map.digests.split_off(part);
            self.report(&Report::Stored(part.intersection(&changed), digests))?;
        }
        self.report(&Report::End(is_complete))
    }

    fn report(&self, report: &Report) -> Result<()> {
        let is_last = matches!(report, Report::End(_));
        let report = MESSAGE.encode(report)?;
        self.request(UploadRequest::Report { report, is_last });
        Ok(())
    }

    fn request(&self, request: UploadRequest) {
        // The send fails only while the worker exits.
        let _ = self.requests.0.send((self.number, request));
        self.requests.1.wake();
    }
}
