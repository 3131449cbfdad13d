//! Recovery lines of teams: what they cost who computes, how fast they are taken, and how soon a team
//! goes on from one when a station was killed.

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

/// The one team of a page server.
const TEAM: &str = "lines";
const STATIONS: u16 = 2;

/// What a team does to be measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Workload {
    /// A fifth of the pages changes between two lines, in runs of 64 pages.
    Contiguous,
    /// The same, and no two of these pages are neighbours.
    Scattered,
    /// All pages change before each line, and it is said when.
    Full,
    /// There is a line, and the team waits for one of its stations to die.
    AwaitFailure,
}

/// A station of such a team, with one worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CheckpointStation {
    join: String,
    workload: Workload,
    /// Of the team's memory.
    pages: usize,
    /// From one line to the next, at least.
    interval: Duration,
    /// How many lines are measured.
    checkpoints: u64,
}

impl CheckpointStation {
    pub(crate) fn run(self) -> Result<()> {
        print_value("began", monotonic_ns());
        let mut station = Station::join(&self.join.parse()?, Options::default())?;
        print_value("joined", monotonic_ns());
        let interval = self.interval;
        let mut team = TeamOptions::new(TEAM).stations(STATIONS);
        team.checkpoints = Some(CheckpointPolicy::every(interval));
        // The start of a replacement is timed, and should not include hashing the executable.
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

/// Lives in a team whose memory is so many pages, and says how many lines there were.
fn run_team(
    station: &mut Station,
    team: &TeamOptions,
    pages: usize,
    phase: impl Fn(&mut Worker<'_>, &WorkerPages, u64) -> plurix::Result<Phase<()>> + Sync,
) -> Result<()> {
    let report = station.run_team(team, &PagesProgram { pages, phase })?;
    print_value("lines", report.checkpoints);
    Ok(())
}

/// A program on so many pages, and what a worker does in a phase.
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

/// A worker's pages of the team's memory.
struct WorkerPages {
    region: Region<u8>,
    pages: Range<usize>,
}

impl WorkerPages {
    fn bytes(&self) -> Range<usize> {
        self.pages.start * PAGE_BYTES..self.pages.end * PAGE_BYTES
    }

    /// Writes all of their bytes: they are kept at the worker's station from then on.
    fn fill(&self, worker: &Worker<'_>) -> plurix::Result<()> {
        for page in self.pages.clone() {
            let begin = page * PAGE_BYTES;
            // No page is all zeros, or as the next one.
            let value = page as u8 | 1;
            let mut bytes = worker.write(self.region, begin..begin + PAGE_BYTES)?;
            bytes.fill(value);
        }
        Ok(())
    }

    /// Stores a byte to each of those that are chosen by their number.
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

/// Starts both stations of a team on `server`.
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

/// The number that a station says under this name, after whatever else.
fn read_value(station: &mut Process, name: &str) -> Result<u64> {
    loop {
        let line = station.read_line()?;
        if let Some((_, number)) = line.split_once(' ').filter(|(label, _)| *label == name) {
            return number
                .parse()
                .with_context(|| format!("a station said: {line}"));
        }
    }
}

/// A page server that takes a checkpoint of each line of 16 MiB or more, as the whole memory is, and none by time.
fn start_server(directory: &std::path::Path) -> Result<Server> {
    let config = CheckpointConfig::on_shutdown(CheckpointStrategy::NonBlocking);
    Server::start(directory, config)
}
