//! The lifecycle of a run: resuming it, running it again, and freeing it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use plurix::net::Address;
use plurix::team::Consistency::{self, Sequential, Transactional, Weak};
use plurix::team::{self, CheckpointPolicy, Phase, Program, Setup, TeamOptions};
use plurix::{CheckpointStrategy, Cluster, ClusterOptions, Options, Result, Station};

use crate::{every_phase, outputs, program, region, run_all};

/// Each worker increments a counter of its own, and a shared one, once per phase. `model` is the
/// consistency of the shared counter, and `fails_at` the phase in which the program fails.
fn count(phases: u64, model: Consistency, fails_at: Option<u64>) -> impl Program<Output = u64> {
    let setup = move |setup: &mut Setup<'_, '_>| {
        let own = setup.region(512 * setup.workers())?;
        Ok([own, region(setup, 1, model)?])
    };
    program(setup, move |worker, [own, shared], phase| {
        let at = worker.index() * 512;
        if fails_at == Some(phase) {
            return Err(worker.abort("interrupted"));
        }
        if phase >= phases {
            return Ok(Phase::Done(worker.read(own, at..at + 1)?[0]));
        }
        worker.fetch_add(1, 1)?;
        worker.atomically(0, |worker| {
            worker.write(shared, 0..1)?[0] += 1;
            Ok(())
        })?;
        worker.write(own, at..at + 1)?[0] += 1;
        Ok(Phase::Continue)
    })
}

fn count_to(phases: u64) -> impl Program<Output = u64> {
    count(phases, Weak, None)
}

/// A team that takes a checkpoint after every phase.
fn checkpointed(name: &str, stations: u16) -> TeamOptions {
    let mut team = TeamOptions::new(name).stations(stations);
    team.checkpoints = Some(every_phase(CheckpointStrategy::Blocking));
    team
}

/// Leaves an unfinished run of `count_to(2000)` with a checkpoint at phase 5.
fn interrupt(station: &mut Station, team: &TeamOptions) {
    let program = count(2000, Weak, Some(5));
    station.run_team(team, &program).unwrap_err();
}

#[test]
fn an_unfinished_run_is_resumed_only_with_the_same_fingerprint() {
    let cluster = Cluster::local(0).unwrap();
    let team = |input: u64| checkpointed("count", 1).fingerprint_of(&input);
    let mut first = cluster.join().unwrap();
    interrupt(&mut first, &team(8));
    // A second station can take the only rank, because the first one gave it up when its run
    // failed.
    let mut second = cluster.join().unwrap();
    let other_input = second.run_team(&team(2), &count_to(2));
    assert_team_error!(other_input, FingerprintMismatch(_));
    let report = second.run_team(&team(8), &count_to(8)).unwrap();
    assert_eq!((report.first_phase, report.outputs), (5, vec![8]));
}

#[test]
fn an_unfinished_run_resumes_on_another_number_of_stations() {
    for consistency in [Weak, Transactional] {
        let cluster = Cluster::local(0).unwrap();
        let team = |stations| {
            let mut team = checkpointed("count", stations).workers(2);
            (team.consistency, team.retain) = (Some(consistency), true);
            team.checkpoints.take_if(|_| consistency == Transactional);
            team
        };
        for (stations, fails_at) in [(2, 3), (1, 5), (3, 7)] {
            let program = count(9, Weak, Some(fails_at));
            let results = run_all(cluster.address(), &team(stations), &program);
            assert!(results.iter().all(Result::is_err));
        }
        let mut contradicting = team(1);
        contradicting.total_workers = Some(2);
        let refused = run_all(cluster.address(), &contradicting, &count_to(9)).remove(0);
        assert_team_error!(refused, WorkerCountMismatch(4));
        // The fifth station is a spare. It gets an error if it arrives after the end.
        let results = run_all(cluster.address(), &team(5), &count_to(9));
        let reports = results.into_iter().flatten();
        let reports = reports.filter(|report| !report.outputs.is_empty());
        let found: Vec<_> = reports.map(|it| (it.first_phase, it.outputs)).collect();
        assert_eq!(found, vec![(7, vec![9]); 4], "{consistency}");
    }
}

#[test]
fn a_removed_run_is_not_resumed() {
    let mut cluster = Cluster::local(1).unwrap();
    let (station, team) = (&mut cluster.stations()[0], checkpointed("count", 1));
    interrupt(station, &team);
    assert!(team::remove(station, "count").unwrap());
    assert!(!team::remove(station, "count").unwrap());
    let report = station.run_team(&team, &count_to(2)).unwrap();
    assert_eq!((report.first_phase, report.outputs), (0, vec![2]));
}

/// Run by the next test as a process of its own, with the input as a command-line argument.
#[test]
#[ignore = "not a test: the child process of another test"]
fn not_a_test_child_process() {
    let address = std::env::var("COUNT_ADDRESS").unwrap();
    let phases = std::env::args().next_back().unwrap().parse().unwrap();
    let fails_at = std::env::var("COUNT_FAILS").is_ok().then_some(5);
    let program = count(phases, Weak, fails_at);
    let (address, team) = (address.parse().unwrap(), checkpointed("count", 1));
    let report = team::run(&address, Options::default(), &team, &program).unwrap();
    assert_eq!(report.outputs, [phases]);
}

#[test]
fn by_default_changed_arguments_are_detected_and_a_resume_is_announced() {
    let cluster = Cluster::local(0).unwrap();
    let run = |phases: &str, environment: &[(&str, &str)]| {
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--nocapture", "not_a_test_child_process"])
            .arg(phases)
            .env("COUNT_ADDRESS", cluster.address().to_string())
            .envs(environment.iter().copied())
            .output()
            .unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        (output.status.success(), stderr)
    };
    assert!(!run("20", &[("COUNT_FAILS", "1")]).0);
    let (succeeded, stderr) = run("2", &[]);
    assert!(!succeeded);
    assert!(stderr.contains("different program"), "{stderr}");
    let (succeeded, stderr) = run("20", &[]);
    assert!(succeeded && stderr.contains("resuming"), "{stderr}");
    let (succeeded, stderr) = run("2", &[]);
    assert!(succeeded && !stderr.contains("resuming"), "{stderr}");
}

#[test]
fn finished_teams_run_again_and_free_all_their_memory() {
    let cluster = Cluster::local(0).unwrap();
    let mut observer = cluster.join().unwrap();
    let mut in_use = || {
        observer.latest().unwrap();
        observer.check_heap().unwrap();
        let usage = observer.usage().unwrap();
        (usage.blocks, observer.roots().unwrap())
    };
    let before = in_use();
    let models = [
        (None, Weak),
        (Some(Sequential), Weak),
        (Some(Transactional), Weak),
        (None, Transactional),
    ];
    for (consistency, shared) in models {
        let mut team = checkpointed("again", 2);
        team.consistency = consistency;
        team.checkpoints
            .take_if(|_| consistency == Some(Transactional));
        for phases in [4, 2] {
            let program = count(phases, shared, None);
            assert_eq!(outputs(cluster.address(), &team, &program), [phases; 2]);
            assert_eq!(in_use(), before, "{consistency:?}, {shared}");
        }
    }
}

#[test]
fn the_same_stations_run_a_team_many_times_in_a_row() {
    let cluster = Cluster::local(0).unwrap();
    let mut team = TeamOptions::new("loop").stations(2);
    team.checkpoints = Some(CheckpointPolicy::every(Duration::ZERO));
    let address = cluster.address();
    crate::on_each_station(&team, || {
        let mut station = Station::join(address, Options::default()).unwrap();
        for phases in (1..4).cycle().take(20) {
            let report = station.run_team(&team, &count_to(phases)).unwrap();
            assert_eq!(report.outputs, [phases]);
        }
    });
}

#[test]
#[ignore = "slow: thousands of teams"]
fn thousands_of_teams_run_in_constant_space() {
    let mut cluster = Cluster::local(1).unwrap();
    let station = &mut cluster.stations()[0];
    let mut baseline = None;
    for number in 0..2000 {
        let team = checkpointed(&format!("team-{number}"), 1);
        let report = station.run_team(&team, &count_to(2)).unwrap();
        assert_eq!(report.outputs, [2]);
        if number % 500 == 499 {
            let usage = station.usage().unwrap();
            assert_eq!(usage, *baseline.get_or_insert(usage));
        }
    }
}

#[test]
fn a_retained_team_stays_until_it_is_removed() {
    let cluster = Cluster::local(0).unwrap();
    let mut team = TeamOptions::new("retained");
    team.retain = true;
    let run = || run_all(cluster.address(), &team, &count_to(1)).remove(0);
    run().unwrap();
    assert_team_error!(run(), Finished);
    assert!(team::remove(&mut cluster.join().unwrap(), "retained").unwrap());
    run().unwrap();
}

#[test]
fn a_replacement_waits_for_the_rank_of_its_predecessor() {
    let cluster = Cluster::local(0).unwrap();
    // The first execution of the phase sets the state to 1, waits until it is 2, and then fails.
    // Later executions succeed.
    let (team, state) = (TeamOptions::new("gated").workers(2), AtomicU64::new(0));
    let program = program(crate::no_regions, |worker, _, _| {
        if state.fetch_max(1, Ordering::SeqCst) > 0 {
            return Ok(Phase::Done(()));
        }
        while state.load(Ordering::SeqCst) < 2 {
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(worker.abort("failed"))
    });
    let address = cluster.address();
    let run = |team: &TeamOptions| team::run(address, Options::default(), team, &program);
    std::thread::scope(|scope| {
        scope.spawn(|| run(&team).unwrap_err());
        while state.load(Ordering::SeqCst) == 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
        let replacement = scope.spawn(|| run(&team));
        let mut impatient = team.clone();
        impatient.join_timeout = Duration::from_millis(100);
        let refused = run(&impatient);
        let resized = run(&impatient.stations(2));
        let removed = team::remove(&mut cluster.join().unwrap(), "gated");
        state.store(2, Ordering::SeqCst);
        assert_team_error!(refused, Full(1));
        assert_team_error!(resized, SizeMismatch { found: 1, .. });
        assert_team_error!(removed, InUse(_));
        replacement.join().unwrap().unwrap();
    });
}

#[test]
fn join_waits_for_a_page_server_that_is_not_listening_yet() {
    let dir = tempfile::tempdir().unwrap();
    let address = Address::in_directory(dir.path());
    let mut options = Options::default();
    options.join_timeout = Duration::ZERO;
    let error = Station::join(&address, options.clone()).unwrap_err();
    assert_eq!(format!("{error:?}"), error.to_string());
    options.join_timeout = Duration::from_secs(60);
    let station = std::thread::spawn(move || Station::join(&address, options));
    std::thread::sleep(Duration::from_millis(100));
    let _cluster = Cluster::start(ClusterOptions::new(0).in_dir(dir.path())).unwrap();
    station.join().unwrap().unwrap();
}
