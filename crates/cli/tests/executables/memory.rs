//! Snapshots, incremental checkpoints, and the space that they take.

use rustix::process::{Signal, kill_process};

use super::{RESTORED, RUN, Run, Sandbox, read_tree};
use crate::common::{all_processes, assert_contains, concurrently, proc_file, wait_until};

const LOG: &str = "export PLURIX_LOG=plurix::jobs=debug";

/// Returns the field `name` of each checkpoint in `log`.
fn logged(log: &str, name: &str) -> Vec<u64> {
    let values = log
        .split_whitespace()
        .filter_map(|it| it.strip_prefix(name)?.strip_prefix('='));
    values.map(|it| it.parse().unwrap()).collect()
}

fn wait_for_snapshots(run: &Run<'_>) {
    let forks = || logged(&run.log(), "forked");
    let count = || forks().iter().filter(|it| **it > 0).count();
    let target = count() + 2;
    wait_until("a checkpoint from a snapshot", || count() >= target);
}

fn recover(mut run: Run<'_>) {
    assert!(run.kill_program());
    run.wait_for_log(RESTORED);
    run.sandbox.release(1);
    let outcome = run.finish();
    outcome.assert_prints("intact\n");
}

#[test]
#[ignore = "slow"]
fn slow_large_checkpoint_is_uploaded_as_several_shards() {
    if std::thread::available_parallelism().unwrap().get() < 2 {
        return plurix_skip::skip("cores", "one core uploads one shard".to_owned());
    }
    let sandbox = Sandbox::with_program("large_stencil.c", "-fopenmp");
    let program = "../large_stencil 1100";
    let options = "--dir ../heap --checkpoint-interval 1h";
    let mut run = sandbox.start(&format!("exec $PLURIX run {options} {program}"));
    run.wait_for_log("point 1");
    run.checkpoint_and_release();
    assert_ne!(sandbox.native("find ../heap -name '*-1.shard'").text(), "");
    run.wait_for_log("point 2");
    run.kill_and_finish()
        .assert_equals(&sandbox.native(program));
}

#[test]
fn writes_are_tracked_after_another_mapping_has_moved_next_to_theirs() {
    let sandbox = Sandbox::with_program("merged_mapping.c", "");
    let mut run = sandbox.start(&format!("exec {RUN} ../merged_mapping"));
    for point in 1..=3 {
        run.wait_for_log(&format!("point {point}"));
        run.wait_for_checkpoint();
        if point == 3 {
            assert!(run.kill_program());
            run.wait_for_log(RESTORED);
        }
        sandbox.release(point);
    }
    run.finish().assert_prints("intact\n");
}

#[test]
fn enlarging_a_restored_mapping_causes_a_warning_only_if_it_is_shared() {
    concurrently([("", true), ("private", false)], |(argument, warns)| {
        let sandbox = Sandbox::with_program("enlarged_mapping.c", "");
        let mut run = sandbox.start(&format!("exec {RUN} ../enlarged_mapping {argument}"));
        run.wait_for_log("point 1");
        run.wait_for_checkpoint();
        assert!(run.kill_program());
        run.wait_for_log(RESTORED);
        sandbox.release(1);
        let outcome = run.finish();
        let log = &outcome.log;
        assert_eq!(outcome.text(), "intact\n", "{log}");
        assert_eq!(log.contains("enlarges a mapping"), warns, "{log}");
    });
}

#[test]
fn huge_shared_mappings_with_few_used_pages_are_restored() {
    let sandbox = Sandbox::with_program("sparse_mappings.c", "");
    let mut run = sandbox.start(&format!("exec {RUN} ../sparse_mappings"));
    run.wait_for_log("point 1");
    run.wait_for_checkpoint();
    recover(run);
}

#[test]
fn snapshot_is_consistent_and_invisible() {
    let commands = [
        "--checkpoint-buffer 8MiB ../rewriter 40 40",
        "sh -c '../rewriter 40 40; exit'",
    ];
    let demo = RUN.replace(" run", " demo run");
    concurrently(commands, |command| {
        let sandbox = Sandbox::with_program("rewriter.c", "");
        let run = sandbox.start(&format!("{LOG}; exec {demo} {command}"));
        wait_for_snapshots(&run);
        recover(run);
    });
}

#[test]
fn killed_snapshot_is_not_committed() {
    let sandbox = Sandbox::with_program("rewriter.c", "");
    let run = sandbox.start(&format!("{LOG}; exec {RUN} ../rewriter 40 40"));
    wait_for_snapshots(&run);
    let program = run.program().unwrap();
    let namespace = |pid| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let is_snapshot = |pid: &_| {
        proc_file(*pid, "comm") == "plurix-snapshot\n" && namespace(*pid) == namespace(program)
    };
    let before = logged(&run.log(), "forked").len();
    wait_until("a checkpoint without a snapshot", || {
        all_processes()
            .filter(is_snapshot)
            .for_each(|it| _ = kill_process(it, Signal::KILL));
        logged(&run.log(), "forked")[before..].contains(&0)
    });
    recover(run);
}

#[test]
fn refused_checkpoint_does_not_make_the_next_one_full() {
    let sandbox = Sandbox::with_program("rewriter.c", "");
    let mut run = sandbox.start(&format!("{LOG}; exec {RUN} ../rewriter 96 6"));
    run.wait_for_log("point 1");
    run.wait_for_checkpoint();
    let logged_before = run.log().len();
    std::fs::write(sandbox.0.join("obstacle"), "").unwrap();
    run.wait_for_log("checkpoints are paused");
    std::fs::remove_file(sandbox.0.join("obstacle")).unwrap();
    run.wait_for_log("checkpoints have resumed");
    run.wait_for_checkpoint();
    // Each round of pre-copy may upload the changing pages again.
    let sizes = logged(&run.log()[logged_before..], "uploaded");
    assert!(sizes.iter().max().unwrap() < &(48 << 20), "{sizes:?}");
    recover(run);
}

#[test]
fn checkpoints_are_incremental_across_restores_and_deleted_at_the_end() {
    let tools = Sandbox::with_program("without.c", "");
    let untracked = format!("{} userfaultfd", tools.0.join("without"));
    concurrently(["", &untracked], |prefix| {
        let sandbox = Sandbox::with_program("rewriter.c", "");
        // A store that misses the timeout on a busy disk makes the next checkpoint a full one.
        let command = format!("{LOG}; exec {prefix} {RUN} --failure-timeout 30s ../rewriter 32 1");
        let start = || sandbox.start(&command);
        for generation in 0..3 {
            let mut run = start();
            run.wait_for_log(if generation == 0 { "point 1" } else { RESTORED });
            run.wait_for_checkpoint();
            run.signal(Signal::TERM);
            let log = run.finish().log;
            let sizes = logged(&log, "uploaded");
            let index = if generation == 0 { sizes.len() - 1 } else { 0 };
            assert!(sizes[index] < (1 << 20) * 12 / 10, "{generation}: {log}");
        }
        sandbox.release(1);
        for (code, message) in [(0, RESTORED), (1, "already finished")] {
            let outcome = start().finish();
            assert_contains(&outcome.log, message);
            assert_eq!((outcome.code, outcome.text()), (Some(code), "intact\n"));
            let files = read_tree(&sandbox.0.join("heap"));
            let sizes = Vec::from_iter(files.iter().map(|(path, it)| (path, it.1.len())));
            let total: usize = sizes.iter().map(|it| it.1).sum();
            assert!(total < 1 << 20, "{sizes:?}: {}", outcome.log);
        }
    });
}
