//! Cost of each stage of a commit and of a page miss, excluding socket I/O.
//!
//! Station and page server run in one thread. The sum of the stages is the minimum overhead over a
//! raw round trip, which explains the results of the `commit` and `miss` benchmarks.

use std::hint::black_box;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use plurix_apps::bank::SplitMix64;
use plurix_memory::HeapMemory;
use plurix_protocol::leader::{Command, Event, Leader, Settings};
use plurix_protocol::station::{Miss, Outcome, Station};
use plurix_protocol::{ConnectionId, Time};
use plurix_store::{Options, RealDisk, Store, boot_id};
use plurix_wire::message::{CommitRejection, ToLeader, ToStation};
use plurix_wire::{ClusterId, PAGE_BYTES, PageNumber, WriteSetBuilder, frame};

use super::heap_layout::{page_number, word_at};
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Percentiles, format_median};
use crate::timing::{Plan, monotonic_ns};

const DATA_PAGES: u64 = 64;
const CACHE_LINE: u64 = 32;
/// First page of the range that the miss benchmark fetches.
const FIRST_MISS_PAGE: u64 = 1000;
const HEAP_BYTES: u64 = 1 << 36;
const CONNECTION: ConnectionId = ConnectionId(1);
/// Timestamps of one commit or miss: one before each stage and one at the end.
type Timestamps = [u64; 8];
const COMMIT_STAGES: [&str; 7] = [
    "transaction",
    "encode request",
    "decode request",
    "validate and order",
    "append to WAL",
    "batch, encode reply",
    "decode reply, finish",
];
const MISS_STAGES: [&str; 7] = [
    "begin, miss",
    "encode request",
    "decode request",
    "serve",
    "batch, encode reply",
    "decode reply",
    "install, finish",
];

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let mut harness = Harness::new(directory.path())?;
    let mut random = SplitMix64::new(1);
    for _ in 0..plan.round_trips * 10 {
        harness.commit(&mut random)?;
    }
    let commit = || harness.commit(&mut random);
    let commit = measure_stages("commit", "1 read + 1 write", COMMIT_STAGES, plan, commit)?;
    harness.write_uncached_pages((plan.rounds * plan.round_trips) as u64)?;
    let mut page = FIRST_MISS_PAGE;
    let miss = measure_stages("miss", "page miss", MISS_STAGES, plan, || {
        page += 1;
        harness.miss(page_number(page - 1))
    })?;
    Ok(vec![commit, miss])
}

fn measure_stages(
    name: &str,
    description: &str,
    names: [&str; 7],
    plan: &Plan,
    mut operation: impl FnMut() -> Result<Timestamps>,
) -> Result<Measurement> {
    let mut sums = Vec::new();
    let mut stages: [Vec<f64>; 7] = Default::default();
    for _ in 0..plan.rounds {
        let mut samples: [Vec<f64>; 7] = Default::default();
        let clock = clock_overhead_ns();
        for _ in 0..plan.round_trips {
            let times = operation()?;
            for (samples, window) in samples.iter_mut().zip(times.windows(2)) {
                samples.push((window[1] - window[0]) as f64 - clock);
            }
        }
        let medians = samples.map(|samples| Percentiles::from_samples(samples).median);
        sums.push(medians.iter().sum());
        for (stage, median) in stages.iter_mut().zip(medians) {
            stage.push(median);
        }
    }
    let name = format!("{name}-breakdown");
    let description = format!("{description}, station and server time excluding sockets");
    let mut measurement = Measurement::new(name, description, "ns", sums);
    for (name, stage) in names.iter().zip(stages) {
        measurement = measurement.note(format!("{:>6} ns  {name}", format_median(stage)));
    }
    Ok(measurement)
}

/// Returns the cost of reading the clock, in nanoseconds.
fn clock_overhead_ns() -> f64 {
    const CALLS: u32 = 1000;
    let started = monotonic_ns();
    for _ in 0..CALLS {
        black_box(monotonic_ns());
    }
    (monotonic_ns() - started) as f64 / f64::from(CALLS)
}

/// A station and a page server that are connected by in-memory buffers.
struct Harness {
    station: Station,
    pages: HeapMemory,
    leader: Leader,
    store: Store<RealDisk>,
    now: Time,
    /// Encoded frames in transit to the leader.
    to_leader: Vec<u8>,
    to_station: Vec<u8>,
}

impl Harness {
    fn new(directory: &std::path::Path) -> Result<Self> {
        let options = Options::new(HEAP_BYTES, ClusterId([1; 16]), boot_id()?);
        let mut store = Store::create_or_open(RealDisk::new(directory.join("heap")), options)?;
        let durability = plurix_wire::Durability::Memory;
        let mut leader = Leader::new(Settings::new(HEAP_BYTES, durability));
        store.replay(|record| leader.replay(record))?;
        leader.start(Time(0), store.next_term(), None);
        leader.handle(Time(0), Event::LogSpace(store.commit_capacity()));
        let mut station = Station::new(plurix_protocol::station::Settings {
            read_ahead: 1,
            ..Default::default()
        });
        station.connected(Time(0));
        let mut harness = Self {
            station,
            pages: HeapMemory::reserve(HEAP_BYTES)?,
            leader,
            store,
            now: Time(1),
            to_leader: Vec::new(),
            to_station: Vec::new(),
        };
        harness.exchange()?;
        for page in 0..2 * DATA_PAGES {
            harness.install(page_number(page))?;
        }
        Ok(harness)
    }

    /// Writes `count` pages that the station does not cache.
    fn write_uncached_pages(&mut self, count: u64) -> Result<()> {
        for page in 0..count {
            while !self.write_page(page)? {
                // Wait for the next WAL segment to be preallocated.
                std::thread::sleep(Duration::from_millis(1));
                self.poll_leader()?;
            }
        }
        Ok(())
    }

    /// Commits a full page. Returns `false` if the WAL is full.
    fn write_page(&mut self, page: u64) -> Result<bool> {
        let mut builder = WriteSetBuilder::new();
        let bytes = [page as u8 | 1; PAGE_BYTES];
        builder.push(page_number(FIRST_MISS_PAGE + page), 0, &bytes);
        self.station.begin(&mut self.pages).context("not joined")?;
        self.station.commit(Vec::new(), builder.finish());
        self.exchange()?;
        match self.station.finish_commit(&mut self.pages) {
            Outcome::Committed(_) => Ok(true),
            Outcome::Rejected(CommitRejection::LogFull) => Ok(false),
            outcome => bail!("{outcome:?}"),
        }
    }

    /// Fetches a page.
    fn install(&mut self, page: PageNumber) -> Result<()> {
        self.station.begin(&mut self.pages).context("not joined")?;
        while !self.pages.is_present(page) {
            if self.station.miss(page, &self.pages) == Miss::Pending {
                self.exchange()?;
            }
        }
        self.station.abort(&mut self.pages);
        Ok(())
    }

    fn exchange(&mut self) -> Result<()> {
        self.encode_requests()?;
        if !self.to_leader.is_empty() {
            let message = self.decode_request()?;
            self.handle_request(message);
        }
        self.poll_leader()?;
        self.encode_replies()?;
        self.receive_replies()
    }

    /// Runs one update transaction and returns the timestamps between its stages.
    fn commit(&mut self, random: &mut SplitMix64) -> Result<Timestamps> {
        self.now.0 += 10_000;
        let mut times = [monotonic_ns(); 8];
        self.transact(random)?;
        self.send_request(&mut times)?;
        self.poll_leader()?;
        times[5] = monotonic_ns();
        self.encode_replies()?;
        times[6] = monotonic_ns();
        self.receive_replies()?;
        ensure!(self.station.has_commit_result(), "the commit got no reply");
        let outcome = self.station.finish_commit(&mut self.pages);
        times[7] = monotonic_ns();
        ensure!(matches!(outcome, Outcome::Committed(_)), "{outcome:?}");
        Ok(times)
    }

    /// Runs one transaction that reads an uncached page, and returns the timestamps between its
    /// stages.
    fn miss(&mut self, page: PageNumber) -> Result<Timestamps> {
        self.now.0 += 10_000;
        let mut times = [monotonic_ns(); 8];
        self.station.begin(&mut self.pages).context("not joined")?;
        let result = self.station.miss(page, &self.pages);
        let is_miss = result == Miss::Pending;
        ensure!(is_miss, "expected a miss on page {page}, got {result:?}");
        self.send_request(&mut times)?;
        self.encode_replies()?;
        times[5] = monotonic_ns();
        self.receive_replies()?;
        times[6] = monotonic_ns();
        let result = self.station.miss(page, &self.pages);
        ensure!(
            result == Miss::Installed,
            "expected page {page} to be installed, got {result:?}"
        );
        black_box(self.pages.read::<u64>(page.offset())?);
        self.station.abort(&mut self.pages);
        times[7] = monotonic_ns();
        Ok(times)
    }

    /// Delivers the station's request to the leader. Commits and misses share these stages.
    fn send_request(&mut self, times: &mut Timestamps) -> Result<()> {
        times[1] = monotonic_ns();
        self.encode_requests()?;
        times[2] = monotonic_ns();
        let message = self.decode_request()?;
        times[3] = monotonic_ns();
        self.handle_request(message);
        times[4] = monotonic_ns();
        Ok(())
    }

    fn transact(&mut self, random: &mut SplitMix64) -> Result<()> {
        let (read, written) = (random.next_below(DATA_PAGES), random.next_below(DATA_PAGES));
        let value = random.next_u64();
        self.station.begin(&mut self.pages).context("not joined")?;
        let heap = &mut self.pages;
        let seen = *heap.read::<u64>(word_at(read, CACHE_LINE).offset())?;
        *heap.open::<u64>(word_at(DATA_PAGES + written, CACHE_LINE).offset())? = value ^ (seen & 1);
        let writes = heap.write_set();
        self.station.commit(heap.read_set(), writes);
        Ok(())
    }

    fn encode_requests(&mut self) -> Result<()> {
        while let Some(message) = self.station.poll() {
            frame::encode(message, &mut self.to_leader)?;
        }
        Ok(())
    }

    fn decode_request(&mut self) -> Result<ToLeader> {
        let message = frame::decode(&self.to_leader)?;
        self.to_leader.clear();
        Ok(message)
    }

    fn handle_request(&mut self, message: ToLeader) {
        let event = Event::Message(CONNECTION, message);
        self.leader.handle(self.now, event);
    }

    fn poll_leader(&mut self) -> Result<()> {
        while let Some(command) = self.leader.poll() {
            match command {
                Command::Append(record) => self.store.append(&record)?,
                Command::Send(_, message) => frame::encode(&message, &mut self.to_station)?,
                _ => {}
            }
        }
        self.store.maintain(Duration::from_nanos(self.now.0));
        let capacity = self.store.commit_capacity();
        self.leader.handle(self.now, Event::LogSpace(capacity));
        Ok(())
    }

    fn encode_replies(&mut self) -> Result<()> {
        while let Some(connection) = self.leader.flushable(self.now) {
            if let Some(batch) = self.leader.batch(self.now, connection) {
                frame::encode(&batch, &mut self.to_station)?;
            }
        }
        Ok(())
    }

    fn receive_replies(&mut self) -> Result<()> {
        let mut rest = &self.to_station[..];
        while let Some(length) = frame::length(rest, frame::FRAME_BYTES_MAX)? {
            let (frame, after) = rest.split_at(length);
            let message: ToStation = frame::decode(frame)?;
            self.station.handle(self.now, message)?;
            rest = after;
        }
        self.to_station.clear();
        Ok(())
    }
}
