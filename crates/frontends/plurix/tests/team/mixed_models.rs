//! Tests of teams that mix consistency models. Atomic sections on transactional regions must take
//! effect exactly once, whichever checkpoint the team resumes from after a failure.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plurix::team::{
    self, CheckpointPolicy, Consistency, Phase, Program, Region, RegionOptions, Setup, TeamError,
    TeamOptions, Worker,
};
use plurix::{CheckpointStrategy, Cluster, ErrorKind, Interrupt, Options, Result, Station};

use super::transactional::team_error;
use super::{on_each_station, outputs};

const PHASES: u64 = 16;
/// The phase in which one station fails, on the first execution only.
const FAILURE_PHASE: u64 = 11;
/// Chosen so that each worker's accounts span more than one page.
const ACCOUNTS_PER_WORKER: usize = 600;

/// Workers deposit into accounts in atomic sections, and record the balances in a weak region.
#[derive(Default)]
struct Bank<'a> {
    /// Whether a station has already failed, and the handle that makes this station fail.
    failure: Option<(&'a AtomicBool, Interrupt)>,
}

#[plurix::plain]
struct Regions {
    /// Transactional region. All workers share the first account.
    accounts: Region<u64>,
    /// Weakly consistent region.
    notes: Region<u64>,
    /// Sequentially consistent region.
    counter: Region<u64>,
}

impl Program for Bank<'_> {
    type Data = Regions;
    type Output = [u64; 4];

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Regions> {
        let workers = setup.workers();
        let options_for = |model| RegionOptions::default().consistency(model);
        Ok(Regions {
            notes: setup.region(workers)?,
            accounts: setup.region_with(
                1 + workers * ACCOUNTS_PER_WORKER,
                &options_for(Consistency::Transactional),
            )?,
            counter: setup.region_with(1, &options_for(Consistency::Sequential))?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        regions: &Regions,
        phase: u64,
    ) -> Result<Phase<[u64; 4]>> {
        let index = worker.index();
        if phase == PHASES {
            let sum = |numbers: &[u64]| numbers.iter().sum::<u64>();
            let (accounts, notes) = (regions.accounts, regions.notes);
            let all = worker.atomically(0, |worker| {
                let accounts = worker.read(accounts, 0..accounts.len())?;
                Ok([accounts[0], sum(&accounts[1..])])
            })?;
            let notes = sum(&worker.read(notes, 0..notes.len())?);
            let counter = worker.cell(regions.counter, 0)?.load();
            return Ok(Phase::Done([all[0], all[1], notes, counter]));
        }
        let mut found = 0;
        for at in [0, ACCOUNTS_PER_WORKER / 2, ACCOUNTS_PER_WORKER - 1] {
            let at = 1 + index * ACCOUNTS_PER_WORKER + at;
            found = worker.atomically(1 + index as u32, |worker| {
                let mut account = worker.write(regions.accounts, at..at + 1)?;
                account[0] += phase + 1;
                Ok(account[0])
            })?;
        }
        // Deposits that an earlier incarnation made in this phase must have been rolled back.
        assert_eq!(found, (phase + 1) * (phase + 2) / 2);
        worker.atomically(index as u32 % 2, |worker| {
            worker.write(regions.accounts, 0..1)?[0] += 1;
            Ok(())
        })?;
        worker.write(regions.notes, index..index + 1)?[0] += found;
        worker.cell(regions.counter, 0)?.fetch_add(1);
        if let Some((has_failed, interrupt)) = &self.failure
            && phase == FAILURE_PHASE
            && index == 0
            && !has_failed.swap(true, Ordering::Relaxed)
        {
            interrupt.interrupt();
            loop {
                worker.fetch_add(0, 0)?;
            }
        }
        Ok(Phase::Continue)
    }
}

/// Returns the expected output of each worker in a team of `workers`.
fn expected(workers: u64) -> [u64; 4] {
    let paid: u64 = (1..=PHASES).sum();
    let noted: u64 = (1..=PHASES).map(|phase| phase * (phase + 1) / 2).sum();
    let counter = workers * PHASES;
    [counter, workers * 3 * paid, workers * noted, counter]
}

#[test]
fn one_team_has_regions_of_all_models() {
    let cluster = Cluster::local(0).unwrap();
    for (stations, workers) in [(1, 1), (2, 2), (3, 1)] {
        let options = TeamOptions::new(&format!("bank-{stations}"));
        let options = options.stations(stations).workers(workers);
        let found = outputs(cluster.address(), &options, &Bank::default());
        let all = stations * workers;
        assert_eq!(found, vec![expected(all.into()); all.into()]);
    }
    let on_threads = team::run_on_threads(3, &Bank::default()).unwrap();
    assert_eq!(on_threads, [expected(3); 3]);
}

#[test]
fn transactional_regions_roll_back_with_the_others() {
    use CheckpointStrategy::{Blocking, NonBlocking};
    for (stations, workers, strategy) in [
        (2, 1, None),
        (2, 2, Some(Blocking)),
        (3, 1, Some(NonBlocking)),
        (1, 2, Some(NonBlocking)),
    ] {
        let cluster = Cluster::local(0).unwrap();
        let mut options = TeamOptions::new("bank").stations(stations).workers(workers);
        options.checkpoints =
            strategy.map(|kind| CheckpointPolicy::every(Duration::ZERO).strategy(kind));
        let (has_failed, address) = (AtomicBool::default(), cluster.address());
        let run_station = || {
            let mut station = Station::join(address, Options::default())?;
            let failure = Some((&has_failed, station.interrupt_handle()));
            station.run_team(&options, &Bank { failure })
        };
        let reports = on_each_station(&options, || match run_station() {
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted) => run_station().unwrap(),
            result => result.unwrap(),
        });
        let expected = expected(u64::from(stations * workers));
        for report in &reports {
            let outputs = &report.outputs;
            assert!(
                outputs.iter().all(|o| *o == expected),
                "{strategy:?}: {outputs:?}"
            );
            assert_eq!(report.first_phase > 0, strategy.is_some(), "{strategy:?}");
        }
    }
}

/// Checks the errors for invalid accesses inside and outside atomic sections.
struct InvalidAccesses;

impl Program for InvalidAccesses {
    type Data = [Region<u64>; 2];
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<[Region<u64>; 2]> {
        let transactional = RegionOptions::default().consistency(Consistency::Transactional);
        Ok([setup.region_with(1, &transactional)?, setup.region(1)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [transactional_region, weak]: &[Region<u64>; 2],
        _: u64,
    ) -> Result<Phase<()>> {
        let outside = worker
            .read(*transactional_region, 0..1)
            .map(drop)
            .unwrap_err();
        assert!(
            matches!(team_error(&outside), TeamError::OutsideAtomicSection),
            "{outside}"
        );
        let assert_rejected = |error: plurix::Error| {
            assert!(
                matches!(team_error(&error), TeamError::MixedAtomicSection),
                "{error}"
            );
        };
        worker.atomically(0, |worker| {
            worker.write(*transactional_region, 0..1)?[0] = worker.read(*weak, 0..1)?[0] + 5;
            assert_rejected(worker.write(*weak, 0..1).map(drop).unwrap_err());
            assert_rejected(worker.fetch_add(0, 1).unwrap_err());
            Ok(())
        })?;
        worker.atomically(0, |worker| {
            worker.write(*weak, 0..1)?[0] += 1;
            assert_rejected(
                worker
                    .read(*transactional_region, 0..1)
                    .map(drop)
                    .unwrap_err(),
            );
            Ok(())
        })?;
        assert_eq!(worker.read(*weak, 0..1)?[0], 1);
        let committed =
            worker.atomically(0, |worker| Ok(worker.read(*transactional_region, 0..1)?[0]))?;
        assert_eq!(committed, 5);
        Ok(Phase::Done(()))
    }
}

#[test]
fn atomic_section_cannot_mix_transactional_and_other_writes() {
    let cluster = Cluster::local(0).unwrap();
    outputs(
        cluster.address(),
        &TeamOptions::new("refused"),
        &InvalidAccesses,
    );
}
