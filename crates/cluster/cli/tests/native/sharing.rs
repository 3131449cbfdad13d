//! Jobs that share their files with the user and with other jobs.

use std::fs;

use super::{RESTORED, Run, Sandbox};
use crate::common::wait_until;

/// Starts a job that makes `changes` after its only checkpoint, and waits until it has.
fn start<'a>(sandbox: &'a Sandbox, setup: &str, options: &str, changes: &str) -> Run<'a> {
    let mut run = sandbox.start(&format!(
        "{setup}; $PLURIX run --dir ../heap --checkpoint-interval 1h {options} sh -ec '
        hold() {{ echo point $1 >&2; until [ -e ../$1 ]; do sleep 0.05; done; }}
        seq 9 >finished; hold 1; {changes}; hold 2'"
    ));
    run.wait_for_log("point 1");
    sandbox
        .native("$PLURIX checkpoint ../heap && touch ../1")
        .assert_fails(0, "");
    run.wait_for_log("point 2");
    run
}

#[test]
fn the_user_may_compress_move_and_link_results() {
    let sandbox = Sandbox::new();
    let run = start(&sandbox, ":", "", "mkdir plots; seq 2 >plots/a; seq 3 >b");
    sandbox.run("gzip finished; mv plots/a plots/mine; ln b linked");
    let outcome = run.kill_and_finish();
    outcome.assert_fails(0, RESTORED);
    outcome.assert_logs("new directories of the job remain", true);
    sandbox
        .run("cat plots/mine linked plots/a b | xargs")
        .assert_prints("1 2 1 2 3 1 2 1 2 3\n");
}

#[test]
fn a_conflict_is_reported_early_and_stops_the_job_without_a_change() {
    for (option, total) in [
        ("--on-conflict keep", "11\n"),
        ("--shared total", "11\n"),
        ("--on-conflict roll-back", "1\n10\n"),
    ] {
        let sandbox = Sandbox::new();
        let run = start(
            &sandbox,
            "echo 0 >total",
            "",
            "mkdir own; echo $(($(cat total) + 1)) >total",
        );
        let before = sandbox.run("echo 10 >total");
        wait_until("the report", || {
            sandbox
                .native("$PLURIX status ../heap")
                .text()
                .contains("job/total")
        });
        assert!(run.kill_program());
        let mut refused = run.finish();
        refused.assert_fails(1, "--on-conflict keep");
        refused.files.retain(|path, file| {
            before.files.get(path) != Some(file) && !path.to_str().unwrap().contains(".plurix")
        });
        assert!(refused.files.is_empty() && sandbox.0.join("job/own").exists());
        let resumed = sandbox.run(&format!(
            "touch ../2; $PLURIX resume ../heap {option} && cat total*"
        ));
        resumed.assert_fails(0, RESTORED);
        resumed.assert_prints(total);
    }
}

#[test]
fn a_file_that_another_process_has_open_is_not_rewritten() {
    let sandbox = Sandbox::new();
    let run = start(&sandbox, "echo old >index", "", "echo new >index");
    let _reader = fs::File::open(sandbox.0.join("job/index")).unwrap();
    assert!(run.kill_program());
    run.finish()
        .assert_fails(1, "job/index: another process has it open");
}

#[test]
fn files_that_were_built_under_a_lock_file_are_committed() {
    let sandbox = Sandbox::new();
    let build = "flock lock sh -c \"date +%N >index\"";
    let run = start(&sandbox, ":", "", build);
    let index = sandbox.native("cat index");
    wait_until("the checkpoint", || {
        let status = sandbox.native("$PLURIX status --json ../heap");
        let status: serde_json::Value = serde_json::from_str(status.text()).unwrap();
        status["checkpoints"].as_u64() > Some(1)
    });
    run.kill_and_finish().assert_fails(0, RESTORED);
    sandbox.native("cat index").assert_prints(index.text());
}

#[test]
fn changes_to_a_shared_path_are_repeated() {
    let sandbox = Sandbox::new();
    let run = start(
        &sandbox,
        "mkdir cache",
        "--shared cache",
        "echo x | tee -a own >>cache/log",
    );
    run.kill_and_finish().assert_fails(0, RESTORED);
    sandbox
        .run("grep -c x own cache/log")
        .assert_prints("own:1\ncache/log:2\n");
}

#[test]
fn no_option_resumes_a_transaction_that_another_writer_has_overtaken() {
    if !plurix_skip::require_program("/usr/bin/python3", &["-c", "import fcntl"]) {
        return;
    }
    let sandbox = Sandbox::new();
    let mut run = sandbox.start("echo old >db; $PLURIX run --dir ../heap --on-conflict keep /usr/bin/python3 -c '
import fcntl, os, signal
fcntl.lockf(os.open(\"db\", os.O_RDWR), fcntl.LOCK_EX); os.write(2, b\"locked\\n\"); signal.pause()'");
    run.wait_for_log("locked");
    sandbox.native("$PLURIX stop ../heap").assert_fails(0, "");
    run.finish();
    sandbox
        .run("echo newer >db; $PLURIX resume ../heap --shared db")
        .assert_fails(1, "cannot resume the program's transaction");
}

fn array_survives(tasks: u32, kills: u32, options: &str) {
    if !plurix_skip::require_program("/usr/bin/python3", &["-c", "import sqlite3"]) {
        return;
    }
    let sandbox = Sandbox::new();
    fs::write(
        sandbox.0.join("array_job.py"),
        include_str!("programs/array_job.py"),
    )
    .unwrap();
    let mut command = sandbox.shell(
        "job",
        &format!("/usr/bin/python3 ../array_job.py {tasks} {kills} {options}"),
    );
    assert!(command.status().unwrap().success());
}

#[test]
#[ignore = "slow"]
fn slow_array_tasks_keep_the_data_of_each_other() {
    array_survives(3, 10, "");
    array_survives(3, 10, "--shared study.db");
}

#[test]
#[ignore = "takes several minutes"]
fn eight_array_tasks_survive_200_kills() {
    array_survives(8, 200, "");
}

#[test]
fn the_job_neither_sees_nor_changes_its_directory() {
    let sandbox = Sandbox::new();
    let mut run = sandbox.start(
        "touch old; $PLURIX run --dir heap --checkpoint-interval 1h sh -c '
        ls -A; $PLURIX checkpoint heap >&2; rm -rf * heap; mv heap gone; echo x >heap/cluster
        echo point 2 >&2; until [ -e ../2 ]; do sleep 0.05; done; ls -A' >>../out",
    );
    run.wait_for_log("point 2");
    sandbox.run("$PLURIX stop heap").assert_fails(0, "");
    run.finish();
    let resumed = sandbox.run("touch ../2; $PLURIX resume heap >>../out && cat ../out && ls");
    resumed.assert_fails(0, RESTORED);
    resumed.assert_prints("old\nheap\n");
}
