//! A stencil computation in which each phase reads what all workers wrote in the previous phase.
//! The result must match a sequential loop, regardless of station failures and rollbacks.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use plurix::net::keys::{Authority, Machine};
use plurix::net::{Address, Credentials};
use plurix::team::Placement::{self, Block, Cyclic, FirstTouch};
use plurix::team::{Mechanism, Phase, Program, RegionOptions, Setup, TeamOptions, Worker};
use plurix::{CheckpointStrategy, Cluster, Interrupt, Options, PageServer, Result, ServerOptions};

use super::{
    await_checkpoint, every_phase, on_each_station, outputs, program, run_with_replacement, team,
    variants,
};

const LEN: usize = 6000;
const PHASES: u64 = 24;
/// The phase in which one station fails, on the first execution only.
const FAILURE_PHASE: u64 = 15;
/// The phases that wait for the checkpoint in progress, once before the failure and once after it.
/// Neither is next to the failure, which can therefore interrupt a later checkpoint.
const WAITING_PHASES: [u64; 2] = [FAILURE_PHASE - 3, PHASES - 1];
const COUNTER: u32 = 1;
const FLAG: u32 = 2;

/// Test state shared by all incarnations of all stations.
#[derive(Default)]
struct Observer {
    has_checkpoints: bool,
    has_failed: AtomicBool,
    /// The first phase that each incarnation of worker 0 executed.
    start_phases: Mutex<Vec<u64>>,
}

fn next_value(old: &[u64], at: usize, phase: u64) -> u64 {
    let (left, right) = (old[(at + LEN - 1) % LEN], old[(at + 1) % LEN]);
    (left.wrapping_mul(3) ^ right).wrapping_add(at as u64 + phase)
}

fn digest(numbers: &[u64]) -> u64 {
    let numbers = numbers.iter();
    numbers.fold(7, |sum: u64, number| sum.rotate_left(5) ^ number)
}

/// Returns the expected output of each worker in a team of `workers`.
fn expected(workers: usize) -> [u64; 2] {
    let advance = |old: Vec<u64>, phase| (0..LEN).map(|at| next_value(&old, at, phase)).collect();
    let numbers = (0..PHASES).fold(vec![0; LEN], advance);
    let counted = workers as u64 * PHASES * (PHASES + 1) / 2;
    [digest(&numbers), counted]
}

impl Observer {
    fn inject_failure(
        &self,
        worker: &mut Worker<'_>,
        phase: u64,
        station: &Interrupt,
    ) -> Result<()> {
        if self.has_checkpoints && WAITING_PHASES.contains(&phase) {
            await_checkpoint(worker);
        }
        let had_failed = self.has_failed.load(Ordering::Relaxed);
        if phase == FAILURE_PHASE && worker.reduce(u64::from(had_failed), u64::max)? == 0 {
            if worker.index() == 0 {
                self.has_failed.store(true, Ordering::Relaxed);
                station.interrupt();
            }
            loop {
                worker.barrier()?;
            }
        }
        Ok(())
    }
}

/// Computes each element from its neighbors, alternating between two regions, and adds to a team
/// counter. `observer` is the shared test state, and the handle that makes this station fail.
fn stencil(
    placement: Placement,
    observer: Option<(&Observer, Interrupt)>,
) -> impl Program<Output = [u64; 2]> {
    let has_started = AtomicBool::new(false);
    let setup = move |setup: &mut Setup<'_, '_>| {
        let options = RegionOptions::default().placement(placement);
        let first = setup.region_with::<u64>(LEN, &options)?;
        Ok([
            first,
            setup.region_with(LEN, &options.block_size(16 << 10))?,
        ])
    };
    program(setup, move |worker, data, phase| {
        if let Some((observer, interrupt)) = &observer {
            if worker.index() == 0 && !has_started.swap(true, Ordering::Relaxed) {
                observer.start_phases.lock().unwrap().push(phase);
            }
            observer.inject_failure(worker, phase, interrupt)?;
        }
        let chunk = worker.chunk(LEN);
        let (old, new) = (data[phase as usize % 2], data[(phase as usize + 1) % 2]);
        {
            let from = worker.read(old, 0..LEN)?;
            let mut to = worker.write(new, chunk.clone())?;
            let cells = to.iter_mut().zip(chunk);
            cells.for_each(|(cell, at)| *cell = next_value(&from, at, phase));
        }
        worker.fetch_add(COUNTER, phase + 1)?;
        if worker.index() == 0 {
            worker.set_flag(FLAG, phase + 1)?;
        }
        // The flag value from earlier phases must survive a recovery.
        worker.wait_flag(FLAG, phase)?;
        if phase + 1 < PHASES {
            return Ok(Phase::Continue);
        }
        worker.barrier()?;
        let sum = digest(&worker.read(new, 0..LEN)?);
        Ok(Phase::Done([sum, worker.fetch_add(COUNTER, 0)?]))
    })
}

#[test]
fn stencil_matches_sequential_result() {
    let cluster = Cluster::local(0).unwrap();
    let placements = [FirstTouch, Block, Cyclic(1)];
    for (variant, placement) in variants().into_iter().zip(placements.into_iter().cycle()) {
        let program = stencil(placement, None);
        let found = outputs(cluster.address(), &team("ladder", variant), &program);
        let workers = usize::from(variant.0 * variant.1);
        assert_eq!(found, vec![expected(workers); workers], "{variant:?}");
    }
}

#[test]
fn team_restarts_or_resumes_from_checkpoint_after_failure() {
    use CheckpointStrategy::{Blocking, NonBlocking};
    use Mechanism::{Mprotect, Userfault};
    for (stations, workers, strategy, mechanism, placement) in [
        (3, 1, None, Userfault, FirstTouch),
        (1, 1, Some(Blocking), Userfault, FirstTouch),
        (2, 2, Some(Blocking), Userfault, Block),
        (3, 1, Some(NonBlocking), Userfault, FirstTouch),
        (2, 1, Some(NonBlocking), Userfault, Cyclic(1)),
        (2, 2, Some(Blocking), Mprotect, FirstTouch),
        (3, 2, Some(NonBlocking), Mprotect, Cyclic(2)),
    ] {
        let case = format!("{stations} {workers} {strategy:?} {mechanism} {placement:?}");
        let mut cluster = Cluster::local(1).unwrap();
        let progress = cluster.stations()[0].transaction(|tx| tx.alloc(0_u64));
        let mut options = team("lost", (stations, workers, true, mechanism));
        options.progress = Some(progress.unwrap());
        options.checkpoints = strategy.map(every_phase);
        let observer = Observer {
            has_checkpoints: strategy.is_some(),
            ..Observer::default()
        };
        let reports = run_with_replacement(&cluster, &options, |interrupt| {
            stencil(placement, Some((&observer, interrupt)))
        });
        let expected = expected(usize::from(stations * workers));
        for report in &reports {
            assert!(report.outputs.iter().all(|o| *o == expected), "{case}");
        }
        let mut restarts: Vec<_> = reports.iter().map(|report| report.restarts).collect();
        restarts.sort_unstable();
        assert_eq!(restarts.remove(0), 0, "{case}: the replacement station");
        assert!(restarts.iter().all(|count| *count == 1), "{case}");
        let has_checkpoints = reports.iter().any(|report| report.checkpoints > 0);
        assert_eq!(has_checkpoints, strategy.is_some(), "{case}");

        let start_phases = observer.start_phases.into_inner().unwrap();
        let [0, resumed] = start_phases[..] else {
            panic!("{case}: {start_phases:?}");
        };
        match strategy {
            None => assert_eq!(resumed, 0, "{case}"),
            // A blocking checkpoint completes after every phase.
            Some(Blocking) => assert_eq!(resumed, FAILURE_PHASE, "{case}"),
            Some(_) => assert!((1..=FAILURE_PHASE).contains(&resumed), "{case}"),
        }
    }
}

#[test]
fn team_runs_over_tls_and_rejects_unauthenticated_stations() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::init(&dir.path().join("authority"), 10, false).unwrap();
    // 0.0.0.0 reaches this machine over TCP, whereas the loopback address would select the Unix
    // socket.
    let machine = Machine {
        name: "here".to_owned(),
        hosts: vec!["0.0.0.0".to_owned(), "127.0.0.1".to_owned()],
        days: 10,
    };
    let keys = dir.path().join("keys");
    authority.issue(&machine, &keys, false).unwrap();
    let keys = Credentials::from_dir(&keys).unwrap();
    let mut server = ServerOptions::new(dir.path().join("heap"), "127.0.0.1:0".parse().unwrap());
    server.credentials = keys.clone();
    let server = PageServer::open(server).unwrap();
    let (addresses, stop) = (server.addresses(), server.stop_handle());
    let server = std::thread::spawn(move || server.run());
    let address = addresses.last().unwrap().to_string();
    let address: Address = address.replace("127.0.0.1", "0.0.0.0").parse().unwrap();
    let mut team = TeamOptions::new("keys").stations(3);
    // Force TCP between the stations, which would otherwise use Unix sockets on one host.
    team.listen = Some("127.0.0.1:0".parse().unwrap());
    let run = |credentials: &Credentials| {
        let mut options = Options::default();
        options.credentials = credentials.clone();
        plurix::team::run(
            &address,
            options,
            &team,
            &stencil(Placement::default(), None),
        )
    };
    run(&Credentials::default()).unwrap_err();
    for report in on_each_station(&team, || run(&keys)) {
        assert_eq!(report.unwrap().outputs, [expected(3)]);
    }
    stop.stop();
    server.join().unwrap().unwrap();
}
