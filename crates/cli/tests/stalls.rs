//! Stations that the system stops for a while: the others go on, and who wakes begins a new life.
use std::time::{Duration, Instant};

use plurix_apps::wordcount::{self, Wordcount};
use rustix::process::Signal;

use crate::common::program::Program;
use crate::common::{Member, file, json, members_of, plurix, stations, wait_for, wait_until};

#[test]
fn a_station_that_was_stopped_too_long_rejoins() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = Member::server(&dir.path().join("heap"), "--failure-timeout 300ms");
    let (stopped, ready) = Member::ready(&format!("station --join {address} --station 1"));
    let (_other, _) = Member::ready(&format!("station --join {address} --station 2"));
    let old = ready["incarnation"].as_u64().unwrap();
    stopped.signal(Signal::STOP);
    wait_until("the drop", || stations(&address).len() == 1);
    stopped.signal(Signal::CONT);
    let back = wait_for("the return", || {
        stations(&address).into_iter().find(|s| s.0 == 1)
    });
    assert!(back.1 > old);
    assert_eq!(stopped.end_by(Signal::TERM).0, Some(0));
}

#[test]
fn a_page_server_does_not_wait_for_whoever_reads_what_it_says() {
    let dir = tempfile::tempdir().unwrap();
    let heap = dir.path().join("heap");
    // To its supervisor it tells each checkpoint.
    let supervised = format!("--every 10ms --supervisor {}", std::process::id());
    let (server, address) = Member::server(&heap, &supervised);
    server.narrow_output();
    let (station, _) = Member::ready(&format!("station --join {address}"));
    let mut bank = Program::bank(&address, None);
    wait_until("more checkpoints than there is room for", || {
        bank.goes_on(10);
        let status = json(&format!("status --join {address} --json"));
        status["checkpoint"]["id"].as_u64() > Some(100)
    });
    bank.goes_on(100);
    bank.ends();
    assert_eq!(station.end_by(Signal::TERM).0, Some(0));
    assert_eq!(server.end_by(Signal::TERM).0, Some(0));
}

#[test]
fn a_stopped_station_does_not_stop_the_others() {
    let run = Member::start(
        "run bank --stations 3 --transfers 5000 --failure-timeout 300ms --timeout 60s",
    );
    let stopped = wait_for("the stations", || {
        let members = members_of(run.pid());
        let first = members
            .iter()
            .find(|(_, line)| line.contains("--station=1"))?
            .0;
        (members.len() == 4).then_some(first)
    });
    rustix::process::kill_process(stopped, Signal::STOP).unwrap();
    let pid = run.pid();
    let (code, errors) = run.end();
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(members_of(pid), []);
}

#[test]
fn a_station_that_was_stopped_for_half_a_minute_works_again() {
    let dir = tempfile::tempdir().unwrap();
    let (server, address) = Member::server(&dir.path().join("heap"), "");
    let station = |number| Member::ready(&format!("station --join {address} --station {number}")).0;
    let (stopped, others) = (station(1), [station(2), station(3)]);
    let mut bank = Program::bank(&address, None);
    bank.goes_on(100);
    let (number, old) = stations(&address)[0];
    assert_eq!(number, 1);

    stopped.signal(Signal::STOP);
    let stop = Instant::now();
    wait_until("the drop", || {
        stations(&address).iter().all(|station| station.0 != 1)
    });
    bank.goes_on(100);
    std::thread::sleep(Duration::from_secs(30).saturating_sub(stop.elapsed()));
    stopped.signal(Signal::CONT);
    let back = wait_for("the return", || {
        stations(&address).into_iter().find(|s| s.0 == 1)
    });
    assert!(back.1 > old);
    bank.ends();

    // Whatever is left to do now, it alone can do.
    for other in others {
        assert_eq!(other.end_by(Signal::TERM).0, Some(0));
    }
    let words = file(dir.path(), "words", b"one two two three three three");
    let mut options = wordcount::Options::new(vec![words]);
    options.out = Some(dir.path().join("counts"));
    let count = Wordcount::new(options).unwrap();
    Program::begin(Box::new(count), &address, None).ends();
    assert_eq!(
        (server.end_by(Signal::TERM).0, stopped.end().0),
        (Some(0), Some(0))
    );
}

#[test]
fn a_run_replaces_a_stopped_station_and_a_stopped_page_server() {
    let mut command = plurix("run bank --stations 2 --seconds 60 --failure-timeout 500ms");
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut run = command.stderr(log.reopen().unwrap()).spawn().unwrap();
    let supervisor = rustix::process::Pid::from_child(&run);
    let has_logged = |text: &str| std::fs::read_to_string(&log).unwrap().contains(text);
    wait_until("progress", || has_logged("commits/s"));
    for (argument, name) in [("--station=2", "station 2"), ("page-server", "page server")] {
        let find = || {
            let members = members_of(supervisor);
            Some(members.iter().find(|it| it.1.contains(argument))?.0)
        };
        let stopped = wait_for(name, find);
        rustix::process::kill_process(stopped, Signal::STOP).unwrap();
        wait_until("a new process", || find().is_some_and(|it| it != stopped));
        wait_until("its return", || has_logged(&format!("{name} is back")));
    }
    rustix::process::kill_process(supervisor, Signal::TERM).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    assert_eq!(members_of(supervisor), []);
}
