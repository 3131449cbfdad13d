//! Team tests. The stations are threads of this process and use real memory mappings, page faults
//! and connections.

#![allow(clippy::unwrap_used)]

mod data_races;
mod foreign_api;
mod lifecycle;
mod litmus;
mod message_logging;
mod mixed_models;
mod statistics;
mod stencil;
mod transactional;

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use plurix::net::Address;
use plurix::team::{
    CheckpointPolicy, Mechanism, Phase, Placement, Program, Region, RegionOptions, Report, Setup,
    TeamError, TeamOptions, Worker,
};
use plurix::{Cluster, ClusterOptions, ErrorKind, Options, Ptr, Result, Station};

plurix::interpose_libc_io!();

/// Runs `body` on one thread per station and returns the results.
fn on_each_station<T: Send>(options: &TeamOptions, body: impl Fn() -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let stations: Vec<_> = (0..options.stations).map(|_| scope.spawn(&body)).collect();
        let joined = stations.into_iter().map(|station| station.join());
        joined.map(Result::unwrap).collect()
    })
}

/// Runs all stations of a team.
fn run_all<P: Program>(
    address: &Address,
    options: &TeamOptions,
    program: &P,
) -> Vec<Result<Report<P::Output>>> {
    on_each_station(options, || {
        plurix::team::run(address, Options::default(), options, program)
    })
}

/// Runs all stations of a team to completion and returns the outputs in rank order.
fn outputs<P: Program>(address: &Address, options: &TeamOptions, program: &P) -> Vec<P::Output> {
    let reports = run_all(address, options, program).into_iter();
    let mut reports: Vec<_> = reports.map(Result::unwrap).collect();
    reports.sort_by_key(|report| report.rank);
    let outputs = reports.into_iter().map(|report| report.outputs);
    outputs.flatten().collect()
}

/// Returns the cause of a result that must be a team error.
#[track_caller]
fn team_error<T>(result: Result<T>) -> TeamError {
    match result.err().map(plurix::Error::into_kind) {
        Some(ErrorKind::Team(cause)) => *cause,
        other => panic!("expected a team error, found {other:?}"),
    }
}

/// Returns the test matrix: station count, workers per station, shm transport, and page fault
/// mechanism.
fn variants() -> Vec<(u16, u16, bool, Mechanism)> {
    let mut variants = Vec::new();
    for (stations, workers) in [(1, 1), (1, 3), (2, 1), (3, 2)] {
        for shm_transport in [false, true] {
            for mechanism in [Mechanism::Userfault, Mechanism::Mprotect] {
                variants.push((stations, workers, shm_transport, mechanism));
            }
        }
    }
    variants
}

fn team(name: &str, variant: (u16, u16, bool, Mechanism)) -> TeamOptions {
    let (stations, workers, shm_transport, mechanism) = variant;
    let name = format!("{name}-{stations}-{workers}-{shm_transport}-{mechanism}");
    let mut options = TeamOptions::new(&name).stations(stations).workers(workers);
    options.shm_transport = shm_transport;
    options.mechanism = Some(mechanism);
    options
}

/// Workers increment shared values under locks, and a team counter without a lock.
struct Counting {
    rounds: u64,
}

impl Program for Counting {
    type Data = Region<u64>;
    type Output = (u64, Vec<u64>);

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(600)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        numbers: &Region<u64>,
        _: u64,
    ) -> Result<Phase<(u64, Vec<u64>)>> {
        let mut tickets = Vec::new();
        for round in 0..self.rounds {
            let locked = worker.lock((round % 3) as u32)?;
            // The values of all three locks share one page.
            let at = round as usize % 3;
            locked.write(*numbers, at..at + 1)?[0] += 1;
            drop(locked);
            tickets.push(worker.fetch_add(1, 1)?);
        }
        worker.barrier()?;
        let sum = worker.read(*numbers, 0..3)?.iter().sum();
        Ok(Phase::Done((sum, tickets)))
    }
}

/// Each worker writes a region that other workers filled to a file, then reads its chunk of a
/// second region from that file.
struct FileRoundTrip {
    len: usize,
}

impl Program for FileRoundTrip {
    type Data = [Region<u8>; 2];
    type Output = bool;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<[Region<u8>; 2]> {
        let options = RegionOptions::default().placement(Placement::Cyclic(1));
        Ok([
            setup.region_with(self.len, &options)?,
            setup.region_with(self.len, &options)?,
        ])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [from, to]: &[Region<u8>; 2],
        phase: u64,
    ) -> Result<Phase<bool>> {
        let chunk = worker.chunk(self.len);
        if phase == 0 {
            let mut local = worker.write(*from, chunk.clone())?;
            let bytes = local.iter_mut().zip(chunk);
            bytes.for_each(|(byte, at)| *byte = (at % 251) as u8);
            return Ok(Phase::Continue);
        }
        if phase == 1 {
            let mut file = tempfile::tempfile().expect("failed to create a temporary file");
            let all = worker.read(*from, 0..self.len)?;
            file.write_all(&all)
                .expect("write from remote pages failed");
            let mut local = worker.write(*to, chunk.clone())?;
            let read = file.read_exact_at(&mut local, chunk.start as u64);
            read.expect("read into remote pages failed");
            return Ok(Phase::Continue);
        }
        let all = worker.read(*to, 0..self.len)?;
        let mut bytes = all.iter().enumerate();
        Ok(Phase::Done(
            bytes.all(|(at, byte)| *byte == (at % 251) as u8),
        ))
    }
}

#[test]
fn file_io_works_on_slices_with_remote_pages() {
    let cluster = Cluster::local(0).unwrap();
    for mechanism in [Mechanism::Userfault, Mechanism::Mprotect] {
        let options = team("copies", (2, 1, true, mechanism));
        let same = outputs(
            cluster.address(),
            &options,
            &FileRoundTrip { len: 3_000_000 },
        );
        assert_eq!(same, [true, true], "{mechanism}");
    }
}

#[test]
fn locks_are_exclusive_and_counters_are_atomic() {
    let cluster = Cluster::local(0).unwrap();
    for variant in variants() {
        let program = Counting { rounds: 30 };
        let options = team("counting", variant);
        let results = outputs(cluster.address(), &options, &program);
        let total = results.len() as u64 * program.rounds;
        assert!(results.iter().all(|(sum, _)| *sum == total), "{variant:?}");
        let mut tickets: Vec<u64> = results
            .into_iter()
            .flat_map(|(_, tickets)| tickets)
            .collect();
        tickets.sort_unstable();
        assert!(tickets.into_iter().eq(0..total), "{variant:?}");
    }
}

/// Workers pass a page around using a flag, and poll a second region without synchronization.
struct FlagRelay {
    rounds: u64,
    /// Must be false with several workers per station, because they cannot read a range while
    /// another local worker writes it.
    has_unsynchronized_region: bool,
}

impl Program for FlagRelay {
    type Data = [Region<u64>; 2];
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<[Region<u64>; 2]> {
        Ok([setup.region(512)?, setup.region(3000)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [token, unsynchronized]: &[Region<u64>; 2],
        phase: u64,
    ) -> Result<Phase<u64>> {
        let (index, count) = (worker.index() as u64, worker.count() as u64);
        if phase == 1 {
            let mut found = vec![0; 3000];
            worker.read_into(*unsynchronized, 0, &mut found)?;
            let expected = if self.has_unsynchronized_region {
                self.rounds
            } else {
                0
            };
            assert!(found.iter().all(|value| *value == expected));
            assert_eq!(worker.broadcast(0, 7 + index)?, 7);
            return Ok(Phase::Done(worker.read(*token, 0..1)?[0]));
        }
        for round in 0..self.rounds {
            let ticket = round * count + index;
            worker.wait_flag(5, ticket)?;
            {
                let mut word = worker.write(*token, 0..1)?;
                assert_eq!(
                    word[0], ticket,
                    "missed a write made before the flag was set"
                );
                word[0] += 1;
            }
            worker.set_flag(5, ticket + 1)?;
        }
        // The last worker publishes the second region, and all workers poll until they see it.
        if self.has_unsynchronized_region && index == count - 1 {
            let values = vec![self.rounds; 3000];
            worker.write_from(*unsynchronized, 0, &values)?;
            worker.publish(*unsynchronized, 0..3000)?;
        }
        while self.has_unsynchronized_region
            && worker.read(*unsynchronized, 2999..3000)?[0] != self.rounds
        {
            worker.refresh(*unsynchronized, 0..3000)?;
        }
        Ok(Phase::Continue)
    }
}

#[test]
fn flags_make_earlier_writes_visible() {
    let cluster = Cluster::local(0).unwrap();
    for variant in variants() {
        let program = FlagRelay {
            rounds: 10,
            has_unsynchronized_region: variant.1 == 1,
        };
        let options = team("relay", variant);
        let results = outputs(cluster.address(), &options, &program);
        let total = results.len() as u64 * program.rounds;
        assert!(results.iter().all(|ticket| *ticket == total), "{variant:?}");
    }
}

/// Reduces floats with a non-associative operation, so the result depends on the order.
struct FloatReduction;

impl Program for FloatReduction {
    type Data = u64;
    type Output = f64;

    fn setup(&self, _: &mut Setup<'_, '_>) -> Result<u64> {
        Ok(0)
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &u64, _: u64) -> Result<Phase<f64>> {
        let local = 0.1_f64.powi(worker.index() as i32);
        Ok(Phase::Done(worker.reduce(local, |a, b| a * 0.3 + b)?))
    }
}

#[test]
fn reduction_is_bitwise_reproducible() {
    let cluster = Cluster::local(0).unwrap();
    let reduce = |stations, workers| {
        let name = format!("folding-{stations}");
        let options = TeamOptions::new(&name).stations(stations).workers(workers);
        outputs(cluster.address(), &options, &FloatReduction)
    };
    let (one, three) = (reduce(1, 6), reduce(3, 2));
    assert!(
        one.iter()
            .chain(&three)
            .all(|result| result.to_bits() == one[0].to_bits())
    );
}

/// Requests invalid regions, borrows overlapping slices, and propagates the last error if `fails`.
struct Misuse {
    fails: bool,
}

impl Program for Misuse {
    type Data = Region<u32>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u32>> {
        let options = RegionOptions::default();
        let error = setup.region_with::<u8>(1, &options.block_size(3000));
        assert!(matches!(
            team_error(error),
            TeamError::InvalidBlockSize(3000)
        ));
        let error = setup.region_with::<u8>(1, &options.placement(Placement::Cyclic(0)));
        assert!(matches!(team_error(error), TeamError::EmptyStripe));
        let error = setup.adopt(Ptr::slice_at(4096, 0), &options);
        assert!(matches!(
            team_error(error),
            TeamError::EmptyAdoptedMemory(4096)
        ));
        setup.region(100)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Region<u32>, _: u64) -> Result<Phase<()>> {
        if worker.index() == 0 {
            let one = worker.write(*data, 10..20)?;
            let other = worker.read(*data, 19..30);
            assert!(other.is_err());
            if self.fails {
                other?;
            }
            drop(one);
        }
        worker.barrier()?;
        Ok(Phase::Done(()))
    }
}

#[test]
fn misuse_is_rejected_and_an_error_ends_the_team() {
    let cluster = Cluster::local(0).unwrap();
    let options = TeamOptions::new("mistaken").stations(2);
    outputs(cluster.address(), &options, &Misuse { fails: false });

    let options = TeamOptions::new("failing").stations(2).workers(2);
    let results = run_all(cluster.address(), &options, &Misuse { fails: true });
    let errors: Vec<_> = results.into_iter().map(Result::unwrap_err).collect();
    let is_cause = |error: &&plurix::Error| matches!(error.kind(), ErrorKind::AlreadyBorrowed(_));
    assert_eq!(errors.iter().filter(is_cause).count(), 1, "{errors:?}");
}

#[test]
fn invalid_or_incomplete_team_is_rejected() {
    let cluster = Cluster::local(0).unwrap();
    let run = |options: &TeamOptions| {
        team_error(cluster.join().unwrap().run_team(options, &FloatReduction))
    };
    let none = TeamOptions::new("none").stations(0);
    assert!(matches!(run(&none), TeamError::InvalidSize));
    let mut mistuned = TeamOptions::new("mistuned");
    mistuned.tuning.cluster_pages = 0;
    assert!(matches!(run(&mistuned), TeamError::InvalidSetting(_)));
    let mut logged = TeamOptions::new("logged");
    (logged.share_host_memory, logged.message_logging) = (true, Some(1 << 20));
    assert!(matches!(run(&logged), TeamError::IncompatibleOptions(_)));
    let mut incomplete = TeamOptions::new("alone").stations(2);
    incomplete.join_timeout = Duration::from_millis(50);
    assert!(matches!(run(&incomplete), TeamError::JoinTimeout(_)));
    let other = TeamOptions::new("alone").stations(3);
    assert!(matches!(
        run(&other),
        TeamError::SizeMismatch {
            found: 2,
            requested: 3
        }
    ));
}

#[test]
fn all_timeouts_accept_duration_max() {
    const FOREVER: Duration = Duration::MAX;
    let word = Ptr::<u64>::at(1 << 34);
    let mut options = ClusterOptions::new(1);
    let (server, station) = (&mut options.server, &mut options.station);
    (server.token_lease_max, server.failure_timeout, server.spin) = (FOREVER, FOREVER, FOREVER);
    server
        .checkpoint
        .iter_mut()
        .for_each(|it| it.interval = FOREVER);
    (station.connect_timeout, station.log_full_timeout) = (FOREVER, FOREVER);
    (station.spin, station.freshness) = (FOREVER, FOREVER);
    let station = station.clone();
    let mut cluster = Cluster::start(options).unwrap();
    let address = cluster.address().clone();
    let waiter = &mut cluster.stations()[0];
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| {
            waiter.transaction(|tx| match *tx.get(word)? {
                0 => Err(tx.wait_for_change_for(FOREVER)),
                number => Ok(number),
            })
        });
        let mut other = Station::join(&address, station.clone()).unwrap();
        other.transaction(|tx| tx.set(word, 7)).unwrap();
        assert_eq!(waits.join().unwrap().unwrap(), 7);
        let last = other.statistics().last_commit;
        assert!(other.wait_durable(last, Some(FOREVER)).unwrap());
    });
    plurix::checkpoint(&address, None, FOREVER).unwrap();
    let mut team = TeamOptions::new("patient");
    (team.join_timeout, team.spin) = (FOREVER, FOREVER);
    team.checkpoints = Some(CheckpointPolicy::every(FOREVER));
    plurix::team::run(&address, station, &team, &FloatReduction).unwrap();
}
