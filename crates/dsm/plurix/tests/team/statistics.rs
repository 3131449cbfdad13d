//! Tests the statistics that a team publishes in the heap while it runs and when it finishes.

use std::sync::Mutex;
use std::time::Duration;

use plurix::team::{self, Phase, Program, Report, Setup, TeamOptions, TeamStatistics};
use plurix::{Cluster, Options, Ptr, Result, Station, Transaction};

use super::{float_reduction, on_each_station, program};

/// The phase in which worker 0 waits until the published statistics have caught up.
const OBSERVED_PHASE: u64 = 5;
const LAST_PHASE: u64 = 7;
const LEN: usize = 40_000;

fn read_statistics(observer: &mut Station) -> Result<Option<TeamStatistics>> {
    observer.latest()?;
    observer.transaction(|tx| team::statistics(tx, "watched"))
}

/// Workers alternately write their chunks and read the whole region. In `OBSERVED_PHASE`, worker 0
/// waits until the statistics show that all stations have reached that phase.
fn observed(observer: &Mutex<Station>, progress: Ptr<u64>) -> impl Program<Output = u64> {
    let setup = |setup: &mut Setup<'_, '_>| setup.region::<u64>(LEN);
    program(setup, move |worker, data, phase| {
        if phase.is_multiple_of(2) {
            worker.write(data, worker.chunk(LEN))?.fill(phase);
        } else {
            let all = worker.read(data, 0..LEN)?;
            assert!(all.iter().all(|number| *number == phase - 1));
        }
        if phase == OBSERVED_PHASE && worker.index() == 0 {
            let mut observer = observer.lock().unwrap();
            let all_arrived = |team: &TeamStatistics| {
                let mut samples = team.stations.iter().map(|station| station.sample);
                samples.all(|sample| sample.is_some_and(|sample| sample.phases == phase))
            };
            while !read_statistics(&mut observer)?.is_some_and(|team| all_arrived(&team)) {}
            while observer.transaction(|tx| Ok(*tx.get(progress)?))? < phase {
                observer.latest()?;
            }
        }
        Ok(match phase {
            LAST_PHASE => Phase::Done(phase),
            _ => Phase::Continue,
        })
    })
}

#[test]
fn team_publishes_progress_statistics_and_results() {
    let cluster = Cluster::local(0).unwrap();
    let mut observer = cluster.join().unwrap();
    let none = observer.transaction(|tx| Ok((team::names(tx)?, team::statistics(tx, "watched")?)));
    assert_eq!(none.unwrap(), (Vec::new(), None));
    let pointers = observer.transaction(|tx| Ok([tx.alloc(0_u64)?, tx.alloc(0_u64)?]));
    let [progress, results] = pointers.unwrap();
    let observer = Mutex::new(observer);
    let program = observed(&observer, progress);
    let mut options = TeamOptions::new("watched").stations(2).workers(2);
    options.progress = Some(progress);
    options.retain = true;
    let address = cluster.address();
    let mut reports = on_each_station(&options, || {
        let mut station = Station::join(address, Options::default()).unwrap();
        let finish = |tx: &mut Transaction<'_>, report: &Report<u64>| {
            *tx.get_mut(results)? += report.outputs.iter().sum::<u64>();
            Ok(())
        };
        let finished = station.run_team_and_finish(&options, &program, finish);
        finished.unwrap()
    });
    reports.sort_by_key(|report| report.rank);

    let mut observer = observer.lock().unwrap();
    let team = read_statistics(&mut observer).unwrap().unwrap();
    let found = observer.transaction(|tx| Ok((team::names(tx)?, *tx.get(results)?)));
    assert_eq!(found.unwrap(), (vec!["watched".to_owned()], 4 * LAST_PHASE));
    assert!(team.is_over);
    assert_eq!(team.stations.len(), 2);
    for (station, report) in team.stations.iter().zip(&reports) {
        let sample = station.sample.unwrap();
        assert_eq!(station.rank, report.rank);
        assert_eq!((sample.phases, sample.workers), (LAST_PHASE + 1, 2));
        let (counts, reported) = (sample.counts, report.counts);
        assert_eq!(counts.faults, reported.faults);
        assert_eq!(counts.fetches, reported.fetches);
        assert_eq!(counts.pages, reported.pages);
        assert_eq!(counts.write_notices, reported.write_notices);
        assert!((1..=counts.pages).contains(&counts.fetches), "{counts:?}");
        assert!(counts.write_notices > 0, "{counts:?}");
        assert_eq!(sample.waited, report.waited.iter().sum::<Duration>());
        assert_eq!(Some(sample.waited_min), report.waited.iter().min().copied());
        assert_eq!(Some(sample.waited_max), report.waited.iter().max().copied());
        // `busiest` sums the longest compute time of each sampling period, so it is at least the
        // total compute time of any one worker.
        let computed_max = sample.elapsed.saturating_sub(sample.waited_min);
        assert!(sample.busiest >= computed_max, "{sample:?}");
        assert!(sample.busiest <= sample.elapsed, "{sample:?}");
    }

    // A station that joins after the team has finished gets an error.
    let late = team::run(address, Options::default(), &options, &float_reduction());
    assert_team_error!(late, Finished);
}
