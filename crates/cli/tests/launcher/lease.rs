//! A data directory is used by one run at a time.

use std::fs;
use std::process::Stdio;

use rustix::process::Signal;

use super::script;
use super::shell::Hosts;
use crate::common::{Logged, assert_contains, plurix, wait_for, wait_until};

/// Starts a job that records each of its starts, and then waits for the file `finish`.
fn start(hosts: &Hosts, names: &str) -> Logged {
    let mut command = match names {
        "" => plurix("run"),
        _ => hosts.command(&format!("run --hosts {names}")),
    };
    let program = "echo started >>starts; until [ -e finish ]; do sleep 0.2; done";
    command.args(["--dir", "job", "sh", "-c", program]);
    command.current_dir(&*hosts.dir).stdin(Stdio::null());
    Logged::spawn(command)
}

#[track_caller]
fn assert_ran_once(hosts: &Hosts, mut run: Logged) {
    fs::write(hosts.dir.join("finish"), "").unwrap();
    run.assert_exits(0);
    assert_eq!(fs::read(hosts.dir.join("starts")).unwrap(), b"started\n");
}

#[test]
fn only_one_of_two_simultaneous_runs_starts() {
    for names in [["a,b", "c,d"], ["a,b", "b,c"], ["", "a"]] {
        let hosts = Hosts::new();
        // Hold the remote shells until both launchers have started theirs.
        let count = names.concat().matches(char::is_alphabetic).count();
        let wait = format!("echo >>shells; until [ $(wc -l <shells) -ge {count} ]; do :; done");
        script(&hosts.dir, "shell", &format!("{wait}; exec sh"));
        let mut runs = Vec::from(names.map(|it| start(&hosts, it)));
        let loser = wait_for("a refusal", || runs.iter_mut().position(Logged::has_exited));
        assert_eq!(runs.remove(loser).wait(), Some(1));
        assert_ran_once(&hosts, runs.remove(0));
    }
}

#[test]
fn agents_hold_the_directory_without_their_launcher() {
    let hosts = Hosts::new();
    let first = start(&hosts, "a,b");
    wait_until("the start", || hosts.dir.join("starts").exists());
    drop(first);
    for mut run in ["c,d", ""].map(|it| start(&hosts, it)) {
        assert_contains(&run.assert_exits(1), "in use by another run");
    }
    let mut attached = start(&hosts, "a,b");
    attached.wait_for_log("attaching");
    assert_ran_once(&hosts, attached);
}

#[test]
fn a_second_launcher_replaces_only_an_unresponsive_one() {
    let hosts = Hosts::new();
    let mut first = start(&hosts, "a,b");
    wait_until("the start", || hosts.dir.join("starts").exists());
    start(&hosts, "a,b").wait_for_log("is attached to this job");
    first.signal(Signal::STOP);
    let mut second = start(&hosts, "a,b");
    second.wait_for_log("resuming");
    first.assert_stops(Signal::CONT, 1);
    assert_ran_once(&hosts, second);
}
