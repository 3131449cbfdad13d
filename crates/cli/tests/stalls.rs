//! Tests of stalled processes: the other stations continue, and a station that resumes after
//! SIGSTOP rejoins as a new incarnation.
use std::time::{Duration, Instant};

use plurix_apps::wordcount::{self, Wordcount};
use rustix::process::Signal;

use crate::common::workload::Workload;
use crate::common::{
    Logged, Member, Scratch, find_member, members_of, plurix, stations, status_json, wait_for,
    wait_for_members, wait_until, write_file,
};

/// Stops station 1 until it is removed and `meanwhile` has returned. The station must then rejoin
/// as a new incarnation.
fn assert_rejoins(station: &Member, address: &str, meanwhile: impl FnOnce()) {
    let incarnation = || stations(address).into_iter().find(|it| it.0 == 1);
    let old = incarnation().unwrap();
    station.signal(Signal::STOP);
    wait_until("the station's removal", || incarnation().is_none());
    meanwhile();
    station.signal(Signal::CONT);
    assert!(wait_for("the station to rejoin", incarnation) > old);
}

#[test]
fn station_rejoins_after_exceeding_failure_timeout() {
    let (_server, address) = Member::temporary_server("--failure-timeout 300ms");
    let [stopped, _other] = [1, 2].map(|it| Member::station(&format!("{address} --station {it}")));
    assert_rejoins(&stopped, &address, || {
        assert_eq!(stations(&address).len(), 1)
    });
    stopped.terminate();
}

#[test]
fn page_server_does_not_block_on_full_stdout() {
    let heap = Scratch::heap();
    // A supervised page server reports every checkpoint on standard output.
    let pid = std::process::id();
    let supervised = format!("--checkpoint-interval 10ms --supervisor {pid}");
    let (server, address) = Member::server(&heap, &supervised);
    server.shrink_stdout_pipe();
    let station = Member::station(&address);
    let mut bank = Workload::bank(&address, None);
    wait_until("enough checkpoint reports to fill the pipe", || {
        bank.wait_for_commits(10);
        let status = status_json(&address);
        status["checkpoint"]["id"].as_u64() > Some(100)
    });
    bank.wait_for_commits(100);
    bank.finish();
    station.terminate();
    server.terminate();
}

#[test]
fn stopped_station_does_not_block_others() {
    let run = Member::start(
        "demo bank --stations 3 --transfers 5000 --failure-timeout 300ms --timeout 60s",
    );
    wait_for_members(run.pid(), 4);
    let stopped = find_member(run.pid(), "--station=1").unwrap();
    rustix::process::kill_process(stopped, Signal::STOP).unwrap();
    let pid = run.pid();
    run.assert_exits(0);
    assert_eq!(members_of(pid), []);
}

#[test]
#[ignore = "slow"]
fn slow_station_works_again_after_30_second_stop() {
    let dir = Scratch::new();
    let (server, address) = Member::server(&dir.join("heap"), "");
    let station = |number| Member::station(&format!("{address} --station {number}"));
    let (stopped, others) = (station(1), [station(2), station(3)]);
    let mut bank = Workload::bank(&address, None);
    bank.wait_for_commits(100);
    let stop = Instant::now();
    assert_rejoins(&stopped, &address, || {
        bank.wait_for_commits(100);
        std::thread::sleep(Duration::from_secs(30).saturating_sub(stop.elapsed()));
    });
    bank.finish();

    // Stop the other stations, so that the rejoined station must do all further work.
    for other in others {
        other.terminate();
    }
    let words = write_file(&dir, "words", b"one two two three three three");
    let mut options = wordcount::Options::new(vec![words.0]);
    options.out = Some(dir.join("counts").0);
    let count = Wordcount::new(options).unwrap();
    Workload::start(Box::new(count), &address, None).finish();
    server.terminate();
    assert_eq!(stopped.wait().0, Some(0));
}

#[test]
fn run_replaces_stopped_station_and_page_server() {
    let command = plurix("demo bank --stations 2 --seconds 60 --failure-timeout 500ms");
    let mut run = Logged::spawn(command);
    let supervisor = run.pid();
    run.wait_for_log("commits/s");
    for (argument, name) in [("--station=2", "station 2"), ("page-server", "page server")] {
        let find = || find_member(supervisor, argument);
        let stopped = wait_for(name, find);
        rustix::process::kill_process(stopped, Signal::STOP).unwrap();
        wait_until("a new process", || find().is_some_and(|it| it != stopped));
        run.wait_for_log(&format!("{name} recovered"));
    }
    run.assert_stops(Signal::TERM, 130);
    assert_eq!(members_of(supervisor), []);
}
