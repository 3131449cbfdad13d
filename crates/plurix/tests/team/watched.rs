//! What a team tells of itself while it works and at its end, as an observer reads it.

use std::sync::Mutex;
use std::time::Duration;

use plurix::team::{
    self, Program, Region, Report, Setup, TeamError, TeamOptions, TeamStatistics, Turn, Worker,
};
use plurix::{Cluster, ErrorKind, Options, Ptr, Result, Station, Transaction};

use super::{Folding, each};

/// Where all have waited for the observer, and in which phase they end.
const WATCHED_PHASE: u64 = 5;
const LAST_PHASE: u64 = 7;
const LEN: usize = 40_000;

/// Each worker writes its part and reads its neighbour's, and the first waits in one phase until the
/// heap says that all stations have come there.
struct Watched {
    observer: Mutex<Station>,
    progress: Ptr<u64>,
}

fn look(observer: &mut Station) -> Result<Option<TeamStatistics>> {
    observer.latest()?;
    observer.transaction(|tx| team::statistics(tx, "watched"))
}

impl Program for Watched {
    type Data = Region<u64>;
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(LEN)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        numbers: &Region<u64>,
        phase: u64,
    ) -> Result<Turn<u64>> {
        if phase.is_multiple_of(2) {
            worker.write(*numbers, worker.part(LEN))?.fill(phase);
        } else {
            let all = worker.read(*numbers, 0..LEN)?;
            assert!(all.iter().all(|number| *number == phase - 1));
        }
        if phase == WATCHED_PHASE && worker.index() == 0 {
            let mut observer = self.observer.lock().unwrap();
            let are_there = |team: &TeamStatistics| {
                let mut told = team.stations.iter().map(|station| station.told);
                told.all(|told| told.is_some_and(|told| told.phases == phase))
            };
            while !look(&mut observer)?.is_some_and(|team| are_there(&team)) {}
            while observer.transaction(|tx| Ok(*tx.get(self.progress)?))? < phase {
                observer.latest()?;
            }
        }
        Ok(match phase {
            LAST_PHASE => Turn::Done(phase),
            _ => Turn::Next,
        })
    }
}

#[test]
fn a_team_tells_how_far_it_is_and_leaves_its_results_with_its_end() {
    let cluster = Cluster::local(0).unwrap();
    let mut observer = cluster.join().unwrap();
    let none = observer.transaction(|tx| Ok((team::names(tx)?, team::statistics(tx, "watched")?)));
    assert_eq!(none.unwrap(), (Vec::new(), None));
    let places = observer.transaction(|tx| Ok([tx.alloc(0_u64)?, tx.alloc(0_u64)?]));
    let [progress, results] = places.unwrap();
    let program = Watched {
        observer: Mutex::new(observer),
        progress,
    };
    let mut options = TeamOptions::new("watched").stations(2).workers(2);
    options.progress = Some(progress);
    options.retain = true;
    let address = cluster.address();
    let mut reports = each(&options, || {
        let mut station = Station::join(address, Options::default()).unwrap();
        let finish = |tx: &mut Transaction<'_>, report: &Report<u64>| {
            *tx.get_mut(results)? += report.outputs.iter().sum::<u64>();
            Ok(())
        };
        station.run_team_to(&options, &program, finish).unwrap()
    });
    reports.sort_by_key(|report| report.rank);

    let mut observer = program.observer.into_inner().unwrap();
    let team = look(&mut observer).unwrap().unwrap();
    let (names, sum) = observer
        .transaction(|tx| Ok((team::names(tx)?, *tx.get(results)?)))
        .unwrap();
    assert_eq!((names, sum), (vec!["watched".to_owned()], 4 * LAST_PHASE));
    assert!(team.is_over);
    assert_eq!(team.stations.len(), 2);
    for (station, report) in team.stations.iter().zip(&reports) {
        let told = station.told.unwrap();
        assert_eq!(station.rank, report.rank);
        assert_eq!((told.phases, told.workers), (LAST_PHASE + 1, 2));
        let (counts, reported) = (told.counts, report.counts);
        assert_eq!(counts.faults, reported.faults);
        assert_eq!(counts.fetches, reported.fetches);
        assert_eq!(
            (counts.pages, counts.notices),
            (reported.pages, reported.notices)
        );
        assert!(
            counts.pages >= counts.fetches && counts.fetches > 0,
            "{counts:?}"
        );
        assert!(counts.notices > 0, "{counts:?}");
        assert_eq!(told.waited, report.waited.iter().sum::<Duration>());
        assert_eq!(Some(told.waited_least), report.waited.iter().min().copied());
        assert_eq!(Some(told.waited_most), report.waited.iter().max().copied());
        // In each part of the time somebody has computed at least as long as whoever has most in all.
        assert!(told.busiest + told.waited_least >= told.elapsed, "{told:?}");
        assert!(told.busiest <= told.elapsed, "{told:?}");
    }

    // Who comes too late learns that.
    let late = team::run(address, Options::default(), &options, &Folding);
    let error = late.unwrap_err();
    let is_over = matches!(error.kind(), ErrorKind::Team(why) if matches!(**why, TeamError::Over));
    assert!(is_over, "{error}");
}
