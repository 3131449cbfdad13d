//! Lets each station upload the pages that it owns of a distributed process, as its own shard.
//!
//! ```text
//!   checkpoint thread ── Assign …, Begin ──► uploader ── pages ──► shard stores
//!                     ◄─ Progress …, Stored …, End ──┘
//! ```
//!
//! The *home* is the station that has the program's process and takes the checkpoint. The *nodes*
//! are the other stations that run its threads. A *shard* is one station's part of a checkpoint.
//! The home sends *orders* to a node's uploader, which answers with *reports*.
//!
//! Only page numbers and *digests*, the hashes by which unchanged pages are recognized, pass
//! through the home. The leading page server commits the checkpoint once all shards are stored.
//!
//! Each station caches pages of the process, and exactly one station *owns* each cached page. A
//! *snapshot* is a copy-on-write copy of such pages. The `tracer` is the home's thread that
//! controls the program and exchanges messages with the nodes.
//!
//! **Invariant**: an uploader completes its shard only after it has seen every assigned page.

use std::ops::Range;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use plurix::checkpoint::{CheckpointStore, CheckpointTicket, Extent};
use plurix::envelope::Format;
use plurix_checkpointer::distributed::{Contents, UploadEvent, UploadRequest, Uploader};
use plurix_checkpointer::{Digests, Error, PAGE_BYTES, RangeSet, Result};
use serde::{Deserialize, Serialize};

use super::Uploaded;
use super::node_loads::NodeLoader;
use super::page_map::{Assignment, PageMap};
use super::page_writer::PageWriter;
use crate::error::CheckpointError;
use crate::failure::spawn;
use crate::host_error;
use crate::tracer_thread::TracerThread;
use crate::waker::Waker;

pub(super) const MESSAGE: Format = Format::new("shard upload message", 1);
/// Number of bytes of pages whose digests are sent in one message.
const ASSIGNMENT_BYTES: u64 = 64 << 20;
/// Number of sent bytes after which an uploader reports its progress.
const PROGRESS_BYTES: u64 = ASSIGNMENT_BYTES / 4;
/// Number of blocks that an uploader requests ahead.
const REQUESTS_IN_FLIGHT: usize = 4;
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
    /// Number of nodes, each of which uploads a shard.
    node_count: usize,
}

impl RemotePages {
    /// Makes each station take a snapshot of its *share* of the `cached` pages, while the program
    /// is paused. The nodes start to upload their shares to the checkpoint that `ticket`
    /// identifies. The home does so later, in `send_home_share`.
    ///
    /// `cached` has the modified pages in the caches of all stations. `pages_by_node` has the pages
    /// that each station owns, the home's first. Both have addresses of the process, and adding
    /// `base` gives those in the checkpoint.
    pub(super) fn snapshot(
        ticket: CheckpointTicket,
        pages_by_node: &[RangeSet],
        cached: &RangeSet,
        base: u64,
        writer: &mut PageWriter,
        tracer: &TracerThread,
    ) -> Result<Self> {
        let mut shares = Vec::new();
        for (shard_index, owned) in (0..).zip(pages_by_node) {
            let share = cached.intersection(owned);
            let is_home = shard_index == 0;
            let orders = if is_home {
                Vec::new()
            } else {
                delegate_shard(writer, ticket, shard_index, &share, base)?
            };
            shares.push((share, orders));
        }

        let total_bytes: u64 = shares.iter().map(|(share, _)| share.len()).sum();
        assert_eq!(total_bytes, cached.len(), "each page has one owner");
        let home_bytes = shares.first().map_or(0, |(share, _)| share.len());

        // Send each station its share and its orders, which starts the snapshots and the uploads.
        tracer.call(move |tree, _| tree.begin_remote_snapshot(shares))?;
        Ok(Self {
            pages: shift_all(cached, base),
            base,
            home_bytes,
            node_count: pages_by_node.len().saturating_sub(1),
        })
    }

    /// Uploads the pages in the snapshot of the home's own cache. Returns the number of sent bytes.
    pub(super) fn send_home_share(
        &self,
        writer: &mut PageWriter,
        tracer: &TracerThread,
    ) -> Uploaded {
        let mut sent_bytes = 0;
        let mut remaining_bytes = self.home_bytes;
        while remaining_bytes > 0 {
            // This blocks until the next parts of the snapshot are available.
            let parts = tracer.call(|tree, host| tree.read_remote_snapshot(host))?;
            // The snapshot has ended although pages are missing, so treat the program as gone.
            if parts.is_empty() {
                return Err(Error::Gone.into());
            }
            for part in parts {
                remaining_bytes -= part.pages.bytes() as u64;
                // Send each range of consecutive pages. `send` omits the unchanged ones.
                for (process_addresses, contents) in part.shared_runs() {
                    let checkpoint_addresses = shift(process_addresses, self.base);
                    sent_bytes += writer.send(&checkpoint_addresses.into(), contents)?;
                }
            }
        }
        Ok(sent_bytes)
    }

    /// Waits until all nodes have uploaded their shards, and returns the total bytes. Records the
    /// digests that they report, so that the next checkpoint can skip unchanged pages, and adds
    /// their progress to the job's status. Fails with `NotStored` if a node abandons its shard.
    pub(super) fn await_shards(&self, writer: &mut PageWriter, tracer: &TracerThread) -> Uploaded {
        let mut pending_shards = self.node_count;
        let mut sent_bytes = 0;
        while pending_shards > 0 {
            let received = tracer.call(|tree, host| tree.read_upload_reports(host))?;
            for report in received.reports {
                match MESSAGE.decode(&report).map_err(Error::from)? {
                    Report::Progress(page_count) => writer.store.add_uploaded(page_count),
                    Report::Stored(changed, digests) => {
                        sent_bytes += changed.len();
                        writer.map.merge_delegated(&changed, digests);
                    }
                    Report::End { is_complete: true } => pending_shards -= 1,
                    Report::End { is_complete: false } => return Err(CheckpointError::NotStored),
                }
            }
            // A shard is missing, but no report can follow, so treat the program as gone.
            if pending_shards > 0 && !received.is_active {
                return Err(Error::Gone.into());
            }

            // `idle` also serves the connections to the page servers, so call it even if there is
            // nothing left to wait for.
            let idle_time = if pending_shards > 0 {
                POLL_PERIOD
            } else {
                Duration::ZERO
            };
            writer.store.idle(idle_time, &[]).map_err(host_error)?;
        }
        Ok(sent_bytes)
    }
}

/// Assigns page numbers to a node's `pages`, because only the home can do that. Returns the encoded
/// orders that make the node upload them as shard `index` of the checkpoint that `ticket`
/// identifies. `base` converts addresses of the process to those in the checkpoint.
fn delegate_shard(
    writer: &mut PageWriter,
    ticket: CheckpointTicket,
    index: u16,
    pages: &RangeSet,
    base: u64,
) -> Result<Vec<Vec<u8>>> {
    let mut orders = Vec::new();
    for part in shift_all(pages, base).chunks(ASSIGNMENT_BYTES) {
        let assignment = writer.map.delegate(part, writer.store.capacity())?;
        orders.push(MESSAGE.encode(&Order::Assign(assignment))?);
    }
    let begin = Order::Begin {
        ticket,
        index,
        base,
    };
    orders.push(MESSAGE.encode(&begin)?);
    Ok(orders)
}

/// A message from a node's event loop to its upload thread.
enum Command {
    /// An event of the snapshot with this number.
    Upload(u64, UploadEvent),
    /// An encoded order for the [`NodeLoader`].
    Load(Vec<u8>),
}

/// A node's handle to the thread that uploads its shards. Each event and each request comes with
/// the number of its snapshot.
pub(crate) struct ShardUploader {
    events: Sender<Command>,
    thread_waker: Arc<Waker>,
    requests: Receiver<(u64, UploadRequest)>,
    event_loop_waker: Arc<Waker>,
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
            event_loop_waker: Arc::new(Waker::new()?),
        };
        let mut thread = UploadThread {
            store,
            requests: request_sender,
            event_loop_waker: Arc::clone(&uploader.event_loop_waker),
            // No snapshot yet. The first event starts one.
            snapshot_number: 0,
            shard: None,
            loader: NodeLoader::default(),
        };
        let waker = Arc::clone(&uploader.thread_waker);
        spawn("plurix-upload", move || thread.run(&event_receiver, &waker))?;
        Ok(uploader)
    }
}

impl Uploader for ShardUploader {
    fn submit(&self, number: u64, event: UploadEvent) {
        // The thread ends only with the process.
        let _ = self.events.send(Command::Upload(number, event));
        self.thread_waker.wake();
    }

    fn load(&self, order: Vec<u8>) {
        let _ = self.events.send(Command::Load(order));
        self.thread_waker.wake();
    }

    fn poll(&self) -> Option<(u64, UploadRequest)> {
        if let Ok(request) = self.requests.try_recv() {
            return Some(request);
        }
        // Look again after the reset, which may have swallowed the wake-up for a new request.
        self.event_loop_waker.reset();
        self.requests.try_recv().ok()
    }

    fn waker(&self) -> BorrowedFd<'_> {
        self.event_loop_waker.as_fd()
    }
}

/// The state of the thread that uploads a node's shards.
struct UploadThread {
    store: CheckpointStore,
    requests: Sender<(u64, UploadRequest)>,
    event_loop_waker: Arc<Waker>,
    /// The number of the latest snapshot, and its shard until that has ended.
    snapshot_number: u64,
    shard: Option<Shard>,
    loader: NodeLoader,
}

/// The shard that a node is uploading.
#[derive(Default)]
struct Shard {
    /// The page numbers and the digests of the assigned pages.
    map: PageMap,
    /// The pages of each assignment.
    assignments: Vec<RangeSet>,
    /// Number of assigned bytes that have not arrived from the snapshot.
    missing_bytes: u64,
    /// The address in the checkpoint at which the process starts.
    base: u64,
    /// The pages that have been sent, because they differ from the previous checkpoint.
    changed: Vec<Range<u64>>,
    /// Number of pages that have been sent since the latest report.
    unreported_pages: u64,
}

impl Shard {
    /// Adds the pages of `assignment` to those that the snapshot must deliver.
    fn add_assignment(&mut self, assignment: Assignment) {
        self.missing_bytes += assignment.pages.len();
        let assigned_pages = self.map.accept(assignment);
        self.assignments.push(assigned_pages);
    }

    /// Records that `contents` have arrived from the snapshot. Returns the pages among them that
    /// differ from the previous checkpoint, as *extents*: ranges of page numbers with their bytes.
    fn record_arrival(&mut self, contents: &Contents) -> Result<Vec<Extent>> {
        // The home has assigned all page numbers in advance, so this map may allocate none.
        const NO_CAPACITY: u32 = 0;

        self.missing_bytes -= contents.pages.bytes() as u64;
        let mut extents = Vec::new();
        // Compare each range of consecutive pages with the digests of the previous checkpoint.
        for (process_addresses, bytes) in contents.shared_runs() {
            let pages = RangeSet::from(shift(process_addresses, self.base));
            extents.extend(self.map.changed_extents(&pages, bytes, NO_CAPACITY)?);
        }

        // The home gets the count of these pages as progress, and their addresses at the end.
        for (numbers, _) in &extents {
            self.unreported_pages += numbers.len() as u64;
            for (_, addresses_if_assigned) in self.map.addresses_of(numbers.clone()) {
                self.changed.extend(addresses_if_assigned);
            }
        }
        Ok(extents)
    }
}

impl UploadThread {
    /// The body of the upload thread. Serves the connections to the page servers until `waker`
    /// announces `events`, and then handles those. Returns only with an error.
    fn run(&mut self, events: &Receiver<Command>, waker: &Waker) -> Result<()> {
        loop {
            self.store
                .idle(Duration::MAX, &[waker.as_fd()])
                .map_err(host_error)?;
            // Reset before draining, so that an event that arrives meanwhile wakes the thread
            // again.
            waker.reset();
            for command in events.try_iter() {
                match command {
                    Command::Upload(snapshot_number, event) => {
                        self.handle(snapshot_number, event)?
                    }
                    Command::Load(order) => {
                        let loaded = self.loader.load(&self.store, &order)?;
                        self.request(loaded);
                    }
                }
            }
        }
    }

    /// Passes `event` on to the upload of this station's shard. Each checkpoint has a higher
    /// `snapshot_number`, so a new number starts a new shard. Events for an older snapshot, or for
    /// a shard that has ended, are ignored.
    fn handle(&mut self, snapshot_number: u64, event: UploadEvent) -> Result<()> {
        if snapshot_number < self.snapshot_number {
            return Ok(());
        }
        if snapshot_number > self.snapshot_number {
            self.snapshot_number = snapshot_number;
            self.shard = Some(Shard::default());
        }
        if let Some(shard) = self.shard.take() {
            self.shard = self.advance_shard(shard, event)?;
        }
        Ok(())
    }

    /// Advances the upload of `shard` by one event: an order from the home, or pages from the local
    /// snapshot. Returns the shard, unless this event ends it.
    fn advance_shard(&mut self, mut shard: Shard, event: UploadEvent) -> Result<Option<Shard>> {
        match event {
            UploadEvent::Order(order) => {
                self.execute_order(&mut shard, MESSAGE.decode(&order)?);
                Ok(Some(shard))
            }
            UploadEvent::Pages(Some(pages)) => {
                // Request more first, so that reading overlaps with sending.
                self.request(UploadRequest::Pages);
                let is_abandoned = !self.send_changed(&mut shard, &pages)?;
                if is_abandoned {
                    self.report(&Report::End { is_complete: false })?;
                    return Ok(None);
                }
                Ok(Some(shard))
            }
            // The snapshot has ended, and has delivered every assigned page.
            UploadEvent::Pages(None) if shard.missing_bytes == 0 => {
                self.complete(shard)?;
                Ok(None)
            }
            // The snapshot has ended although pages are missing, or the upload is canceled.
            UploadEvent::Pages(None) | UploadEvent::Cancel => {
                self.store.abandon();
                self.report(&Report::End { is_complete: false })?;
                Ok(None)
            }
        }
    }

    /// Executes an `order` from the home, which first assigns pages, and then starts their upload.
    fn execute_order(&mut self, shard: &mut Shard, order: Order) {
        match order {
            Order::Assign(assignment) => shard.add_assignment(assignment),
            Order::Begin {
                ticket,
                index,
                base,
            } => {
                shard.base = base;
                self.store.begin_shard(ticket, index);
                // Request several blocks from the snapshot, so that reading overlaps with sending.
                for _ in 0..REQUESTS_IN_FLIGHT {
                    self.request(UploadRequest::Pages);
                }
            }
        }
    }

    /// Uploads the pages in `contents` that differ from the previous checkpoint, and records them
    /// in `shard`. Returns `false` if the checkpoint has been abandoned.
    fn send_changed(&mut self, shard: &mut Shard, contents: &Contents) -> Result<bool> {
        let extents = shard.record_arrival(contents)?;
        // Report the progress in batches, to limit the number of messages.
        if shard.unreported_pages * PAGE_BYTES >= PROGRESS_BYTES {
            let page_count = std::mem::take(&mut shard.unreported_pages);
            self.report(&Report::Progress(page_count))?;
        }
        self.store.send(extents).map_err(host_error)
    }

    /// Ends this station's `shard` after all its pages have been sent, and reports the outcome.
    fn complete(&mut self, shard: Shard) -> Result<()> {
        // `end_shard` returns `false` if the checkpoint has been abandoned.
        let is_complete = self.store.end_shard().map_err(host_error)?;
        self.report(&Report::Progress(shard.unreported_pages))?;
        if is_complete {
            self.report_stored_pages(shard)?;
        }
        self.report(&Report::End { is_complete })
    }

    /// Reports which pages of `shard` have changed, and the digests of all its pages, which the
    /// next checkpoint compares with.
    fn report_stored_pages(&self, mut shard: Shard) -> Result<()> {
        // A `RangeSet` is built fastest from ascending ranges.
        shard.changed.sort_by_key(|range| range.start);
        let changed = RangeSet::from_iter(shard.changed);
        // The pages were assigned in portions that fit into a message, so report them likewise.
        for assigned in &shard.assignments {
            let digests = shard.map.digests.split_off(assigned);
            self.report(&Report::Stored(assigned.intersection(&changed), digests))?;
        }
        Ok(())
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
        let _ = self.requests.send((self.snapshot_number, request));
        self.event_loop_waker.wake();
    }
}
