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
    outcome.assert_logs("warning: the rollback", false);
    sandbox
        .run("cat plots/mine linked plots/a b | xargs")
        .assert_prints("1 2 1 2 3 1 2 1 2 3\n");
}

#[test]
fn a_directory_that_stays_for_other_entries_is_absent_until_the_job_creates_it() {
    let sandbox = Sandbox::new();
    let changes =
        "ls >listing; cp -r source copy; [ -d new ] || { mkdir -p new/a; seq 2 >new/a/b; }";
    let run = start(
        &sandbox,
        "mkdir -p source/d; seq 1 >source/d/a",
        "",
        changes,
    );
    sandbox.run("touch copy/d/mine new/a/mine");
    run.kill_and_finish().assert_fails(0, RESTORED);
    sandbox
        .run("{ cat listing; find copy new -type f | sort; } | xargs")
        .assert_prints("finished listing source copy/d/a copy/d/mine new/a/b new/a/mine\n");
}

/// Runs a job that makes `first` changes after its checkpoint, waits for the user's `interference`,
/// and makes its `last` changes. Kills it there, and lets it finish without repeating those.
fn kill_after_interference(sandbox: &Sandbox, first: &str, interference: &str, last: &str) {
    let changes = format!("{first}; hold 2; [ -e ../once ] || {{ {last}; }}; hold 3");
    let mut run = start(sandbox, ":", "", &changes);
    sandbox.run(&format!("{interference}; touch ../2"));
    run.wait_for_log("point 3");
    sandbox.run("touch ../once");
    assert!(run.kill_program());
    sandbox.run("touch ../3");
    run.finish().assert_fails(0, RESTORED);
}

#[test]
fn a_users_file_in_a_new_directory_returns_after_the_job_has_consumed_it() {
    for last in ["gzip in/x", "mv in/x y; gzip y", "echo job >y; mv y in/x"] {
        let sandbox = Sandbox::new();
        kill_after_interference(&sandbox, "mkdir in", "echo user >in/x", last);
        sandbox.run("cat in/x").assert_prints("user\n");
    }
}

#[test]
fn a_users_data_is_copied_if_the_job_has_consumed_it_and_it_has_no_place() {
    for (first, interference, last) in [
        ("echo job >>x", "echo user >>x", "gzip x"),
        ("echo job >>x", "echo user >>x", "sed -i s/j/J/ x"),
        ("mkdir in", "echo user >in/x", "gzip <in/x >y; rm -r in"),
        ("mkdir in", "mkdir in/d; echo user >in/d/x", "rm -r in"),
    ] {
        let sandbox = Sandbox::new();
        kill_after_interference(&sandbox, first, interference, last);
        sandbox
            .run("tail -n 1 ../heap/plurix-unattributed-*/x")
            .assert_prints("user\n");
    }
}

#[test]
fn a_name_that_the_repeated_work_would_overwrite_is_a_conflict() {
    for work in ["echo job >x; mv x y", "echo job >t; mv t x; rm x"] {
        let sandbox = Sandbox::new();
        let run = start(&sandbox, ":", "", work);
        sandbox.run("echo user >x");
        assert!(run.kill_program());
        run.finish()
            .assert_fails(1, "job/x: another file has taken");
        let resume = "touch ../2; $PLURIX resume ../heap --on-conflict roll-back";
        let resumed = sandbox.run(&format!("{resume} && cat x.conflict-*"));
        resumed.assert_prints("user\n");
    }
}

#[test]
fn a_directory_with_other_entries_is_a_conflict_if_its_name_is_needed() {
    let sandbox = Sandbox::new();
    let run = start(&sandbox, ":", "", "seq 2 >result; rm result; mkdir result");
    sandbox.run("touch result/mine");
    assert!(run.kill_program());
    run.finish().assert_fails(1, "job/result: it has entries");

    let sandbox = Sandbox::new();
    let run = start(
        &sandbox,
        ":",
        "",
        "mkdir -p draft/d; seq 2 >draft/a; mv draft result",
    );
    sandbox.run("touch result/d/mine");
    assert!(run.kill_program());
    run.finish().assert_fails(1, "job/result: it has entries");
    let script =
        "touch ../2; $PLURIX resume ../heap --on-conflict roll-back && ls result result.*/d";
    let resumed = sandbox.run(&format!("{script} | grep -v : | xargs"));
    resumed.assert_prints("a d mine\n");
}

#[test]
fn an_overwrite_that_restores_the_modification_time_is_preserved() {
    let sandbox = Sandbox::new();
    let run = start(&sandbox, ":", "", "echo job >a; touch -d 2020-01-01 a");
    sandbox.run("sleep 0.5; echo you >a; touch -d 2020-01-01 a");
    run.kill_and_finish().assert_fails(0, "keeps a copy");
    sandbox
        .run("cat a ../heap/plurix-unattributed-*/a")
        .assert_prints("job\nyou\n");
}

#[test]
fn a_replacement_with_the_same_size_and_time_is_preserved() {
    let sandbox = Sandbox::new();
    let setup = "echo job >a; echo you >b; touch -d 2020-01-01 a b";
    let run = start(&sandbox, setup, "", "cp -p a out");
    sandbox.run("mv b out");
    run.kill_and_finish().assert_fails(0, RESTORED);
    sandbox
        .run("cat out ../heap/plurix-unattributed-*/out")
        .assert_prints("job\nyou\n");
}

#[test]
fn new_rows_in_a_shared_log_are_not_taken_for_repetitions() {
    let sandbox = Sandbox::new();
    let work = "while read n; do echo row $n >>log; done <../queue";
    let run = start(&sandbox, "seq 2 >../queue", "", work);
    sandbox.run("echo other >>log; seq 3 -1 1 >../queue");
    run.kill_and_finish().assert_fails(0, RESTORED);
    sandbox
        .run("xargs <log")
        .assert_prints("row 1 row 2 other row 3\n");
}

#[test]
fn a_job_may_read_a_shared_log_once_it_has_repeated_its_work() {
    let sandbox = Sandbox::new();
    let run = start(&sandbox, ":", "", "date +%N >>log; tail -n 1 log >last");
    sandbox.run("echo other >>log");
    run.kill_and_finish().assert_fails(0, RESTORED);
    sandbox
        .run("tail -n 1 log | cmp - last")
        .assert_fails(0, "");
}

#[test]
fn a_shared_list_of_finished_tasks_does_not_make_the_job_skip_work() {
    for (first, input) in [(":", "list"), (":", "<>list"), ("date +t%N >>list", "list")] {
        let sandbox = Sandbox::new();
        let task = "echo r >out$n; echo $n >>list";
        let work =
            format!("{first}; for n in $(seq 12); do grep -qx $n {input} || {{ {task}; }}; done");
        let run = start(&sandbox, ": >list", "", &work);
        sandbox.run("echo 99 >>list");
        run.kill_and_finish().assert_fails(1, "list for reading");
        let repair = "grep -vxFf list.conflict-* list >rest; cp rest list";
        let resume = "$PLURIX resume ../heap --on-conflict keep";
        let resumed = sandbox.run(&format!(
            "{repair}; {resume} && cat out* | wc -l && grep -vc t list"
        ));
        resumed.assert_prints("12\n13\n");
        resumed.assert_logs(RESTORED, true);
    }
}

#[test]
fn a_query_on_the_database_of_a_stopped_job_is_no_conflict_but_an_update_is() {
    if !plurix_skip::require_program("/usr/bin/python3", &["-c", "import sqlite3"]) {
        return;
    }
    const OPEN: &str = "import os, sqlite3, time
run = sqlite3.connect(\"db\", isolation_level=None).execute";
    let (query, update) = ("select * from t", "insert into t values (0)");
    for statements in [&[query][..], &[update], &[query, update]] {
        let sandbox = Sandbox::new();
        let mut run = sandbox.start(&format!(
            "/usr/bin/python3 -c '{OPEN}
run(\"pragma journal_mode=wal\"); run(\"create table t(k)\")'
exec $PLURIX run --dir ../heap /usr/bin/python3 -c '{OPEN}
run(\"pragma synchronous=off\")
for i in range(400): run(\"insert into t values (1)\")
os.write(2, b\"point 1\\n\")
while not os.path.exists(\"../1\"): time.sleep(0.05)
for i in range(400): run(\"insert into t values (1)\")
print(*run(\"select sum(k) from t\").fetchone(), *run(\"pragma integrity_check\").fetchone())' db"
        ));
        run.wait_for_log("point 1");
        run.preempt();
        for statement in statements {
            let script = format!("sleep 0.05; /usr/bin/python3 -c '{OPEN}\nrun(\"{statement}\")'");
            sandbox.run(&script).assert_fails(0, "");
        }
        let resumed = sandbox.run("touch ../1; $PLURIX resume ../heap --on-conflict keep");
        match statements == [query] {
            true => {
                resumed.assert_prints("800 ok\n");
                resumed.assert_logs("--on-conflict", false);
                resumed.assert_logs("is missing", false);
            }
            false => resumed.assert_fails(1, "cannot resume the program's connection"),
        }
    }
}

#[test]
fn a_stopped_job_has_not_changed_its_files_after_its_checkpoint() {
    let sandbox = Sandbox::new();
    let script = "echo point 1 >&2; until [ -e ../1 ]; do echo x >>log; done; echo end >>log";
    let mut run = sandbox.start(&format!("exec $PLURIX run --dir ../heap sh -c '{script}'"));
    run.wait_for_log("point 1");
    run.preempt();
    let script = "n=$(wc -l <log); touch ../1; $PLURIX resume ../heap; [ $(wc -l <log) -gt $n ]";
    sandbox.run(script).assert_fails(0, RESTORED);
}

#[test]
fn a_checkpoint_avoids_a_short_lock_and_a_restore_reports_a_long_one() {
    let sandbox = Sandbox::new();
    let script = "flock short sh -c \"echo point 1 >&2; sleep 0.3; touch left\"
        flock long sh -c \"until [ -e ../1 ]; do sleep 0.05; done\"";
    let mut run = sandbox.start(&format!("exec $PLURIX run --dir ../heap sh -c '{script}'"));
    run.wait_for_log("point 1");
    run.preempt();
    let resumed = sandbox.run("test -e left && touch ../1 && $PLURIX resume ../heap");
    resumed.assert_fails(0, RESTORED);
    resumed.assert_logs("job/short at its checkpoint", false);

    let sandbox = Sandbox::new();
    let run = start(&sandbox, ":", "flock long", ":");
    run.kill_and_finish()
        .assert_fails(0, "job/long at its checkpoint");
}

#[test]
fn the_job_cannot_move_its_directory_away() {
    let outcome = Sandbox::new().run("mkdir a; $PLURIX run --dir a/heap sh -c 'mv a b; ls'");
    outcome.assert_fails(0, "choose a --dir outside");
    outcome.assert_prints("a\n");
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
