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
use super::page_map::{Assignment, PageMap};
use crate::error::CheckpointError;
use crate::failure::spawn;
use crate::host_error;
use crate::waker::Waker;

const MESSAGE: Format = Format::new("shard upload message", 1);
/// Number of bytes of pages whose digests are sent in one message.
const PART_BYTES: u64 = 64 << 20;
/// Number of blocks that an uploader requests ahead.
const WINDOW: usize = 4;
/// Interval between two checks for reports.
const POLL_PERIOD: Duration = Duration::from_millis(5);

/// A message from the home's checkpoint thread to a node's uploader.
#[derive(Serialize, Deserialize)]
enum Order {
    Assign(Assignment),
    /// Starts the upload of the assigned pages.
    Begin {
        ticket: CheckpointTicket,
        /// The index of the shard.
        index: u16,
        /// The address in the checkpoint at which the process's pages start.
        base: u64,
    },
}

/// A message from a node's uploader to the home's checkpoint thread.
#[derive(Serialize, Deserialize)]
enum Report {
    /// This many more pages have been sent.
    Progress(u64),
    /// The pages of an assignment that have changed, and the digests of all its pages.
    Stored(RangeSet, Digests),
    /// The last report about a shard.
    End { is_complete: bool },
}

fn shift(range: Range<u64>, base: u64) -> Range<u64> {
    range.start + base..range.end + base
}

/// Converts the addresses of the process at `base` to those in the checkpoint.
fn shift_all(pages: &RangeSet, base: u64) -> RangeSet {
    pages.iter().map(|it| shift(it, base)).collect()
}

/// The dirty pages that are in the caches of the stations, and not in the process.
pub(super) struct RemotePages {
    /// Their addresses in the checkpoint.
    pub(super) pages: RangeSet,
    /// The address in the checkpoint at which the distributed process starts.
    base: u64,
    /// The size of those pages that the home itself caches.
    home_bytes: u64,
}

impl Checkpointer {
    /// Starts to checkpoint the `dirty` pages that the stations cache for a paused program with
    /// distributed threads. Each station takes a snapshot of the pages that it owns, and uploads
    /// them as its own *shard* of the checkpoint that `ticket` identifies.
    ///
    /// `pages_by_node` has the pages that each station owns. Index 0 is this station, the *home*,
    /// which uploads its share later in `send_home_share`.
    pub(super) fn begin_shards(
        &mut self,
        ticket: CheckpointTicket,
        pages_by_node: &[RangeSet],
        dirty: &RangeSet,
    ) -> Result<RemotePages> {
        // `pages` has addresses of the process. Adding `base` gives those in the checkpoint.
        let (pages, base) = self.tracker()?.remote(dirty);
        let mut shares = Vec::new();
        for (node, owned) in (0..).zip(pages_by_node) {
            let share = pages.intersection(owned);
            let mut orders = Vec::new();
            // Only the home assigns page numbers, so the other stations get theirs in orders.
            if node > 0 {
                for part in shift_all(&share, base).chunks(PART_BYTES) {
                    let assignment = self.map.delegate(part, self.store.capacity())?;
                    orders.push(MESSAGE.encode(&Order::Assign(assignment))?);
                }
                let begin = Order::Begin {
                    ticket,
                    index: node,
                    base,
                };
                orders.push(MESSAGE.encode(&begin)?);
            }
            shares.push((share, orders));
        }

        let total: u64 = shares.iter().map(|(share, _)| share.len()).sum();
        assert_eq!(total, pages.len(), "each page has one owner");
        let home_bytes = shares.first().map_or(0, |(share, _)| share.len());
        self.tracer
            .call(move |tree, _| tree.begin_remote_snapshot(shares))?;
        Ok(RemotePages {
            pages: shift_all(&pages, base),
            base,
            home_bytes,
        })
    }

    /// Uploads this station's share of the `remote` pages, which are those that a program with
    /// distributed threads has in the stations' caches. They are read from the snapshot that
    /// `begin_shards` has taken. Returns the number of sent bytes.
    pub(super) fn send_home_share(&mut self, remote: &RemotePages) -> Result<u64, CheckpointError> {
        let mut sent = 0;
        let mut remaining = remote.home_bytes;
        while remaining > 0 {
            let parts = self
                .tracer
                .call(|tree, host| tree.read_remote_snapshot(host))?;
            // The snapshot has ended although pages are missing, so treat the program as gone.
            if parts.is_empty() {
                return Err(Error::Gone.into());
            }
            for part in parts {
                remaining -= part.pages.bytes() as u64;
                for (range, bytes) in part.shared_runs() {
                    sent += self.send(&shift(range, remote.base).into(), bytes)?;
                }
            }
        }
        Ok(sent)
    }

    /// Waits until the other stations of a distributed program have uploaded their
    /// `pending_shards`, which are their parts of the checkpoint. Records the digests that they
    /// report, so that the next checkpoint can skip unchanged pages. Returns their total bytes.
    pub(super) fn await_shards(
        &mut self,
        mut pending_shards: usize,
    ) -> Result<u64, CheckpointError> {
        let mut sent = 0;
        while pending_shards > 0 {
            let (reports, can_report_more) = self
                .tracer
                .call(|tree, host| tree.read_upload_reports(host))?;
            for report in reports {
                match MESSAGE.decode(&report).map_err(Error::from)? {
                    Report::Progress(pages) => self.store.add_uploaded(pages),
                    Report::Stored(changed, digests) => {
                        sent += changed.len();
                        self.map.on_delegated(&changed, digests);
                    }
                    Report::End { is_complete: true } => pending_shards -= 1,
                    Report::End { is_complete: false } => return Err(CheckpointError::NotStored),
                }
            }
            if pending_shards > 0 && !can_report_more {
                return Err(Error::Gone.into());
            }

            // Idling also serves this station's connections to the page servers.
            let pause = if pending_shards > 0 {
                POLL_PERIOD
            } else {
                Duration::ZERO
            };
            self.store.idle(pause, &[]).map_err(host_error)?;
        }
        Ok(sent)
    }
}

/// A node's handle to the thread that uploads its shards. Each event and each request comes with
/// the number of its snapshot.
pub(crate) struct ShardUploader {
    events: Sender<(u64, UploadEvent)>,
    thread_waker: Arc<Waker>,
    requests: Receiver<(u64, UploadRequest)>,
    node_waker: Arc<Waker>,
}

impl ShardUploader {
    /// Starts the thread that uploads this station's part of each checkpoint to `store`, and
    /// returns the handle for the station's event loop. Events flow to the thread, and requests
    /// flow back. Each direction has a channel, and a waker that interrupts the receiver's `poll`.
    pub(crate) fn start(store: CheckpointStore) -> Result<Self> {
        let (event_sender, event_receiver) = channel();
        let (request_sender, request_receiver) = channel();
        let uploader = Self {
            events: event_sender,
            thread_waker: Arc::new(Waker::new()?),
            requests: request_receiver,
            node_waker: Arc::new(Waker::new()?),
        };
        let mut thread = UploadThread {
            store,
            requests: request_sender,
            node_waker: Arc::clone(&uploader.node_waker),
            // No snapshot yet. The first event starts one.
            number: 0,
            shard: None,
        };
        let waker = Arc::clone(&uploader.thread_waker);
        spawn("plurix-upload", move || thread.run(&event_receiver, &waker))?;
        Ok(uploader)
    }
}

impl Uploader for ShardUploader {
    fn submit(&self, number: u64, event: UploadEvent) {
        // The thread ends only with the process.
        let _ = self.events.send((number, event));
        self.thread_waker.wake();
    }

    fn poll(&self) -> Option<(u64, UploadRequest)> {
        if let Ok(request) = self.requests.try_recv() {
            return Some(request);
        }
        // Look again after the reset, which may have swallowed the wake-up for a new request.
        self.node_waker.reset();
        self.requests.try_recv().ok()
    }

    fn waker(&self) -> BorrowedFd<'_> {
        self.node_waker.as_fd()
    }
}

/// The state of the thread that uploads a node's shards.
struct UploadThread {
    store: CheckpointStore,
    requests: Sender<(u64, UploadRequest)>,
    node_waker: Arc<Waker>,
    /// The number of the latest snapshot, and its shard until that has ended.
    number: u64,
    shard: Option<Shard>,
}

/// The shard that a node is uploading.
#[derive(Default)]
struct Shard {
    /// The page numbers and the digests of the assigned pages.
    map: PageMap,
    /// The pages of each assignment.
    parts: Vec<RangeSet>,
    /// Number of assigned bytes that have not arrived from the snapshot.
    remaining: u64,
    /// The address in the checkpoint at which the process starts.
    base: u64,
    /// The pages that have been sent, because they differ from the previous checkpoint.
    changed: Vec<Range<u64>>,
    /// Number of pages that have been sent since the latest report.
    unreported: u64,
}

impl UploadThread {
    /// The body of the upload thread. Serves the connections to the page servers until `waker`
    /// announces `events`, and then handles those. Returns only with an error.
    fn run(&mut self, events: &Receiver<(u64, UploadEvent)>, waker: &Waker) -> Result<()> {
        loop {
            self.store
                .idle(Duration::MAX, &[waker.as_fd()])
                .map_err(host_error)?;
            // Reset before draining, so that an event that arrives meanwhile wakes the thread
            // again.
            waker.reset();
            for (number, event) in events.try_iter() {
                self.handle(number, event)?;
            }
        }
    }

    /// Advances the upload of this station's *shard*, its part of a checkpoint, by one event.
    ///
    /// The station that takes the checkpoint assigns pages and orders the start. This thread then
    /// requests the pages from the local snapshot, sends them, and reports the outcome. `number`
    /// identifies the snapshot: a higher one starts a new shard, and events for an older snapshot
    /// or an ended shard are ignored.
    fn handle(&mut self, number: u64, event: UploadEvent) -> Result<()> {
        if number > self.number {
            self.number = number;
            self.shard = Some(Shard::default());
        }
        // The shard is put back below, unless this event ends it.
        let Some(mut shard) = self.shard.take_if(|_| number == self.number) else {
            return Ok(());
        };
        match event {
            UploadEvent::Order(order) => match MESSAGE.decode(&order)? {
                Order::Assign(assignment) => {
                    shard.remaining += assignment.pages.len();
                    shard.parts.push(shard.map.accept(assignment));
                }
                Order::Begin {
                    ticket,
                    index,
                    base,
                } => {
                    shard.base = base;
                    self.store.begin_shard(ticket, index);
                    // Keep several requests in flight, so that reading overlaps with sending.
                    for _ in 0..WINDOW {
                        self.request(UploadRequest::Pages);
                    }
                }
            },
            UploadEvent::Pages(Some(pages)) => {
                self.request(UploadRequest::Pages);
                // The send fails if the checkpoint has been abandoned.
                if !self.send(&mut shard, &pages)? {
                    return self.report(&Report::End { is_complete: false });
                }
            }
            // `None` ends the snapshot. The shard is valid only if every assigned page has arrived.
            UploadEvent::Pages(None) if shard.remaining == 0 => return self.complete(shard),
            UploadEvent::Pages(None) | UploadEvent::Cancel => {
                self.store.abandon();
                return self.report(&Report::End { is_complete: false });
            }
        }
        self.shard = Some(shard);
        Ok(())
    }

    /// Uploads those of `pages` that differ from the previous checkpoint, and records them in
    /// `shard`, which is this station's part of the new one. Returns `false` if the checkpoint has
    /// been abandoned.
    fn send(&mut self, shard: &mut Shard, pages: &Contents) -> Result<bool> {
        shard.remaining -= pages.pages.bytes() as u64;
        let mut extents = Vec::new();
        for (range, bytes) in pages.shared_runs() {
            let addresses = shift(range, shard.base).into();
            // A capacity of zero forbids new page numbers. The station that takes the checkpoint
            // has assigned all of them in advance.
            extents.extend(shard.map.extents(&addresses, bytes, 0)?);
        }

        // Remember the addresses of the changed pages for the final report.
        for (numbers, _) in &extents {
            shard.unreported += numbers.len() as u64;
            for (_, addresses) in shard.map.addresses(numbers.clone()) {
                shard.changed.extend(addresses);
            }
        }
        // Report the progress in batches, to limit the number of messages.
        if shard.unreported * PAGE_BYTES >= PART_BYTES / 4 {
            self.report(&Report::Progress(std::mem::take(&mut shard.unreported)))?;
        }
        self.store.send(extents).map_err(host_error)
    }

    /// Ends this station's `shard` of a checkpoint after all its pages have been sent. Reports to
    /// the station that takes the checkpoint which pages have changed, and their digests, which the
    /// next checkpoint compares with. If the checkpoint has been abandoned, reports a failure.
    fn complete(&mut self, mut shard: Shard) -> Result<()> {
        let is_complete = self.store.end_shard().map_err(host_error)?;
        self.report(&Report::Progress(shard.unreported))?;
        shard.changed.sort_by_key(|range| range.start);
        let changed = RangeSet::from_iter(shard.changed);
        if is_complete {
            for part in &shard.parts {
                let digests = shard.map.digests.split_off(part);
                self.report(&Report::Stored(part.intersection(&changed), digests))?;
            }
        }
        self.report(&Report::End { is_complete })
    }

    /// Sends `report` to the home's checkpoint thread.
    fn report(&self, report: &Report) -> Result<()> {
        let is_last = matches!(report, Report::End { .. });
        let report = MESSAGE.encode(report)?;
        self.request(UploadRequest::Report { report, is_last });
        Ok(())
    }

    /// Passes `request` to the node's event loop, and wakes that.
    fn request(&self, request: UploadRequest) {
        // The send fails only while the companion exits.
        let _ = self.requests.send((self.number, request));
        self.node_waker.wake();
    }
}
