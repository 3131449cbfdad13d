//! Tests of the simulator on small traces with known traffic.

use super::*;
use Event::*;

const PHASES: u64 = 10;

/// Builds traces of [`PHASES`] phases, each with the events of `phase` and 1 ms of computation.
fn phases(workers: u64, phase: impl Fn(u64, u64) -> Vec<Event>) -> Vec<Vec<Event>> {
    let end = [Compute(1000), EndPhase];
    let phase = |worker, index| [phase(worker, index), end.to_vec()].concat();
    let events_of = |worker| (0..PHASES).flat_map(|index| phase(worker, index)).collect();
    (0..workers).map(events_of).collect()
}

fn run(workers: &[Vec<Event>], model: Model) -> Result<Speed, Error> {
    simulate(workers, model, Cluster::default(), &|| ())
}

fn speeds(workers: &[Vec<Event>]) -> [Speed; 4] {
    Model::ALL.map(|model| run(workers, model).unwrap())
}

/// Each worker reads its own and its neighbor's page of one array, and writes its page of the other
/// array.
fn ring(workers: u64) -> Vec<Vec<Event>> {
    phases(workers, |worker, phase| {
        let page = |array: u64, worker: u64| PAGE_BYTES * (array % 2 * workers + worker % workers);
        vec![
            Read(page(phase, worker), PAGE_BYTES),
            Read(page(phase, worker + 1), 64),
            Write(page(phase + 1, worker), PAGE_BYTES),
        ]
    })
}

#[test]
fn workers_without_sharing_wait_only_at_barriers() {
    let disjoint = phases(8, |worker, _| vec![Write(2 * PAGE_BYTES * worker, 4096)]);
    let [weak, sequential, update, invalidate] = speeds(&disjoint);
    for found in [weak, sequential] {
        assert_eq!(found.pages, 0, "{found:?}");
        // Each of the 7 stations other than rank 0 exchanges one request and one reply per barrier,
        // and one more pair to acquire its page.
        assert_eq!(found.messages, 2 * 7 * (PHASES + 1), "{found:?}");
        assert!((6.5..8.0).contains(&found.speed_up), "{found:?}");
    }
    // In invalidate mode, a recalled page of the progress table can be newer than a snapshot.
    assert_eq!(update.retries, 0, "{update:?}");
    for found in [update, invalidate] {
        // All writes go to the page server.
        assert!(found.bytes > 8 * PHASES * PAGE_BYTES, "{found:?}");
    }
}

#[test]
fn false_sharing_causes_merges_transfers_or_retries() {
    let halves = phases(2, |worker, _| vec![Write(32 * worker, 32)]);
    let [weak, sequential, update, _] = speeds(&halves);
    assert!(weak.pages <= PHASES && weak.speed_up > 1.7, "{weak:?}");
    assert!(sequential.pages >= PHASES - 1, "{sequential:?}");
    assert_eq!(update.retries, PHASES, "{update:?}");
    assert!(update.speed_up < 1.0, "{update:?}");
}

#[test]
#[ignore = "slow"]
fn slow_synchronization_delays_workers_under_all_models() {
    let chain = phases(70, |worker, phase| {
        let (flag, awaited) = (worker as u32, (phase + 1) * worker.min(1));
        let mut events = vec![FetchAdd(0, 1), Lock(3), Write(0, 8), Unlock(3)];
        events.extend([WaitFlag(flag, awaited), Compute(100)]);
        events.extend([SetFlag(flag + 1, phase + 1), Barrier]);
        events
    });
    for found in speeds(&chain) {
        assert!(found.seconds > PHASES as f64 * 70.0 * 100e-6, "{found:?}");
    }
}

#[test]
#[ignore = "slow"]
fn slow_ring_of_1000_stations_fetches_a_page_per_station_and_phase() {
    let workers = ring(1000);
    for model in [Model::Weak, Model::Sequential] {
        let found = run(&workers, model).unwrap();
        assert!(found.pages >= 1000 * (PHASES - 1), "{found:?}");
        // Rank 0 receives and sends one message per station at each barrier.
        assert!(found.seconds > PHASES as f64 * 2000.0 * 1.5e-6, "{found:?}");
    }
}

#[test]
fn blocking_checkpoints_cost_more_than_nonblocking_ones() {
    let workers = ring(100);
    let run = |is_blocking: Option<bool>| {
        let checkpoints = is_blocking.map(|is_blocking| CheckpointPolicy {
            interval: 0.0,
            is_blocking,
        });
        let cluster = Cluster {
            checkpoints,
            ..Cluster::default()
        };
        simulate(&workers, Model::Weak, cluster, &|| ()).unwrap()
    };
    let [none, nonblocking, blocking] = [None, Some(false), Some(true)].map(run);
    assert_eq!([none.checkpoints, blocking.checkpoints], [0, PHASES]);
    assert!(blocking.bytes > none.bytes + PHASES * 100 * PAGE_BYTES);
    let seconds = [none.seconds, nonblocking.seconds, blocking.seconds];
    assert!(seconds.is_sorted(), "{seconds:?}");
    assert!(nonblocking.checkpoints > 0 && nonblocking.bytes > none.bytes);
    assert_eq!(run(Some(false)), nonblocking, "must be deterministic");
}

#[test]
fn shared_processors_limit_the_speed_up() {
    let disjoint = phases(8, |_, _| vec![Compute(20_000)]);
    for (processors, model) in [1, 2, 4].into_iter().zip(Model::ALL) {
        let cluster = Cluster {
            processors: NonZeroUsize::new(processors),
            ..Cluster::default()
        };
        let found = simulate(&disjoint, model, cluster, &|| ()).unwrap();
        let efficiency = found.speed_up / processors as f64;
        assert!((0.75..=1.0).contains(&efficiency), "{found:?}");
    }
}

#[test]
fn blind_writes_to_one_cache_line_do_not_conflict() {
    let halves = phases(2, |worker, _| vec![Overwrite, Write(32 * worker, 32)]);
    assert_eq!(run(&halves, Model::Transactional).unwrap().retries, 0);
}

#[test]
fn blind_writes_commit_unchanged_bytes() {
    let changed = Changed {
        page: 0,
        cache_lines: 1,
        bytes: 8,
    };
    let bytes = |first| {
        let workers = phases(1, |_, _| vec![first, Write(0, PAGE_BYTES), changed]);
        run(&workers, Model::Transactional).unwrap().bytes
    };
    assert!(bytes(Overwrite) > PHASES * PAGE_BYTES);
    assert!(bytes(Compute(0)) < PAGE_BYTES);
}

#[test]
fn an_access_may_span_two_regions() {
    let region = |first| Region(first * PAGE_BYTES, 3 * PAGE_BYTES, PAGE_BYTES as u32);
    let mut workers = phases(2, |_, _| vec![Read(0, 6 * PAGE_BYTES), Prefault]);
    workers[0].splice(..0, [region(0), region(3)]);
    speeds(&workers);
}

#[test]
fn invalid_traces_are_rejected() {
    let late = [vec![Write(0, 8), Barrier, EndPhase]];
    assert!(run(&late, Model::Weak).is_ok());
    let result = run(&late, Model::Transactional);
    assert!(matches!(result, Err(Error::NotTransactional(_))));
    for model in Model::ALL {
        let error = |event| run(&[vec![event]], model).unwrap_err();
        assert_eq!(error(WaitFlag(1, 1)), Error::Deadlock { waiting: 1 });
        assert!(matches!(error(Unlock(1)), Error::Protocol(_)));
        assert!(matches!(error(Read(1 << 60, 1)), Error::TooLarge { .. }));
    }
}
