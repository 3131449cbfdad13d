//! Team checkpoints: their overhead, pause time and throughput, and the recovery time after a
//! station is killed.

mod cycles;
pub(super) mod overhead;
pub(super) mod pause_time;
pub(super) mod recovery;
pub(super) mod throughput;

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use plurix::team::{CheckpointPolicy, Phase, Program, Region, Setup, TeamOptions, Worker};
use plurix::{Options, Station};
use plurix_wire::{CheckpointStrategy, PAGE_BYTES};
use serde::{Deserialize, Serialize};

use crate::process::{Affinity, CheckpointConfig, Process, Server};
use crate::roles::Role;
use crate::timing::monotonic_ns;
use cycles::Cycles;

/// Name of the team. Each page server runs only one.
const TEAM: &str = "checkpoints";
const STATIONS: u16 = 2;

/// The write pattern of the measured team.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Workload {
    /// A fifth of the pages changes between checkpoints, in extents of 64 pages.
    Contiguous,
    /// A fifth of the pages changes between checkpoints, and no two changed pages are adjacent.
    Scattered,
    /// All pages change before each checkpoint, when the benchmark requests it on stdin.
    Full,
    /// The team takes one checkpoint and then waits for a station to be killed.
    AwaitFailure,
}

/// One station of the measured team, with a single worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CheckpointStation {
    join: String,
    workload: Workload,
    /// Size of the team's memory in pages.
    pages: usize,
    /// Minimum time between checkpoints.
    interval: Duration,
    /// Number of checkpoints to measure.
    checkpoints: u64,
}

impl CheckpointStation {
    pub(crate) fn run(self) -> Result<()> {
        print_value("started", monotonic_ns());
        let mut station = Station::join(&self.join.parse()?, Options::default())?;
        print_value("joined", monotonic_ns());
        let interval = self.interval;
        let mut team = TeamOptions::new(TEAM).stations(STATIONS);
        team.checkpoints = Some(CheckpointPolicy::every(interval));
        // Use a fixed fingerprint. The default is a hash of the executable, and computing it would
        // add to the measured startup time of a replacement station.
        team.fingerprint = Some(0);
        team.announce_resume = false;
        let (pages, checkpoints) = (self.pages, self.checkpoints);
        match self.workload {
            Workload::Contiguous | Workload::Scattered => {
                let extent_pages = if self.workload == Workload::Contiguous {
                    64
                } else {
                    1
                };
                let cycles = Cycles::new(extent_pages, interval, checkpoints);
                run_team(&mut station, &team, pages, |worker, own, phase| {
                    cycles.phase(worker, own, phase)
                })?;
                cycles.print_timestamps();
            }
            Workload::Full => run_team(&mut station, &team, pages, |worker, own, phase| {
                throughput::phase(checkpoints, worker, own, phase)
            })?,
            Workload::AwaitFailure => run_team(&mut station, &team, pages, recovery::phase)?,
        }
        Ok(())
    }
}

/// Runs `phase` in a team with `pages` pages of memory, then prints the number of checkpoints
/// taken.
fn run_team(
    station: &mut Station,
    team: &TeamOptions,
    pages: usize,
    phase: impl Fn(&mut Worker<'_>, &WorkerPages, u64) -> plurix::Result<Phase<()>> + Sync,
) -> Result<()> {
    let report = station.run_team(team, &PagesProgram { pages, phase })?;
    print_value("checkpoints", report.checkpoints);
    Ok(())
}

/// A team program with one region of `pages` pages and a closure as its phase function.
struct PagesProgram<F> {
    pages: usize,
    phase: F,
}

impl<F> Program for PagesProgram<F>
where
    F: Fn(&mut Worker<'_>, &WorkerPages, u64) -> plurix::Result<Phase<()>> + Sync,
{
    type Data = Region<u8>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Region<u8>> {
        setup.region(self.pages * PAGE_BYTES)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        region: &Region<u8>,
        phase: u64,
    ) -> plurix::Result<Phase<()>> {
        let own = WorkerPages {
            region: *region,
            pages: worker.chunk(self.pages),
        };
        (self.phase)(worker, &own, phase)
    }
}

/// A worker's share of the team's memory.
struct WorkerPages {
    region: Region<u8>,
    pages: Range<usize>,
}

impl WorkerPages {
    fn bytes(&self) -> Range<usize> {
        self.pages.start * PAGE_BYTES..self.pages.end * PAGE_BYTES
    }

    /// Writes every byte, which makes the worker's station the home of these pages.
    fn fill(&self, worker: &Worker<'_>) -> plurix::Result<()> {
        for page in self.pages.clone() {
            let begin = page * PAGE_BYTES;
            // Set the lowest bit, so that no page is all zeros.
            let value = page as u8 | 1;
            let mut bytes = worker.write(self.region, begin..begin + PAGE_BYTES)?;
            bytes.fill(value);
        }
        Ok(())
    }

    /// Writes one byte to each page whose number `is_selected` accepts.
    fn touch(
        &self,
        worker: &Worker<'_>,
        value: u8,
        is_selected: impl Fn(usize) -> bool,
    ) -> plurix::Result<()> {
        let mut bytes = worker.write(self.region, self.bytes())?;
        for (at, page) in self.pages.clone().enumerate() {
            if is_selected(page) {
                bytes[at * PAGE_BYTES] = value | 1;
            }
        }
        Ok(())
    }
}

fn print_value(label: &str, number: u64) {
    println!("{label} {number}");
}

/// Spawns both stations of a team that joins `server`.
fn spawn_team(
    server: &Server,
    workload: Workload,
    pages: u64,
    interval: Duration,
    checkpoints: u64,
) -> Result<[Process; 2]> {
    let spawn = || spawn_station(server, workload, pages, interval, checkpoints);
    Ok([spawn()?, spawn()?])
}

fn spawn_station(
    server: &Server,
    workload: Workload,
    pages: u64,
    interval: Duration,
    checkpoints: u64,
) -> Result<Process> {
    let station = Role::CheckpointStation(CheckpointStation {
        join: server.address.to_string(),
        workload,
        pages: pages as usize,
        interval,
        checkpoints,
    });
    Process::spawn_role(&station, Affinity::Any)
}

/// Skips the station's output until a line with `name`, and returns that line's value.
fn read_value(station: &mut Process, name: &str) -> Result<u64> {
    loop {
        let line = station.read_line()?;
        if let Some((_, number)) = line.split_once(' ').filter(|(label, _)| *label == name) {
            return number
                .parse()
                .with_context(|| format!("invalid output from a station: {line}"));
        }
    }
}

/// Starts a page server without periodic checkpoints. It still takes a heap checkpoint after each
/// team checkpoint of at least 16 MiB, which includes every full one.
fn start_server(directory: &std::path::Path) -> Result<Server> {
    let config = CheckpointConfig::on_shutdown(CheckpointStrategy::NonBlocking);
    Server::start(directory, config)
}
