//! A station as the host of programs: it claims seats that nobody has, and keeps a process running for each.
//!
//! ```text
//!   look ──► a slot is free ──► claimed ──► supervisor: runs and restarts the worker process
//!     ▲                                        │
//!     └── the job has ended: kill the worker ◄─┴──► it cannot be restarted: the job fails
//! ```
//!
//! Stations claim free slots without coordination. Each one raises its [quota] the longer a slot
//! stays free, which spreads the workers evenly and moves a lost station's workers within 0.3 s.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::team::job::{self, environment};
use plurix::{ErrorKind, Incarnation, Result, Station};
use rustix::fs::{MemfdFlags, memfd_create};
use tracing::warn;

use crate::collector::Collector;
use crate::record::{Record, record};
use crate::rust::Capture;
use crate::submit::Texts;
use crate::supervisor::{Channel, Exit, Supervisor};
use crate::{EXCLUDED, Ending, catalog, finish, slots};

/// Time from the loss of a station until the others claim their share of its slots rounded down,
/// rounded up, and all of them. The first delay lets a restarted station take its slots back.
const TAKEOVER_DELAYS_MS: [u128; 3] = [150, 200, 300];
/// The same for a new job, whose stations may still be starting.
const START_DELAYS_MS: [u128; 3] = [50, 100, 500];
/// A station that was excluded from a job claims one of its slots again only if the slot has been
/// free for this long, which means that no other station is left.
const EXCLUDED_DELAY: Duration = Duration::from_secs(5);
/// Interval between two calls of [`Host::look`] while a deadline is running, and otherwise.
const BUSY_PERIOD: Duration = Duration::from_millis(10);
const IDLE_PERIOD: Duration = Duration::from_millis(100);

/// What the processes of programs need to know.
#[derive(Debug, Clone)]
pub struct HostOptions {
    /// Where the page server is.
    pub address: Address,
    /// What protects their connections, as [`environment`] names it.
    pub protection: Vec<(&'static str, OsString)>,
    /// The same for the station's own additional sessions.
    pub credentials: Credentials,
}

/// See the module's text. When it is dropped its processes end.
#[derive(Debug)]
pub struct Host {
    options: HostOptions,
    running: BTreeMap<(u64, usize), Arc<Supervisor>>,
    /// Since when this station has seen a program lack somebody.
    lacking: BTreeMap<u64, Instant>,
    /// Jobs from which this host was excluded because it cannot reach another of their hosts.
    excluded: BTreeSet<u64>,
    files: BTreeMap<u64, Arc<Executable>>,
    events: Sender<Ended>,
    exits: Receiver<Ended>,
    collector: Collector,
}

/// A worker process has exited and will not be restarted on this host.
#[derive(Debug)]
struct Ended {
    /// The incarnation of this station that claimed the slot.
    owner: Incarnation,
    number: u64,
    exit: Exit,
}

/// A program's file and its texts, on this machine.
#[derive(Debug)]
struct Executable {
    texts: Texts,
    path: PathBuf,
    /// The open file that `path` refers to.
    _file: Option<OwnedFd>,
    input: Option<File>,
    /// `None` for a C job.
    rust: Option<job::Settings>,
}

impl Host {
    /// That of a station that has no programs yet.
    #[must_use]
    pub fn new(mut options: HostOptions) -> Self {
        // Workers run in the job's directory, not in the station's.
        options.address = options.address.absolute();
        let (events, exits) = channel();
        Self {
            options,
            running: BTreeMap::new(),
            lacking: BTreeMap::new(),
            excluded: BTreeSet::new(),
            files: BTreeMap::new(),
            events,
            exits,
            collector: Collector::default(),
        }
    }

    /// Looks what programs need; to be called now and then, by a station that hears of changes meanwhile.
    /// Returns a warning for the operator, if there is one.
    pub fn look(&mut self, station: &mut Station) -> Result<Option<String>> {
        while let Ok(ended) = self.exits.try_recv() {
            self.handle(station, ended)?;
        }
        let running = station.transaction(|tx| {
            let mut running = Vec::new();
            for number in catalog::active(tx)? {
                if let Some(at) = record(tx, number)?
                    && tx.get(at)?.is_running()
                {
                    running.push(*tx.get(at)?);
                }
            }
            Ok(running)
        })?;
        self.end_others(station, &running);
        for record in &running {
            self.claim_slots(station, record)?;
            self.check_workers(station, record.number)?;
        }
        self.collector.poll(station, &self.options)
    }

    /// Ends the job of a worker that is not restarted, or leaves the job to other hosts.
    fn handle(&mut self, station: &mut Station, ended: Ended) -> Result<()> {
        let Ended {
            owner,
            number,
            exit,
        } = ended;
        if let (EXCLUDED, Some(text)) = (exit.code, &exit.failure) {
            if self.excluded.insert(number) {
                warn!(target: "plurix::progress", "job {number}: {text}");
            }
            // `end_others` then kills the remaining workers of the job on this host.
            return station.transaction(|tx| {
                if let Some(at) = record(tx, number)? {
                    let claims = tx.get_mut(at)?.claims.iter_mut();
                    claims
                        .filter(|claim| **claim == owner.0)
                        .for_each(|claim| *claim = 0);
                }
                Ok(())
            });
        }
        let ending = Ending {
            observer: owner,
            exit_code: exit.code,
            failure: exit.failure.as_deref(),
            rest: &exit.rest,
        };
        match finish(station, number, &ending) {
            // The worker failed while this host was cut off, and the job has continued elsewhere.
            Err(error) if matches!(error.kind(), ErrorKind::Team(_)) => Ok(()),
            finished => finished.map(drop),
        }
    }

    /// The longest time until the next call of [`look`](Self::look).
    #[must_use]
    pub fn period(&self) -> Duration {
        let is_failing = self.running.values().any(|worker| worker.is_failing());
        if is_failing || !self.lacking.is_empty() {
            BUSY_PERIOD
        } else {
            IDLE_PERIOD
        }
    }

    /// This station's workers of a job, with their slots.
    fn workers(&self, number: u64) -> impl Iterator<Item = (usize, &Supervisor)> {
        let workers = self.running.range((number, 0)..(number + 1, 0));
        workers.map(|((_, seat), worker)| (*seat, &**worker))
    }

    /// Passes the cluster's view of each worker to its supervisor, and publishes its waits.
    fn check_workers(&self, station: &mut Station, number: u64) -> Result<()> {
        for (seat, worker) in self.workers(number) {
            let found = station.transaction(|tx| {
                let slot = slots::slots(tx, number)?.get(seat);
                let Some((at, slot)) = record(tx, number)?.zip(slot) else {
                    return Ok(None);
                };
                let progress = *tx.get(tx.get(at)?.progress)?;
                Ok(Some((
                    progress,
                    slots::session(tx, number, seat)?,
                    slot.note(tx)?,
                )))
            })?;
            let Some((progress, session, published)) = found else {
                continue;
            };
            let mut note = worker.check(progress, session).unwrap_or_default();
            slots::truncate(&mut note);
            if note != published {
                station.transaction(|tx| match slots::slot(tx, number, seat)? {
                    Some(slot) => slots::set_note(tx, slot, &note),
                    None => Ok(()),
                })?;
            }
        }
        Ok(())
    }

    /// Ends processes of programs that have ended, and those whose seats others have.
    fn end_others(&mut self, station: &Station, running: &[Record]) {
        let own = station.incarnation().0;
        self.running.retain(|(number, seat), process| {
            let record = running.iter().find(|record| record.number == *number);
            let is_ours = record.is_some_and(|record| record.claims[*seat] == own);
            if !is_ours {
                process.end();
            }
            is_ours
        });
        let is_known = |number: &u64| running.iter().any(|record| record.number == *number);
        self.files.retain(|number, _| is_known(number));
        self.excluded.retain(is_known);
        self.lacking.retain(|number, _| is_known(number));
    }

    /// Claims free slots of a job up to this station's quota, and starts their workers.
    fn claim_slots(&mut self, station: &mut Station, record: &Record) -> Result<()> {
        let number = record.number;
        let free = station.transaction(|tx| Ok(record.free_seats(tx)))?;
        let Some(first) = free.first() else {
            self.lacking.remove(&number);
            return Ok(());
        };
        let delays = match record.claims[*first] {
            0 => START_DELAYS_MS,
            _ => TAKEOVER_DELAYS_MS,
        };
        let since = *self.lacking.entry(number).or_insert_with(Instant::now);
        if self.excluded.contains(&number) && since.elapsed() < EXCLUDED_DELAY {
            return Ok(());
        }
        let quota = quota(
            record.seats as usize,
            station.members(),
            since.elapsed(),
            delays,
        );
        let wanted = quota.saturating_sub(self.workers(number).count());
        let claimed = station.transaction(|tx| {
            let Some(at) = crate::record::record(tx, number)? else {
                return Ok(Vec::new());
            };
            let mut claimed = Vec::new();
            for seat in tx.get(at)?.free_seats(tx).into_iter().take(wanted) {
                if let Some(slot) = slots::slot(tx, number, seat)? {
                    tx.get_mut(slot)?.pid = 0;
                    job::State::set_session(tx, number, seat, job::Session::default())?;
                    tx.get_mut(at)?.claims[seat] = tx.incarnation().0;
                    claimed.push(seat);
                }
            }
            Ok(claimed)
        })?;
        for seat in claimed {
            self.run(station, record, seat)?;
        }
        Ok(())
    }

    /// Keeps a process running for a seat, by a thread of its own.
    fn run(&mut self, station: &mut Station, record: &Record, seat: usize) -> Result<()> {
        let number = record.number;
        let file = match self.files.get(&number) {
            Some(file) => Arc::clone(file),
            None => {
                let file = Arc::new(Executable::find(station, record)?);
                // Once the job has ended, its executable may be freed while it is being read.
                let is_running = |tx: &mut plurix::Transaction<'_>| {
                    let at = crate::record::record(tx, number)?;
                    at.map_or(Ok(false), |at| Ok(tx.get(at)?.is_running()))
                };
                if !station.transaction(is_running)? {
                    return Ok(());
                }
                self.files.insert(number, Arc::clone(&file));
                file
            }
        };
        let place = Arc::new(Supervisor::default());
        self.running.insert((number, seat), Arc::clone(&place));
        let (options, events) = (self.options.clone(), self.events.clone());
        let owner = station.incarnation();
        let keep = move || {
            let start = || {
                file.start(&options, (number, seat)).map_err(|error| {
                    io::Error::other(format!("cannot run {}: {error}", file.texts.path.display()))
                })
            };
            if let Some(mut exit) = place.run(start) {
                exit.failure = exit.failure.map(|text| format!("worker {seat}: {text}"));
                // Without a host there is nobody to tell.
                let _ = events.send(Ended {
                    owner,
                    number,
                    exit,
                });
            }
        };
        let thread = std::thread::Builder::new().name(format!("program-{number}"));
        if let Err(error) = thread.spawn(keep) {
            let exit = Exit::failed(1, format!("cannot start a thread: {error}"));
            let _ = self.events.send(Ended {
                owner,
                number,
                exit,
            });
        }
        Ok(())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.running.values().for_each(|seat| seat.end());
    }
}

/// Maximum number of a job's `seats` that one of `stations` holds after a slot was `free_for` so
/// long. The last stage covers stations that are busy or run no jobs.
fn quota(seats: usize, stations: usize, free_for: Duration, delays_ms: [u128; 3]) -> usize {
    let stations = stations.max(1);
    let stages = [
        1,
        (seats / stations).max(1),
        seats.div_ceil(stations),
        seats,
    ];
    let passed = delays_ms.iter().filter(|ms| free_for.as_millis() >= **ms);
    stages[passed.count()]
}

impl Executable {
    /// Finds the file where it was when it was submitted, or else brings it from the heap.
    fn find(station: &mut Station, record: &Record) -> Result<Self> {
        let mut read = |from| -> Result<Vec<u8>> {
            Ok(station
                .read_in_parts(from)
                .collect::<Result<Vec<_>>>()?
                .concat())
        };
        let texts = Texts::read(&read(record.texts)?);
        let input = match record.input.is_null() {
            true => None,
            false => memory_file("plurix-input", &read(record.input)?).ok(),
        };
        let is_same = |mut file: &File| {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).is_ok()
                && bytes.len() == record.executable.len()
                && u64::from(crc32fast::hash(&bytes)) == record.executable_sum
        };
        // The file stays open, so that a restarted worker never runs a rebuilt executable.
        let file = match File::open(&texts.path).ok().filter(is_same) {
            Some(file) => Some(file.into()),
            None => memory_file("plurix-program", &read(record.executable)?).ok(),
        };
        let is_rust =
            station.transaction(|tx| Ok(job::State::find(tx, record.number)?.is_some()))?;
        Ok(Self {
            path: file
                .as_ref()
                .map_or_else(|| texts.path.clone().into(), path_of),
            texts,
            _file: file,
            input: input.map(File::from),
            rust: is_rust.then(|| record.rust_settings()),
        })
    }

    /// Starts a worker process.
    fn start(
        &self,
        options: &HostOptions,
        (number, seat): (u64, usize),
    ) -> io::Result<(Child, Channel)> {
        use environment::{JOIN, PARENT, PROGRAM, SEAT};
        let input = match &self.input {
            // Opened anew, so that each process reads it from the beginning.
            Some(input) => File::open(path_of(input))?.into(),
            None => Stdio::null(),
        };
        let mut command = Command::new(&self.path);
        command
            .arg0(&self.texts.name)
            .args(&self.texts.arguments)
            .env_clear()
            .stdin(input)
            .process_group(0);
        for text in &self.texts.environment {
            let bytes = text.as_bytes();
            let end = bytes
                .iter()
                .position(|byte| *byte == b'=')
                .unwrap_or(bytes.len());
            let value = bytes.get(end + 1..).unwrap_or_default();
            command.env(
                std::ffi::OsStr::from_bytes(&bytes[..end]),
                std::ffi::OsStr::from_bytes(value),
            );
        }
        command
            .envs(options.protection.iter().map(|(name, value)| (name, value)))
            .env(JOIN, options.address.to_string())
            .env(PROGRAM, number.to_string())
            .env(SEAT, seat.to_string())
            .env(PARENT, std::process::id().to_string());
        let directory = Path::new(&self.texts.directory);
        let directory = match directory.is_dir() {
            true => directory.to_owned(),
            false => std::env::temp_dir(),
        };
        command.current_dir(directory);
        let channel = if let Some(settings) = &self.rust {
            command.env(environment::TEAM, settings.to_string());
            Channel::Files(Capture::attach(&mut command)?)
        } else {
            let (reader, writer) = io::pipe()?;
            command.stdout(writer.try_clone()?).stderr(writer);
            Channel::Pipe(reader)
        };
        Ok((command.spawn()?, channel))
    }
}

/// A file of these bytes that is nowhere but in memory.
fn memory_file(name: &str, bytes: &[u8]) -> io::Result<OwnedFd> {
    let file = memfd_create(name, MemfdFlags::CLOEXEC)?;
    File::from(file.try_clone()?).write_all(bytes)?;
    Ok(file)
}

/// Where others of this machine, too, find an open file.
pub(crate) fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survivors_take_over_equal_shares_before_any_takes_more() {
        let quotas = |seats, stations| {
            let times = [0, 150, 200, 300].map(Duration::from_millis);
            times.map(|time| quota(seats, stations, time, TAKEOVER_DELAYS_MS))
        };
        assert_eq!(quotas(64, 3), [1, 21, 22, 64]);
        assert_eq!(quotas(2, 3), [1, 1, 1, 2]);
        assert_eq!(quotas(8, 1), [1, 8, 8, 8]);
    }
}
