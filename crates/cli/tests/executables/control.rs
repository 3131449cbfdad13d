//! The commands that name a job by its directory.

use std::fs;

use rustix::process::Signal;
use serde_json::Value;

use super::{Outcome, RESTORED, Run, Sandbox};
use crate::common::{assert_contains, items, wait_for, wait_until};

/// Replaces a file, and prints a line before and after hold point 1.
const SCRIPT: &str = "echo old >data; exec $PLURIX run --dir ../heap --checkpoint-interval 1h \
                      bash -c 'rm data; echo first; until [ -e ../1 ]; do sleep 0.05; done; echo last'";

impl Sandbox {
    /// Runs `plurix` in another directory than the job's.
    fn plurix(&self, arguments: &str) -> Outcome {
        self.native(&format!("$PLURIX {arguments}"))
    }

    #[track_caller]
    fn succeeds(&self, arguments: &str) -> String {
        let outcome = self.plurix(arguments);
        assert_eq!(outcome.code, Some(0), "{arguments}: {}", outcome.log);
        outcome.text().to_owned()
    }

    #[track_caller]
    fn refuses(&self, arguments: &str, text: &str) {
        self.plurix(arguments).assert_fails(1, text);
    }

    /// Starts a job, and waits until its program runs.
    #[track_caller]
    fn start_running(&self, script: &str) -> Run<'_> {
        let run = self.start(script);
        self.wait_for_status("the program", |it| it["state"] == "running");
        run
    }

    #[track_caller]
    pub(super) fn wait_for_status(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        wait_for(what, || {
            let status = self.plurix("status ../heap --json").output;
            serde_json::from_slice(&status).ok().filter(&holds)
        })
    }

    fn backups(&self) -> usize {
        let names = fs::read_dir(self.0.join("job")).unwrap().flatten();
        (names.filter(|it| it.file_name().to_string_lossy().starts_with(".plurix"))).count()
    }
}

#[test]
fn a_job_is_watched_stopped_resumed_and_deleted_by_its_directory() {
    let sandbox = Sandbox::new();
    sandbox.refuses("status ../heap", "does not exist");
    let run = sandbox.start(SCRIPT);
    let status = sandbox.wait_for_status("the program", |it| {
        it["state"] == "running" && items(&it["processes"]).any(|it| it["name"] == "bash")
    });
    assert_eq!(status["is_protected"], false);
    assert_eq!(status["checkpoints"], 0);
    let top = sandbox.succeeds("top ../heap --once");
    assert_contains(&top, "NOT protected: it has no checkpoint");
    let stored = sandbox.succeeds("checkpoint ../heap");
    assert_eq!(stored, "checkpoint 1 is stored\n");
    let text = sandbox.succeeds("status ../heap");
    assert!(text.starts_with("The job is protected."), "{text}");
    for word in ["station", "commit", "incarnation"] {
        assert!(!text.contains(word), "{text}");
    }
    wait_until("the output", || {
        sandbox.succeeds("logs ../heap") == "first\n"
    });
    sandbox.refuses("resume ../heap", "already running");
    sandbox.refuses("clean ../heap --force", "stop it first");

    assert_contains(&sandbox.succeeds("stop ../heap"), "all work saved");
    let stopped = run.finish();
    stopped.assert_fails(85, "all work saved");
    sandbox.refuses("checkpoint ../heap", "not running");
    sandbox.refuses("clean ../heap", "--force");

    sandbox.release(1);
    // Bash's executable contains the name of this variable.
    let resumed = sandbox.native("POSIXLY_CORRECT=1 $PLURIX resume ../heap");
    resumed.assert_fails(0, "");
    resumed.assert_prints("last\n");
    for word in ["fail", "roll", "interrupted"] {
        stopped.assert_logs(word, false);
        resumed.assert_logs(word, false);
    }
    let log = sandbox.succeeds("logs ../heap --follow");
    assert_eq!(log, format!("first\nplurix: {RESTORED} 2\nlast\n"));
    let status = sandbox.wait_for_status("the end", |it| it["state"] == "finished");
    assert_eq!([&status["exit_code"], &status["recoveries"]], [0, 0]);
    assert_eq!(status["is_protected"], false);
    sandbox.succeeds("clean ../heap");
    assert!(!sandbox.0.join("heap").exists());
}

#[test]
fn a_killed_job_reports_its_lost_work_and_can_be_discarded() {
    let sandbox = Sandbox::new();
    let run = sandbox.start_running(SCRIPT);
    sandbox.succeeds("checkpoint ../heap");
    sandbox.wait_for_status("work", |it| it["at_risk_ms"].as_u64() > Some(1500));
    run.signal(Signal::KILL);
    run.finish();
    assert_contains(&sandbox.succeeds("status ../heap"), "is not running");

    let mut run = sandbox.start("exec $PLURIX resume ../heap");
    run.wait_for_log("the failure has cost about");
    let status = sandbox.wait_for_status("the recovery", |it| it["recoveries"] == 1);
    assert!(status["repeated_ms"].as_u64() > Some(1500), "{status}");
    sandbox.succeeds("stop ../heap");
    run.finish();
    sandbox.succeeds("report ../heap");
    let page = fs::read_to_string(sandbox.0.join("native/report.html")).unwrap();
    for part in [
        "checkpoint 1",
        "job: bash",
        "job: failure",
        "the run is killed",
    ] {
        assert_contains(&page, part);
    }

    sandbox.native("cp -a ../heap ../copy");
    sandbox.succeeds("clean ../copy --force");
    assert!(!sandbox.0.join("copy").exists());

    let others = ["notes", "images/plot.png", "log/1.log"];
    sandbox.native(&format!("cd ../heap; touch {}", others.join(" ")));
    assert!(sandbox.backups() > 0);
    sandbox.succeeds("clean ../heap --force");
    assert_eq!(sandbox.backups(), 0);
    let left = sandbox.native("cd ../heap; find * -type f");
    assert_eq!(left.text(), "images/plot.png\nlog/1.log\nnotes\n");
}

#[test]
fn a_moved_job_can_be_deleted() {
    let sandbox = Sandbox::new();
    let run = sandbox.start_running(SCRIPT);
    wait_until("a backup", || sandbox.backups() > 0);
    sandbox.succeeds("stop ../heap");
    run.finish();
    sandbox.native("mv ../heap ../moved");
    sandbox.refuses("resume ../moved", "was moved");
    sandbox.succeeds("clean ../moved --force");
    assert!(!sandbox.0.join("moved").exists());
    assert_eq!(sandbox.backups(), 0);
}

/// Replaces a page's text with its requests, its errors, and the visible parts of its chart.
const PROBE: &str = "<script>const errors=[];onerror=it=>errors.push(it);onload=()=>{
document.querySelector('#fit').click();
const chart=document.querySelector('svg').getBoundingClientRect();
const isVisible=it=>{const box=it.getBoundingClientRect();
return box.width>0&&box.height>0&&box.left>=chart.left&&box.right<=chart.right+1};
const parts=[...document.querySelectorAll('svg text,svg g:has(>title)')].filter(isVisible);
const requests=performance.getEntriesByType('resource').length;
document.documentElement.textContent=
`${requests} requests, ${errors.length} errors|${parts.map(it=>it.textContent).join('|')}`}</script>";

#[test]
#[ignore = "group 9 of .ci/run"]
fn a_browser_draws_the_report() {
    if !plurix_skip::require_program("chromium", &["--version"]) {
        return;
    }
    let sandbox = Sandbox::new();
    let mut run = sandbox.start_running(SCRIPT);
    sandbox.succeeds("checkpoint ../heap");
    sandbox.wait_for_status("work", |it| it["at_risk_ms"].as_u64() > Some(1500));
    assert!(run.kill_program());
    run.wait_for_log("the failure has cost about");
    sandbox.release(1);
    run.finish();
    sandbox.succeeds("report ../heap");
    let page = fs::read_to_string(sandbox.0.join("native/report.html")).unwrap();
    let page = page.replacen("<head>", &format!("<head>{PROBE}"), 1);
    fs::write(sandbox.0.join("page.html"), page).unwrap();
    let browser = "HOME=$PWD chromium --headless --no-sandbox --dump-dom file://$PWD/../page.html";
    let drawn = sandbox.native(browser);
    for part in [
        "0 requests, 0 errors|",
        "job: bash",
        "checkpoint 1",
        "job: failure",
        "repeated",
    ] {
        assert_contains(drawn.text(), part);
    }
}

#[test]
fn a_job_is_resumed_with_its_standard_input() {
    let sandbox = Sandbox::new();
    let run = sandbox.start_running(
        "seq 2 >input; exec $PLURIX run --dir ../heap \
         sh -c 'until [ -e ../1 ]; do sleep 0.05; done; cat' <input",
    );
    sandbox.succeeds("stop ../heap");
    run.finish();
    sandbox.release(1);
    assert_eq!(sandbox.succeeds("resume ../heap"), "1\n2\n");
}

#[test]
fn a_job_whose_restore_has_failed_is_not_reported_as_saved() {
    let sandbox = Sandbox::new();
    let run = sandbox.start_running(SCRIPT);
    sandbox.succeeds("stop ../heap");
    run.finish();
    sandbox.native("rm ../heap/shards/*.shard");
    sandbox.refuses("resume ../heap", "shard");
    let status = sandbox.wait_for_status("the failure", |it| it["state"] == "failed");
    assert_eq!(status["is_protected"], false);
    let text = sandbox.succeeds("status ../heap");
    let expected = "The job has stopped with an error";
    assert!(text.starts_with(expected), "{text}");
}

#[test]
fn status_names_the_cause_of_paused_checkpoints() {
    let sandbox = Sandbox::new();
    let script = "mkfifo fifo; sleep 60 >fifo & exec $PLURIX run --dir ../heap bash -c \
                  'exec 9<fifo; until [ -e ../1 ]; do sleep 0.05; done; exec 9<&- sleep 60'";
    let run = sandbox.start(script);
    let status = sandbox.wait_for_status("the obstacle", |it| it["obstacle"].is_string());
    assert_eq!(status["is_protected"], false);
    assert_contains(status["cause"].as_str().unwrap(), "fifo");
    sandbox.refuses("checkpoint ../heap", "fifo");
    sandbox.release(1);
    sandbox.wait_for_status("a checkpoint", |it| it["is_protected"] == true);
    sandbox.succeeds("stop ../heap");
    run.finish();
}

#[test]
fn an_interrupted_job_without_a_directory_says_that_it_is_discarded() {
    let sandbox = Sandbox::new();
    let mut run = sandbox.start("exec $PLURIX run sh -c 'echo started >&2; sleep 60'");
    run.wait_for_log("started");
    run.signal(Signal::TERM);
    run.finish().assert_fails(130, "work is discarded");
}
