//! Team tests. The stations are threads of this process and use real memory mappings, page faults
//! and connections.

#![allow(clippy::unwrap_used)]

/// Asserts that a result is the [`TeamError`] variant that the pattern names.
macro_rules! assert_team_error {
    ($result:expr, $($variant:tt)+) => {{
        let error = crate::team_error($result);
        assert!(matches!(error, plurix::team::TeamError::$($variant)+), "{error}");
    }};
}

mod data_races;
mod external_state;
mod lifecycle;
mod litmus;
mod local_recovery;
mod message_logging;
mod mixed_models;
mod statistics;
mod stencil;
mod tasks;
mod transactional;

use std::io::Write as _;
use std::time::Duration;

use plurix::net::Address;
use plurix::team::{
    CheckpointPolicy, Consistency, Mechanism, Phase, Placement, Program, Region, RegionOptions,
    Report, Setup, TeamError, TeamOptions, Worker,
};
use plurix::{
    CheckpointStrategy, Cluster, ClusterOptions, ErrorKind, Interrupt, Options, Plain, Ptr, Result,
    Station,
};

/// Number of `u64` values per page.
const WORDS_PER_PAGE: usize = 512;
/// A flag that is never set.
const UNSET_FLAG: u32 = 1;

/// A program that consists of a setup function and a phase function.
struct FnProgram<S, P>(S, P);

impl<D: Plain, O: Send, S, P> Program for FnProgram<S, P>
where
    S: Fn(&mut Setup<'_, '_>) -> Result<D> + Sync,
    P: Fn(&mut Worker<'_>, D, u64) -> Result<Phase<O>> + Sync,
{
    type Data = D;
    type Output = O;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<D> {
        self.0(setup)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &D, phase: u64) -> Result<Phase<O>> {
        self.1(worker, *data, phase)
    }
}

fn program<D: Plain, O: Send>(
    setup: impl Fn(&mut Setup<'_, '_>) -> Result<D> + Sync,
    phase: impl Fn(&mut Worker<'_>, D, u64) -> Result<Phase<O>> + Sync,
) -> impl Program<Output = O> {
    FnProgram(setup, phase)
}

/// The setup of a program that has no shared data.
fn no_regions(_: &mut Setup<'_, '_>) -> Result<u64> {
    Ok(0)
}

/// Allocates a region of `len` words with the consistency `model`.
fn region(setup: &mut Setup<'_, '_>, len: usize, model: Consistency) -> Result<Region<u64>> {
    setup.region_with(len, &RegionOptions::default().consistency(model))
}

/// Returns the policy that takes a checkpoint after every phase.
fn every_phase(strategy: CheckpointStrategy) -> CheckpointPolicy {
    CheckpointPolicy::every(Duration::ZERO).strategy(strategy)
}

/// Simulates a failure of this worker's station.
fn fail_station(worker: &mut Worker<'_>, interrupt: &Interrupt) -> Result<()> {
    interrupt.interrupt();
    worker.wait_flag(UNSET_FLAG, 1)
}

/// Runs `body` on one thread per station and returns the results.
fn on_each_station<T: Send>(options: &TeamOptions, body: impl Fn() -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let stations: Vec<_> = (0..options.stations).map(|_| scope.spawn(&body)).collect();
        let joined = stations.into_iter().map(|station| station.join());
        joined.map(Result::unwrap).collect()
    })
}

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

/// Runs all stations of a team. A station that its program interrupts is replaced.
fn run_with_replacement<P: Program>(
    cluster: &Cluster,
    options: &TeamOptions,
    program: impl Fn(Interrupt) -> P + Sync,
) -> Vec<Report<P::Output>> {
    let address = cluster.address();
    on_each_station(options, || {
        loop {
            let mut station = Station::join(address, Options::default()).unwrap();
            let program = program(station.interrupt_handle());
            match station.run_team(options, &program) {
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted) => {}
                result => return result.unwrap(),
            }
        }
    })
}

/// Makes worker 0 wait until no checkpoint is in progress, so that a test does not depend on the
/// speed of the disk. The team must have a checkpoint interval of zero.
fn await_checkpoint(worker: &Worker<'_>) {
    while worker.index() == 0 && !worker.checkpoint_due() {
        std::thread::sleep(Duration::from_millis(1));
    }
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

/// Writes a region that no worker has accessed to a file.
fn dump(worker: &mut Worker<'_>, region: Region<u8>, _: u64) -> Result<Phase<()>> {
    let bytes = worker.read(region, 0..region.len())?;
    let written = tempfile::tempfile().unwrap().write_all(&bytes);
    written.map_err(|error| worker.abort(error))?;
    Ok(Phase::Done(()))
}

#[test]
fn system_call_on_a_protected_page_fails_with_a_remedy() {
    let cluster = Cluster::local(0).unwrap();
    let program = program(|setup| setup.region(1 << 20), dump);
    let options = TeamOptions::new("dump");
    let result = plurix::team::run(cluster.address(), Options::default(), &options, &program);
    let error = result.err().unwrap().to_string();
    assert!(error.contains("private buffer"), "{error}");
}

#[test]
fn locks_are_exclusive_and_counters_are_atomic() {
    const ROUNDS: usize = 30;
    let cluster = Cluster::local(0).unwrap();
    let setup = |setup: &mut Setup<'_, '_>| setup.region::<usize>(600);
    let program = program(setup, |worker, numbers, _| {
        let mut tickets = Vec::new();
        for at in (0..3).cycle().take(ROUNDS) {
            // The values of all three locks share one page.
            worker.lock(at as u32)?.write(numbers, at..at + 1)?[0] += 1;
            tickets.push(worker.fetch_add(1, 1)?);
        }
        worker.barrier()?;
        let sum: usize = worker.read(numbers, 0..3)?.iter().sum();
        Ok(Phase::Done((sum, tickets)))
    });
    for variant in variants() {
        let results = outputs(cluster.address(), &team("counting", variant), &program);
        let total = results.len() * ROUNDS;
        assert!(results.iter().all(|(sum, _)| *sum == total), "{variant:?}");
        let mut tickets: Vec<u64> = results.into_iter().flat_map(|(_, own)| own).collect();
        tickets.sort_unstable();
        assert!(tickets.into_iter().eq(0..total as u64), "{variant:?}");
    }
}

const RELAY_ROUNDS: u64 = 10;

/// Workers pass a page around using a flag. With `polls`, they also poll a second region without
/// synchronization.
fn flag_relay(polls: bool) -> impl Program<Output = u64> {
    let setup = |setup: &mut Setup<'_, '_>| Ok([setup.region::<u64>(512)?, setup.region(3000)?]);
    program(setup, move |worker, [token, polled], phase| {
        let (index, count) = (worker.index() as u64, worker.count() as u64);
        if phase == 1 {
            let mut found = vec![0; 3000];
            worker.read_into(polled, 0, &mut found)?;
            let expected = if polls { RELAY_ROUNDS } else { 0 };
            assert!(found.iter().all(|value| *value == expected));
            assert_eq!(worker.broadcast(0, 7 + index)?, 7);
            return Ok(Phase::Done(worker.read(token, 0..1)?[0]));
        }
        for round in 0..RELAY_ROUNDS {
            let ticket = round * count + index;
            worker.wait_flag(5, ticket)?;
            let found = std::mem::replace(&mut worker.write(token, 0..1)?[0], ticket + 1);
            assert_eq!(found, ticket, "missed a write made before the flag was set");
            worker.set_flag(5, ticket + 1)?;
        }
        // The last worker publishes the second region, and all workers poll until they see it.
        if polls && index == count - 1 {
            worker.write_from(polled, 0, &[RELAY_ROUNDS; 3000])?;
            worker.publish(polled, 0..3000)?;
        }
        while polls && worker.read(polled, 2999..3000)?[0] != RELAY_ROUNDS {
            worker.refresh(polled, 0..3000)?;
        }
        Ok(Phase::Continue)
    })
}

#[test]
fn flags_make_earlier_writes_visible() {
    let cluster = Cluster::local(0).unwrap();
    for variant in variants() {
        let options = team("relay", variant);
        // A worker cannot poll a range while another worker of its station writes it.
        let program = flag_relay(options.workers == 1);
        let results = outputs(cluster.address(), &options, &program);
        let total = results.len() as u64 * RELAY_ROUNDS;
        assert!(results.iter().all(|ticket| *ticket == total), "{variant:?}");
    }
}

/// Reduces floats with a non-associative operation, so the result depends on the order.
fn float_reduction() -> impl Program<Output = f64> {
    program(no_regions, |worker, _, _| {
        let local = 0.1_f64.powi(worker.index() as i32);
        Ok(Phase::Done(worker.reduce(local, |a, b| a * 0.3 + b)?))
    })
}

#[test]
fn reduction_is_bitwise_reproducible() {
    let cluster = Cluster::local(0).unwrap();
    let reduce = |stations, workers| {
        let name = format!("folding-{stations}");
        let options = TeamOptions::new(&name).stations(stations).workers(workers);
        outputs(cluster.address(), &options, &float_reduction())
    };
    let all = [reduce(1, 6), reduce(3, 2)].concat();
    assert!(all.iter().all(|sum| sum.to_bits() == all[0].to_bits()));
}

/// Requests invalid regions, borrows overlapping slices, and propagates the last error if `fails`.
fn misuse(fails: bool) -> impl Program<Output = ()> {
    let setup = |setup: &mut Setup<'_, '_>| {
        let options = RegionOptions::default();
        let region = setup.region_with::<u8>(1, &options.block_size(3000));
        assert_team_error!(region, InvalidBlockSize(3000));
        let region = setup.region_with::<u8>(1, &options.placement(Placement::Cyclic(0)));
        assert_team_error!(region, EmptyStripe);
        setup.region::<u32>(100)
    };
    program(setup, move |worker, data, _| {
        if worker.index() == 0 {
            let _borrowed = worker.write(data, 10..20)?;
            let error = worker.read(data, 19..30).map(drop).unwrap_err();
            if fails {
                return Err(error);
            }
        }
        worker.barrier().map(Phase::Done)
    })
}

#[test]
fn misuse_is_rejected_and_an_error_ends_the_team() {
    let cluster = Cluster::local(0).unwrap();
    let options = TeamOptions::new("mistaken").stations(2);
    outputs(cluster.address(), &options, &misuse(false));

    let options = TeamOptions::new("failing").stations(2).workers(2);
    let results = run_all(cluster.address(), &options, &misuse(true));
    let errors: Vec<_> = results.into_iter().map(Result::unwrap_err).collect();
    let is_cause = |error: &&plurix::Error| matches!(error.kind(), ErrorKind::AlreadyBorrowed(_));
    assert_eq!(errors.iter().filter(is_cause).count(), 1, "{errors:?}");
}

#[test]
fn invalid_or_incomplete_team_is_rejected() {
    let cluster = Cluster::local(0).unwrap();
    let program = float_reduction();
    let run = |options: &TeamOptions| cluster.join().unwrap().run_team(options, &program);
    assert_team_error!(run(&TeamOptions::new("none").stations(0)), InvalidSize);
    let mut mistuned = TeamOptions::new("mistuned");
    mistuned.tuning.cluster_pages = 0;
    assert_team_error!(run(&mistuned), InvalidSetting(_));
    let mut logged = TeamOptions::new("logged");
    (logged.shrink_on_failure, logged.message_logging) = (true, Some(1 << 20));
    assert_team_error!(run(&logged), IncompatibleOptions(_));
    let mut incomplete = TeamOptions::new("alone").stations(2);
    incomplete.join_timeout = Duration::from_millis(50);
    assert_team_error!(run(&incomplete), JoinTimeout(_));
}

#[test]
fn all_timeouts_accept_duration_max() {
    const FOREVER: Duration = Duration::MAX;
    let word = Ptr::<u64>::at(1 << 34);
    let mut options = ClusterOptions::new(1);
    let (server, station) = (&mut options.server, &mut options.station);
    (server.token_lease_max, server.failure_timeout, server.spin) = (FOREVER, FOREVER, FOREVER);
    if let Some(checkpoint) = &mut server.checkpoint {
        checkpoint.interval = FOREVER;
    }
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
    plurix::team::run(&address, station, &team, &float_reduction()).unwrap();
}
