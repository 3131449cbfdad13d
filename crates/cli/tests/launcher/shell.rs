//! Launcher tests in which every host is this machine, reached through a fake remote shell that
//! executes its arguments directly.

use std::fs;
use std::process::Command;

use rustix::process::{Signal, kill_process};

use super::{JACOBI, assert_clean, processes_using, script, start_long_job};
use crate::common::namespace::{Kind, Namespace};
use crate::common::{
    Logged, Scratch, TestPath, assert_contains, assert_resumed, plurix, require_root, text,
    wait_for,
};

/// Host `down` refuses connections, and host `vax` has another architecture. A host sees the
/// directory `disk-HOST`, if that exists, as `disk`, and is down while `down-HOST` exists.
const SHELL: &str = r#"host=$1; shift
echo "Welcome to $host"
[ -e "down-$host" ] && exit 255
case $host in
down) echo "connection refused" >&2; exit 255 ;;
vax) echo "plurix-copy-executable Linux vax"; exec cat >/dev/null ;;
esac
if [ -d "disk-$host" ]; then
    exec unshare --mount sh -c "mount --bind disk-$host disk && exec \"\$@\"" sh "$@"
fi
exec "$@""#;
/// A job that runs until it is stopped.
pub(super) const ENDLESS: &str = "bank --clients 1 --seconds 600";

pub(super) struct Hosts {
    pub(super) dir: Scratch,
    pub(super) tmp: TestPath,
}

impl Hosts {
    pub(super) fn new() -> Self {
        let dir = Scratch::new();
        let tmp = dir.join("tmp");
        fs::create_dir(&tmp).unwrap();
        script(&dir, "shell", SHELL);
        Self { dir, tmp }
    }

    pub(super) fn run(&self, arguments: &str) -> Logged {
        Logged::spawn(self.command(&format!("demo {arguments}")))
    }

    /// Returns a `plurix` command that uses the fake remote shell.
    pub(super) fn command(&self, arguments: &str) -> Command {
        let group = if arguments.starts_with("cluster ") {
            "cluster ".len()
        } else {
            0
        };
        let (name, arguments) = arguments.split_at(group + arguments[group..].find(' ').unwrap());
        let mut command = plurix(name);
        command.args(["--ssh", "sh shell"]);
        command.args(arguments.split_whitespace());
        command.current_dir(&*self.dir).env("TMPDIR", &self.tmp);
        command
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for (pid, _) in processes_using(&self.tmp) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[test]
fn unusable_hosts_are_reported_and_only_a_minority_is_tolerated() {
    let hosts = Hosts::new();
    let mut run = hosts.run(&format!("--hosts a,down,vax {JACOBI} 10"));
    assert_eq!(run.wait(), Some(1));
    for part in ["down: connection refused", "vax: its platform is Linux vax"] {
        assert_contains(&run.log(), part);
    }
    assert_clean(&hosts.tmp);

    let mut run = hosts.run(&format!("--hosts a,down,b {JACOBI} 10"));
    assert_eq!(run.summary()["stations"], 3);
    assert_contains(&run.log(), "without host down");
    assert_clean(&hosts.tmp);
}

#[test]
#[ignore = "slow"]
fn slow_a_job_survives_its_launcher_and_its_agents() {
    let hosts = Hosts::new();
    let line = format!("--hosts a,b,c --dir job {ENDLESS}");
    let mut first = hosts.run(&line);
    first.wait_for_log("commits/s");
    drop(first);

    // A command that does not match the job must not stop it.
    hosts.run(&format!("{line} --accounts 77")).assert_exits(1);

    let mut second = hosts.run(&line);
    second.wait_for_log("attaching");
    second.wait_for_log("commits/s");
    let find = |argument: &str| {
        let mut all = processes_using(&hosts.tmp).into_iter();
        all.find_map(|(pid, line)| line.iter().any(|it| it == argument).then_some(pid))
    };
    for (argument, signal, message) in [
        ("--station=2", Signal::STOP, "station 2 recovered"),
        ("--daemon", Signal::KILL, "reconnected to host"),
    ] {
        kill_process(wait_for(argument, || find(argument)), signal).unwrap();
        second.wait_for_log(message);
    }
    second.assert_stops(Signal::INT, 130);
    assert_clean(&hosts.tmp);
}

#[test]
#[ignore = "slow"]
fn slow_job_finished_without_launcher_is_collected_from_other_hosts() {
    let hosts = Hosts::new();
    let start = |line: &str| hosts.run(&format!("--hosts a,b,c --failure-timeout 1s {line}"));
    let (first, line) = start_long_job(start);
    drop(first);
    assert_clean(&hosts.tmp);

    let mut second = hosts.run(&format!("--hosts x,y,z {line}"));
    assert_eq!(second.summary()["commits"], 0, "{}", second.log());
    assert_contains(&second.log(), "resuming");
    let dir = hosts.dir.join(line.split(' ').nth(1).unwrap());
    let entries = fs::read_dir(dir).unwrap().flatten();
    let replicas = entries.filter(|it| it.path().is_dir());
    assert_eq!(replicas.count(), 3, "old replicas remain");
    assert_clean(&hosts.tmp);
}

#[test]
#[ignore = "slow"]
fn slow_a_stopped_job_resumes_on_fewer_hosts() {
    let hosts = Hosts::new();
    let (mut first, line) = start_long_job(|line| hosts.run(&format!("--hosts a,b,c {line}")));
    first.assert_stops(Signal::TERM, 85);
    assert_clean(&hosts.tmp);

    let mut second = hosts.run(&format!("--hosts x,y {line}"));
    assert_resumed(&second.summary());
    assert_contains(&second.log(), "with 3 workers on 2 stations");
    assert_clean(&hosts.tmp);
}

#[test]
#[ignore = "slow"]
fn slow_shards_on_private_disks_survive_a_change_of_roles_and_a_failed_resume() {
    if !require_root("bind mounts need root") || Namespace::new(Kind::Mounts).is_none() {
        return;
    }
    let hosts = Hosts::new();
    for name in ["disk", "disk-a", "disk-b", "disk-c", "disk-d"] {
        fs::create_dir(hosts.dir.join(name)).unwrap();
    }
    // With one copy of each shard, the checkpoint needs every host's disk.
    let run = |options: &str, line: &str| {
        let line = line.replace("--dir ", "--dir disk/");
        hosts.run(&format!(
            "{options} --replicas 1 --failure-timeout 1s {line}"
        ))
    };
    let (mut first, line) = start_long_job(|line| run("--hosts a,b,c,d", line));
    first.assert_stops(Signal::TERM, 85);

    for (options, error) in [
        ("--hosts d", "no host has their heap"),
        ("--hosts c,a,b", "error: cannot resume the team"),
    ] {
        assert_contains(&run(options, &line).assert_exits(1), error);
    }
    let mut last = run("--hosts d,c,b,a --page-servers 1 --shard-servers 1", &line);
    assert_resumed(&last.summary());
    assert_clean(&hosts.tmp);
}

#[test]
fn failed_final_backup_fails_the_run() {
    let hosts = Hosts::new();
    let line = format!("--hosts a,b {JACOBI} 10 --backup-to");
    let mut run = hosts.run(&format!("{line} /dev/null/backup"));
    assert_contains(&run.assert_exits(1), "final backup failed");
    let backup = hosts.dir.join("backup");
    hosts.run(&format!("{line} {backup}")).summary();
    text(&format!("restore --from {backup} --verify"));
}

#[test]
#[ignore = "slow"]
fn slow_final_backup_includes_the_shards_of_store_only_servers() {
    let hosts = Hosts::new();
    let dir_of = |line: &str| hosts.dir.join(line.split(' ').nth(1).unwrap());
    let (mut run, line) = start_long_job(|line| {
        let dir = dir_of(line);
        let backup = format!("--backup-to {dir}.backup --backup-interval 60min");
        let options = "--hosts a,b,c --page-servers 1 --replicas 1";
        hosts.run(&format!("{options} {line} {backup}"))
    });
    run.assert_stops(Signal::TERM, 85);
    assert_clean(&hosts.tmp);

    let dir = dir_of(&line);
    fs::remove_dir_all(&dir).unwrap();
    text(&format!("restore --from {dir}.backup --dir {dir}"));
    let mut resumed = plurix(&format!("demo {line} --stations 3"));
    resumed.current_dir(&*hosts.dir);
    assert_resumed(&Logged::spawn(resumed).summary());
}

#[test]
fn a_job_without_a_directory_ends_with_its_launcher() {
    let hosts = Hosts::new();
    let mut run = hosts.run(&format!("--hosts a,b --failure-timeout 1s {ENDLESS}"));
    run.wait_for_log("commits/s");
    drop(run);
    assert_clean(&hosts.tmp);
}
