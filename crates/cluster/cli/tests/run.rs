//! Tests of `plurix run` with real processes: the built-in apps, with stations, page servers and
//! the supervisor killed mid-run.
use std::fs;
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_fails, assert_succeeds, fails, find_member,
    items, json, members_of, output, plurix, stderr_text, verified, wait_for_members, wait_until,
    write_file,
};

/// Renders an image with enough tiles that a kill always occurs mid-run.
fn raytrace(out: &TestPath, extra_args: &str) -> Value {
    json(&format!(
        "demo raytrace --size 2 --width 160 --height 160 --samples 3 --tile 8 --out {out} --json \
         --timeout 60s {extra_args}"
    ))
}

fn failure_count(summary: &Value) -> usize {
    summary["failures"].as_array().map_or(0, Vec::len)
}

#[test]
fn bank_preserves_total_despite_kills() {
    let summary = verified(
        "demo bank --stations 3 --transfers 1500 --json --timeout 60s \
         --kill 1@0s --kill server@20ms --kill 3@40ms --kill 2@60ms",
    );
    assert!(failure_count(&summary) >= 1, "{summary}");
}

#[test]
#[ignore = "slow"]
fn slow_message_logging_spares_survivors_from_recomputing() {
    for model in ["weak", "sequential"] {
        let summary = verified(&format!(
            "demo jacobi --side 300 --iterations 4000 --stations 3 --model {model} --message-logging \
             --checkpoint-interval 300ms --json --timeout 60s --kill 2@600ms"
        ));
        let kept = summary["facts"]["phases_not_repeated"].as_u64();
        assert!(failure_count(&summary) == 0 || kept > Some(0), "{summary}");
    }
}

#[test]
#[ignore = "slow"]
fn slow_invalidate_mode_rolls_back_and_finishes_correctly() {
    let dir = Scratch::new();
    let heap = dir.join("heap");
    let run = |extra_args: &str| {
        json(&format!(
            "demo bank --stations 2 --transfers 1000 --coherence invalidate --checkpoint-interval 50ms \
             --json --timeout 60s {extra_args}"
        ))
    };
    let independent = run("--station-checkpoints independent --kill 1@100ms");
    assert_eq!(independent["verified"], true);
    let summary = run(&format!("--kill 1@100ms --kill server@300ms --dir {heap}"));
    assert_eq!(summary["verified"], true);
    assert!(failure_count(&summary) >= 1, "{summary}");
    // The shutdown was clean, so no commit is lost.
    let checkpoints = json(&format!("cluster checkpoint list --json --dir {heap}"));
    let mut snooped = items(&checkpoints).filter_map(|it| it["snooped_percent"].as_u64());
    assert!(snooped.all(|share| share <= 100), "{checkpoints}");
    let line = format!("demo bank --stations 2 --transfers 1000 --json --dir {heap}");
    let again = json(&line);
    assert_eq!(again["facts"]["transfers"], summary["facts"]["transfers"]);
}

#[test]
fn raytrace_output_is_identical_despite_kills() {
    let dir = Scratch::new();
    let path = |name: &str| dir.join(name);
    let reference = raytrace(&path("alone.png"), "--stations 1");
    assert_eq!(failure_count(&reference), 0);
    assert_eq!(reference.get("verified"), None);
    let expected = fs::read(path("alone.png")).unwrap();
    for (name, kills) in [
        ("station", "--stations 3 --kill 2@0s --kill 3@30ms"),
        ("server", "--stations 2 --kill server@10ms"),
        (
            "both",
            "--stations 2 --kill server@0s --kill 1@0s --kill 2@50ms",
        ),
    ] {
        let summary = raytrace(&path(name), kills);
        assert!(failure_count(&summary) >= 1, "{name}: {summary}");
        assert!(fs::read(path(name)).unwrap() == expected, "{name} differs");
    }
}

#[test]
fn wordcount_matches_shell_pipeline() {
    let dir = Scratch::new();
    let word = |n: u32| format!("word{}", n * n % 977);
    let words: Vec<_> = (0..20_000).map(word).collect();
    let text = write_file(&dir, "text", words.join(" ").as_bytes());
    let out = dir.join("counts");
    verified(&format!(
        "demo wordcount {text} --chunk-bytes 4096 --out {out} --stations 2 --kill 1@0s --json"
    ));
    let shell = format!("LC_ALL=C; tr -s '[:space:]' '\\n' <{text} | sed '/^$/d' | sort | uniq -c");
    let expected = assert_succeeds(std::process::Command::new("sh").args(["-c", &shell]));
    assert_eq!(fs::read(out).unwrap(), expected.stdout);
}

#[test]
fn killed_station_restarts_with_same_number() {
    let summary = json("demo bank --stations 2 --transfers 3000 --json --kill 2@0s --timeout 60s");
    let failure = &summary["failures"][0];
    assert_eq!(failure["member"], "station 2");
    assert_eq!(summary["restarts"]["stations"], serde_json::json!([0, 1]));
    assert!(failure["ready_after_ms"].as_f64().unwrap() > 0.0);
    assert!(summary["recovery"]["max_ms"].as_f64().unwrap() > 0.0);
}

#[test]
fn kill_scheduled_after_end_is_reported_as_skipped() {
    let summary = json("demo bank --stations 1 --transfers 10 --json --kill 1@59min");
    assert_eq!(failure_count(&summary), 0);
    assert_eq!(items(&summary["kills_skipped"]).count(), 1);
}

#[test]
fn usage_errors_are_reported() {
    fails("demo fly", 2, &["fly"]);
    fails("run jacobi", 1, &["jacobi"]);
    fails("demo bank --wings 2", 2, &["--wings"]);
    fails("demo bank --stations 0", 2, &["stations"]);
    let refused = output("demo bank --kill 3@1s --stations 2");
    assert_fails(&refused, 2, &["station 3", "1 to 2"]);
    fails("demo bank --kill soon", 2, &["soon", "2@1s"]);
    fails("demo wordcount /nonexistent", 1, &["/nonexistent"]);
}

#[test]
fn run_fails_after_timeout() {
    let timed_out = output("demo bank --transfers 1000000000 --timeout 300ms");
    assert_fails(&timed_out, 1, &["300.0 ms"]);
}

#[test]
fn page_server_startup_failure_ends_run() {
    let dir = Scratch::new();
    let dir = write_file(&dir, "file", b"no directory");
    fails(&format!("demo bank --dir {dir}"), 1, &["not a directory"]);
}

#[test]
fn repeatedly_failing_station_ends_run() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    fs::write(secret.path(), "0123456789abcdef0123456789abcdef").unwrap();
    let path = secret.path().display();
    let line = format!("demo bank --transfers 1000000000 --timeout 60s --secret-file {path}");
    let run = Member::start(&line);
    wait_for_members(run.pid(), 3);
    let station = find_member(run.pid(), "--station=1").unwrap();
    // From now on, a newly started station fails to read the secret.
    fs::write(secret.path(), "short").unwrap();
    // Ignore errors: a station that had not read the secret yet has already exited.
    let _ = rustix::process::kill_process(station, Signal::KILL);
    let errors = run.assert_exits(1);
    let last = errors.lines().last().unwrap();
    assert_contains(last, "station ");
    assert_contains(last, "secret");
}

#[test]
fn interrupted_run_leaves_no_processes_and_can_resume() {
    let temporary = Scratch::new();
    let heap = temporary.join("heap");
    let line = format!("demo bank --transfers 3000 --dir {heap}");
    let run = Member::start(&line);
    wait_for_members(run.pid(), 3);
    let pid = run.pid();
    run.assert_stops(Signal::INT, 130);
    assert_eq!(members_of(pid), []);
    let first = verified(&format!("{line} --json"));
    let again = verified(&format!("{line} --json"));
    assert_eq!(first["facts"]["transfers"], again["facts"]["transfers"]);
}

#[test]
fn interrupted_run_removes_temporary_directory() {
    let temporary = Scratch::new();
    let mut command = plurix("demo bank --transfers 1000000000 --quiet");
    let mut run = command.env("TMPDIR", &*temporary).spawn().unwrap();
    let pid = rustix::process::Pid::from_child(&run);
    wait_for_members(pid, 3);
    rustix::process::kill_process(pid, Signal::INT).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    assert_eq!(fs::read_dir(&*temporary).unwrap().count(), 0);
}

#[test]
fn next_run_removes_only_stale_temporary_directories() {
    let temporary = Scratch::new();
    let count_dirs = || fs::read_dir(&*temporary).unwrap().count();
    let command = |transfers: u64| {
        let mut command = plurix(&format!("demo bank --stations 1 --transfers {transfers}"));
        command.env("TMPDIR", &*temporary);
        command
    };
    let begin = || {
        let run = Member::spawn(command(1_000_000_000));
        wait_for_members(run.pid(), 2);
        run
    };
    let (running_job, killed) = (begin(), begin());
    let pid = killed.pid();
    killed.stop_with(Signal::KILL);
    wait_for_members(pid, 0);
    assert_eq!(count_dirs(), 2);
    // The kernel may still be closing the files of the killed run's last member.
    wait_until("the removal of the stale directory", || {
        assert!(command(10).output().unwrap().status.success());
        count_dirs() == 1
    });
    assert_eq!(running_job.stop_with(Signal::INT).0, Some(130));
    assert_eq!(count_dirs(), 0);
}

#[test]
fn members_exit_when_supervisor_is_killed() {
    let temporary = Scratch::new();
    let heap = temporary.join("heap");
    let run = Member::start(&format!("demo bank --transfers 3000 --dir {heap}"));
    wait_for_members(run.pid(), 3);
    let pid = run.pid();
    run.stop_with(Signal::KILL);
    wait_for_members(pid, 0);
    verified(&format!("demo bank --transfers 3000 --dir {heap} --json"));
}

#[test]
fn closed_output_pipes_do_not_fail_run() {
    let mut command = plurix("demo bank --transfers 10 --json");
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut run = command.spawn().unwrap();
    drop((run.stdout.take(), run.stderr.take()));
    assert!(run.wait().unwrap().success());
    let help = plurix("run --help").output().unwrap();
    assert!(help.status.success() && stderr_text(&help).is_empty());
}

#[test]
fn unwritable_output_is_rejected_before_rendering() {
    let dir = Scratch::new();
    let out = dir.join("missing/picture.png");
    let heap = dir.join("heap");
    let refused = output(&format!("demo raytrace --size 1 --dir {heap} --out {out}"));
    assert_fails(&refused, 1, &["missing/picture.png", "No such file"]);
    assert!(!heap.exists(), "the run was started");
}
