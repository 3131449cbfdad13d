//! Files after a rollback.

use std::fs;

use rustix::process::Signal;

use super::{RESTORED, RUN, Sandbox, kills};
use crate::launcher::sshd::Cluster;

#[test]
fn all_changes_since_the_checkpoint_are_undone() {
    let sandbox = Sandbox::with_program("files.c", "");
    let mut run = sandbox.start(&format!("{RUN} ../files"));
    run.advance();
    // An idle writer prevents the removal of appended bytes.
    let job = sandbox.0.join("job");
    let _writer = fs::File::options()
        .append(true)
        .open(job.join("log"))
        .unwrap();
    run.kill_and_finish()
        .assert_equals(&sandbox.native("../files"));
}

#[test]
#[ignore = "slow"]
fn slow_all_changes_are_undone_without_a_checkpoint() {
    let sandbox = Sandbox::with_program("files.c", "");
    let setup = "echo 5 >total; echo old >log; echo old >out.txt;";
    sandbox.release(1);
    let script = format!("{setup} $PLURIX run --server-option checkpoint=none ../files");
    let mut run = sandbox.start(&script);
    run.wait_for_log("point 2");
    assert!(run.kill_program());
    sandbox.release(2);
    (run.finish()).assert_equals(&sandbox.native(&format!("{setup} ../files")));
}

#[test]
#[ignore = "slow"]
fn slow_files_survive_kills_at_arbitrary_moments() {
    let sandbox = Sandbox::with_program("files.c", "");
    let kills = kills(12, 130);
    let script = format!("STEPS_DELAY=3000 {RUN}{kills} ../files");
    let outcome = sandbox.run_freely(&script);
    outcome.assert_equals(&sandbox.native("../files"));
}

#[test]
fn data_of_other_processes_survives_a_rollback() {
    let sandbox = Sandbox::with_program("files.c", "");
    let mut run = sandbox.start(&format!(
        "{RUN} --on-conflict roll-back ../files append rotate rewrite"
    ));
    run.advance();
    let job = sandbox.0.join("job");
    // Rewriting the log would briefly truncate it, which the job could take for a rotation.
    let append = "for file in log total out.txt; do echo foreign >>$file; done";
    sandbox.run(append).assert_fails(0, "");
    let outcome = run.kill_and_finish();
    assert_eq!(outcome.code, Some(0), "{}", outcome.log);
    let lines = |range: std::ops::Range<u32>| range.map(|it| format!("{it}\n")).collect::<String>();
    let log = fs::read_to_string(job.join("log")).unwrap();
    assert_eq!(log, lines(0..140) + "foreign\n" + &lines(140..200));
    // The program replaces these two files, so the foreign data is preserved in copies.
    let mut copies = outcome.files.clone();
    copies.retain(|path, _| path.to_str().unwrap().contains(".conflict-"));
    let foreign = copies.values().filter(|it| it.1.ends_with(b"foreign\n"));
    assert_eq!(foreign.count(), 2, "{}", outcome.log);
    let native = sandbox.native("../files rotate rewrite");
    for (path, file) in &native.files {
        assert!(outcome.files.get(path) == Some(file), "{path:?}");
    }
}

#[test]
fn two_jobs_append_to_one_file_while_one_is_killed() {
    for prepare in [": >log", ":"] {
        let sandbox = Sandbox::with_program("streams.c", "");
        let script = format!(
            "{prepare}; export STEPS_DELAY=4000; $PLURIX run ../streams log log a & {RUN} --kill \
             1@300ms --kill 1@600ms ../streams log log b; wait; sort log | uniq -u | wc -l; \
             cat log | wc -l"
        );
        let outcome = sandbox.run_freely(&script);
        let text = outcome.text();
        assert!(text.ends_with("\n400\n400\n"), "{text}{}", outcome.log);
    }
}

#[test]
#[ignore = "slow"]
fn slow_job_resumes_after_its_directory_was_moved_and_its_executable_deleted() {
    let sandbox = Sandbox::with_program("files.c", "");
    let native = sandbox.native("../files");
    let mut run = sandbox.start(&format!("exec {RUN} ../files"));
    run.advance();
    // The program's packet pipe prevents the final checkpoint, which a further Ctrl-C skips.
    crate::common::wait_until("the warning", || {
        run.signal(Signal::INT);
        std::thread::sleep(std::time::Duration::from_millis(400));
        run.log().contains("there is no final checkpoint")
    });
    let first = run.finish();
    first.assert_fails(130, "");
    sandbox.release(2);
    let resume = |name| {
        let mut command = sandbox.shell(name, &format!("{RUN} ../files"));
        command.env("STEPS_CONTROL", &*sandbox.0);
        sandbox.spawn(command).finish()
    };
    resume("elsewhere").assert_fails(1, "working directory");
    fs::rename(sandbox.0.join("job"), sandbox.0.join("moved")).unwrap();
    fs::remove_file(sandbox.0.join("files")).unwrap();

    // A missing file does not end the job.
    fs::rename(sandbox.0.join("moved/large"), sandbox.0.join("large")).unwrap();
    resume("moved").assert_fails(1, "moved/large");
    fs::rename(sandbox.0.join("large"), sandbox.0.join("moved/large")).unwrap();
    let mut second = resume("moved");
    second.output.splice(..0, first.output);
    second.assert_equals(&native);
}

#[test]
fn interrupted_job_without_a_directory_leaves_no_backups() {
    let sandbox = Sandbox::with_program("files.c", "");
    let mut run =
        sandbox.start("exec $PLURIX run --server-option checkpoint=none ../files directories");
    run.wait_for_log("point 1");
    run.signal(Signal::INT);
    let outcome = run.finish();
    assert!(!format!("{:?}", outcome.files.keys()).contains(".plurix"));
}

#[test]
#[ignore = "slow"]
fn slow_program_and_files_survive_the_silent_loss_of_the_host() {
    let sandbox = Sandbox::with_program("files.c", "");
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let native = sandbox.native("../files");
    let mut run = sandbox.start_on(&cluster, "../files");
    run.wait_for_log("point 1");
    // The packet pipe that the program opens next would prevent the first checkpoint.
    run.wait_for_remote_checkpoint(&cluster);
    sandbox.release(1);
    run.wait_for_log("point 2");
    fs::remove_file(sandbox.0.join("files")).unwrap();
    run.crash_host(&cluster);
    run.wait_for_log(RESTORED);
    sandbox.release(2);
    run.finish().assert_equals(&native);
}

#[test]
fn a_touched_file_gets_its_old_time_back() {
    let sandbox = Sandbox::new();
    let program = "[ stamp -ot input ] && touch stamp && echo made >&2 && \
                   until [ -e ../1 ]; do sleep 0.1; done";
    let job = format!("$PLURIX run --checkpoint-interval 1h sh -c '{program}'");
    let mut run = sandbox.start(&format!("touch -d 2020-01-01 stamp; touch input; {job}"));
    run.wait_for_log("made");
    assert!(run.kill_program());
    sandbox.release(1);
    run.finish().assert_fails(0, "restarted the program");
}
