//! Tests of checkpoint shards on real page servers: corruption, loss, repair and compaction.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use plurix::team::{
    CheckpointPolicy, Consistency, Phase, Program, Region, Setup, TeamOptions, Worker,
};
use plurix::{CheckpointStrategy, ErrorKind, Interrupt, Result, Station};
use plurix_wire::message::ShardStatus;
use plurix_wire::message::shards::ShardId;
use rustix::process::Signal;

use crate::common::job::stencil;
use crate::common::{
    Member, Scratch, assert_contains, concurrently, fails, files_in, flip_bit, join, server_args,
    socket_address, text, wait_until, write_file,
};
use crate::team_checkpoints::wait_for_timing;

const PAGE_WORDS: usize = 512;
/// Number of pages that each worker modifies in every phase.
const HOT_PAGES: usize = 16;

/// A team that takes a blocking checkpoint after every phase. In each phase, a worker modifies its
/// hot pages and one of its cold pages, if it has any.
pub(crate) struct Team {
    address: String,
    options: TeamOptions,
    cold_pages: usize,
    phases: u64,
}

impl Team {
    pub(crate) fn new(address: &str, stations: u16, phases: u64) -> Self {
        let mut options = TeamOptions::new("shards").stations(stations);
        let policy = CheckpointPolicy::every(Duration::ZERO);
        options.checkpoints = Some(policy.strategy(CheckpointStrategy::Blocking));
        Self {
            address: address.to_owned(),
            options,
            cold_pages: 0,
            phases,
        }
    }

    /// Runs the team, and interrupts all stations at the start of the first phase for which `stops`
    /// returns `true`.
    pub(crate) fn run_until(&self, stops: impl Fn(u64) -> bool + Sync) {
        let results = self.run(&stops).into_iter();
        let errors: Vec<_> = results.map(Result::unwrap_err).collect();
        let mut kinds = errors.iter().map(plurix::Error::kind);
        let is_interrupted = kinds.any(|it| matches!(it, ErrorKind::Interrupted));
        assert!(is_interrupted, "{errors:?}");
    }

    /// Runs the team to its end, and returns the phase from which it has resumed.
    pub(crate) fn finish(&self) -> Result<u64> {
        let phases = Mutex::new(Vec::new());
        let results = self.run(&|phase| {
            phases.lock().unwrap().push(phase);
            false
        });
        results.into_iter().collect::<Result<()>>()?;
        Ok(phases.into_inner().unwrap()[0])
    }

    fn run(&self, stops: &(dyn Fn(u64) -> bool + Sync)) -> Vec<Result<()>> {
        let stations = (0..self.options.stations).map(|_| join(&self.address));
        let stations: Vec<_> = stations.collect();
        let run = Run {
            team: self,
            stops,
            interrupts: stations.iter().map(Station::interrupt_handle).collect(),
        };
        std::thread::scope(|scope| {
            let run = |mut station: Station| station.run_team(&self.options, &run).map(drop);
            let threads = stations.into_iter().map(|it| scope.spawn(move || run(it)));
            let threads: Vec<_> = threads.collect();
            threads.into_iter().map(|it| it.join().unwrap()).collect()
        })
    }

    /// Returns the number of pages per worker.
    fn pages(&self) -> usize {
        HOT_PAGES + self.cold_pages
    }

    /// Returns whether `phase` modifies this page of each worker.
    fn modifies(&self, phase: u64, page: usize) -> bool {
        page < HOT_PAGES || page == HOT_PAGES + phase as usize
    }
}

struct Run<'a> {
    team: &'a Team,
    stops: &'a (dyn Fn(u64) -> bool + Sync),
    interrupts: Vec<Interrupt>,
}

impl Program for Run<'_> {
    type Data = Region<u64>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(self.interrupts.len() * self.team.pages() * PAGE_WORDS)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Region<u64>, phase: u64) -> Result<Phase<()>> {
        let (team, first) = (self.team, worker.index() * self.team.pages());
        let is_last = phase == team.phases;
        for page in (0..team.pages()).filter(|page| is_last || team.modifies(phase, *page)) {
            let at = (first + page) * PAGE_WORDS;
            let expected = (0..phase).filter(|it| team.modifies(*it, page)).count();
            let word = &mut worker.write(*data, at..at + 1)?[0];
            assert_eq!(*word, expected as u64, "page {page} in phase {phase}");
            *word += 1;
        }
        worker.barrier()?;
        let stops = worker.index() == 0 && (self.stops)(phase);
        if worker.broadcast(0, u8::from(stops))? == 1 {
            self.interrupts.iter().for_each(Interrupt::interrupt);
            loop {
                worker.barrier()?;
            }
        }
        Ok(match is_last {
            true => Phase::Done(()),
            false => Phase::Continue,
        })
    }
}

pub(crate) fn shard_status(address: &str) -> ShardStatus {
    let status = plurix::status(&address.parse().unwrap(), None);
    status.map(|it| it.shards).unwrap_or_default()
}

/// Returns the shard files in a data directory, oldest first.
fn shard_files(heap: &Path) -> Vec<PathBuf> {
    let id = |path: &PathBuf| ShardId::parse(path.file_stem()?.to_str()?);
    let mut files = files_in(&heap.join("shards"));
    files.retain(|path| id(path).is_some());
    files.sort_by_key(id);
    files
}

/// Flips a bit in one of the pages of a shard. The store notices only when it reads that page.
fn corrupt(file: &Path) {
    flip_bit(file, |bytes| bytes.len() / 2);
}

#[test]
fn corrupt_shard_is_read_from_another_server_and_repaired() {
    let dir = Scratch::new();
    let heaps = ["a", "b", "c"].map(|name| dir.join(name));
    let peers = heaps.each_ref().map(|it| socket_address(it)).join(",");
    let start = |heap: &Path| Member::start(&format!("{} --peers {peers}", server_args(heap)));
    let [first, _second, _third] = heaps.each_ref().map(|it| start(it));
    wait_until("all stores", || shard_status(&peers).stores.len() == 3);
    let team = Team::new(&peers, 1, 5);
    team.run_until(|phase| phase == 3);

    // The shard is on the first two servers, and is read from the first.
    let name = shard_files(&heaps[0]).pop().unwrap();
    let name = name.file_name().unwrap();
    let copies = heaps.each_ref().map(|it| it.join("shards").join(name));
    assert_eq!(copies.each_ref().map(|it| it.exists()), [true, true, false]);
    corrupt(&copies[0]);
    team.run_until(|_| true);
    wait_until("a new copy", || copies[2].exists());
    fs::remove_file(&copies[1]).unwrap();
    assert_eq!(team.finish().unwrap(), 3);
    assert_contains(&first.stop_with(Signal::KILL).1, "is corrupt");
}

#[test]
#[ignore = "slow"]
fn slow_team_resumes_from_the_previous_checkpoint_or_fails_if_shards_are_lost() {
    let all = usize::MAX;
    let cases = [(true, 1), (false, 1), (true, all), (false, all)];
    concurrently(cases, |(is_deleted, count)| {
        let heap = Scratch::heap();
        let (server, address) = Member::server(&heap, "");
        let team = Team::new(&address, 2, 5);
        team.run_until(|phase| phase == 3);
        server.terminate();
        for file in shard_files(&heap).iter().rev().take(count) {
            match is_deleted {
                true => fs::remove_file(file).unwrap(),
                false => corrupt(file),
            }
        }
        let (server, _) = Member::server(&heap, "");
        if count == 1 {
            assert_eq!(team.finish().unwrap(), 2);
            assert_contains(&server.terminate(), "the checkpoint before the latest");
        } else {
            let results = team.run(&|phase| panic!("the team has resumed at phase {phase}"));
            let errors = results.into_iter().map(|it| it.unwrap_err().to_string());
            assert_contains(&errors.collect::<String>(), "intact copy of shard");
        }
    });
}

#[test]
#[ignore = "slow"]
fn slow_run_fails_while_its_shards_are_missing_and_resumes_once_they_are_back() {
    concurrently([false, true], |is_executable| {
        let dir = Scratch::new();
        let (command, arguments) = match is_executable {
            true => ("run", stencil(&dir, 1500, 50)),
            false => ("demo jacobi", "--side 200 --iterations 100000000".into()),
        };
        let slow = write_file(&dir, "slow", b"");
        let (heap, address) = (dir.join("heap"), format!("unix:{dir}/heap/socket"));
        let line =
            format!("{command} --dir {heap} --checkpoint-interval 60min --timeout 60s {arguments}");
        let preempt = || {
            let run = Member::start(&line);
            wait_for_timing(&address, |_| true);
            run.assert_stops(Signal::TERM, 85);
        };
        preempt();
        write_file(&dir, "checkpointed", b"");
        let (shards, elsewhere) = (heap.join("shards"), dir.join("elsewhere"));
        fs::rename(&shards, &elsewhere).unwrap();
        fails(
            &line,
            1,
            &["cannot resume the team", "intact copy of shard"],
        );
        fs::rename(&elsewhere, &shards).unwrap();
        preempt();
        if is_executable {
            fs::remove_file(slow).unwrap();
            text(&line);
        }
    });
}

#[test]
fn compaction_bounds_the_number_of_shards_and_their_size() {
    const PHASES: u64 = 200;
    concurrently([None, Some(Consistency::Sequential)], |consistency| {
        let (_server, address) = Member::temporary_server("--checkpoint none");
        let mut team = Team::new(&address, 2, PHASES + 2);
        team.options.consistency = consistency;
        // Without compaction, one cold page would keep each shard alive.
        team.cold_pages = PHASES as usize;
        team.run_until(|phase| phase == PHASES);
        let status = shard_status(&address);
        assert!((1..=2 * 66).contains(&status.count), "{status:?}");
        wait_until("the deletion of old shards", || {
            let store = shard_status(&address).stores.remove(0);
            store.shards <= status.count + 8 && store.bytes <= 6 * status.pages * 4096
        });
        assert_eq!(team.finish().unwrap(), PHASES);
    });
}
