//! Tests of `plurix run` with real processes: the built-in apps, with stations, page servers and
//! the supervisor killed mid-run.
use std::fs;
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_succeeds, fails, find_member, items, json,
    members_of, plurix, stderr_text, verified, wait_for_members, wait_until, write_file,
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
    let heap = Scratch::heap();
    let run = |extra_args: &str| {
        verified(&format!(
            "demo bank --stations 2 --transfers 1000 --coherence invalidate --checkpoint-interval 50ms \
             --json --timeout 60s {extra_args}"
        ))
    };
    run("--station-checkpoints independent --kill 1@100ms");
    let summary = run(&format!("--kill 1@100ms --kill server@300ms --dir {heap}"));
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
fn invalid_inputs_are_reported_before_any_work() {
    let dir = Scratch::new();
    let file = write_file(&dir, "file", b"no directory");
    let raytrace = format!("demo raytrace --size 1 --dir {dir}/heap --out {dir}/missing/a.png");
    fails(&raytrace, 1, &["missing/a.png", "No such file"]);
    assert!(!dir.join("heap").exists(), "the run was started");
    fails(&format!("demo bank --dir {file}"), 1, &["not a directory"]);
    fails("demo fly", 2, &["fly"]);
    fails("run jacobi", 1, &["jacobi"]);
    fails("demo jacobi --side 2", 1, &["2 for --side", "3 to"]);
    fails("demo wordcount /nonexistent", 1, &["/nonexistent"]);
    fails("demo bank --timeline /no/a.json", 1, &["/no/a.json"]);
}

#[test]
fn interrupted_or_killed_run_leaves_no_processes_and_can_resume() {
    for (signal, code) in [(Signal::INT, Some(130)), (Signal::KILL, None)] {
        let heap = Scratch::heap();
        let line = format!("demo bank --transfers 3000 --json --dir {heap}");
        let run = Member::start(&line);
        let pid = run.pid();
        wait_for_members(pid, 3);
        assert_eq!(run.stop_with(signal).0, code);
        assert!(signal == Signal::KILL || members_of(pid).is_empty());
        wait_for_members(pid, 0);
        let (first, again) = (verified(&line), verified(&line));
        assert_eq!(first["facts"]["transfers"], again["facts"]["transfers"]);
    }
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
fn closed_output_pipes_do_not_fail_run() {
    let mut command = plurix("demo bank --transfers 10 --json");
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut run = command.spawn().unwrap();
    drop((run.stdout.take(), run.stderr.take()));
    assert!(run.wait().unwrap().success());
    let help = plurix("run --help").output().unwrap();
    assert!(help.status.success() && stderr_text(&help).is_empty());
}
