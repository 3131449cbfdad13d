//! Tests that a submitted job survives the failure of all stations. With `--coherence update`,
//! where the page server has all the data, the page server is killed as well.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Harness;
use crate::shell::{KillOnDrop, text_of};

/// Maximum time to wait for the cluster to reach an expected state.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration of a cluster that jobs are submitted to.
struct TestCluster<'p> {
    plurix: &'p Path,
    coherence: &'p str,
    heap: String,
    address: String,
}

impl<'p> TestCluster<'p> {
    /// Prepares a cluster with an empty heap in the work directory.
    fn new(harness: &'p Harness, coherence: &'p str) -> Result<Self> {
        let heap = harness.work_dir.join("heap");
        if heap.exists() {
            fs::remove_dir_all(&heap)?;
        }
        Ok(Self {
            plurix: &harness.plurix,
            coherence,
            heap: heap.display().to_string(),
            address: format!("unix:{}", harness.work_dir.join("socket").display()),
        })
    }

    /// Starts a `plurix` process without input or output.
    fn start(&self, arguments: &[&str]) -> Result<KillOnDrop> {
        let mut command = Command::new(self.plurix);
        command.args(arguments).stdin(Stdio::null());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Ok(KillOnDrop(command.spawn()?))
    }

    fn start_server(&self) -> Result<KillOnDrop> {
        let server = ["page-server", "--coherence", self.coherence];
        let location = ["--dir", &self.heap, "--listen", &self.address];
        self.start(&[&server[..], &location].concat())
    }

    fn start_stations(&self) -> Result<[KillOnDrop; 2]> {
        let station = || self.start(&["station", "--join", &self.address]);
        Ok([station()?, station()?])
    }

    /// Runs a `plurix` command repeatedly until it succeeds and its output satisfies `predicate`.
    fn wait_for(
        &self,
        what: &str,
        arguments: &[&str],
        predicate: impl Fn(&str) -> bool,
    ) -> Result<String> {
        let started = Instant::now();
        loop {
            let output = Command::new(self.plurix)
                .args([arguments[0], "--join", &self.address])
                .args(&arguments[1..])
                .stdin(Stdio::null())
                .output()?;
            let [stdout, _] = text_of(&output);
            if output.status.success() && predicate(&stdout) {
                return Ok(stdout);
            }
            ensure!(
                started.elapsed() < TIMEOUT,
                "timed out waiting for {what}: {stdout}"
            );
            sleep(POLL_INTERVAL);
        }
    }

    /// Submits a job with the given checkpoint interval and returns its id.
    fn submit(&self, interval: &str, program: &Path, arguments: &[&str]) -> Result<String> {
        let program = program.to_string_lossy();
        let interval = format!("--checkpoint-interval={interval}");
        let submit = ["submit", "--workers=2", &interval, &program];
        let job_id = self.wait_for("submission", &[&submit, arguments].concat(), |_| true)?;
        Ok(job_id.trim().to_owned())
    }

    /// Waits for the first checkpoint of job `number`. Returns `false` if the job ends without one.
    fn wait_for_checkpoint(&self, number: u64) -> Result<bool> {
        let outcome = |stdout: &str| {
            let jobs: Vec<serde_json::Value> = serde_json::from_str(stdout).ok()?;
            let job = jobs.iter().find(|job| job["number"] == number)?;
            let has_checkpoint = job["checkpoints"].as_u64() > Some(0);
            (has_checkpoint || job["state"] != "running").then_some(has_checkpoint)
        };
        let is_decided = |stdout: &str| outcome(stdout).is_some();
        let stdout = self.wait_for("a checkpoint", &["jobs", "--json"], is_decided)?;
        Ok(outcome(&stdout) == Some(true))
    }

    /// Waits for a job to finish and returns its output.
    fn output(&self, job_id: &str) -> Result<String> {
        let output = ["logs", job_id, "--follow"];
        self.wait_for("the job to finish", &output, |_| true)
    }
}

/// Submits the `grid` program, kills the cluster's processes after the first checkpoint, and checks
/// that new processes finish the job correctly.
pub(super) fn job_survives_restart(harness: &Harness, coherence: &str) -> Result<()> {
    let work_dir = &harness.work_dir;
    let cluster = TestCluster::new(harness, coherence)?;
    let (server, stations) = (cluster.start_server()?, cluster.start_stations()?);
    // Submit a longer job if the job ends before the disk has stored its first checkpoint.
    let mut steps = 6000;
    let (job_id, arguments) = loop {
        let arguments = format!("-p2 -n200 -s{steps}");
        let words: Vec<_> = arguments.split(' ').collect();
        let job_id = cluster.submit("50ms", &work_dir.join("grid.stations"), &words)?;
        if cluster.wait_for_checkpoint(job_id.parse()?)? {
            break (job_id, arguments);
        }
        // Fail if the job has ended with an error.
        cluster.output(&job_id)?;
        steps *= 4;
        ensure!(steps < 1_000_000, "the job takes no checkpoints");
    };
    drop(stations);
    let _server = match coherence {
        "update" => {
            drop(server);
            cluster.start_server()?
        }
        _ => server,
    };
    let _stations = cluster.start_stations()?;
    let found = cluster.output(&job_id)?;
    let mut threads = Command::new(work_dir.join("grid.threads"));
    let [expected, _] = text_of(&threads.args(arguments.split(' ')).output()?);
    ensure!(
        found == expected,
        "unexpected job output:\n{found}\nexpected:\n{expected}"
    );
    println!("grid      submitted, {coherence}, and processes killed");
    Ok(())
}

/// Checks that a worker keeps its committed transactions when it rolls back after another worker's
/// failure. This uses `--coherence invalidate`, where only the worker's own station has their data.
pub(super) fn commits_survive_rollback(harness: &Harness, ledger: &Path) -> Result<()> {
    let cluster = TestCluster::new(harness, "invalidate")?;
    let marker = harness.work_dir.join("ledger.died");
    if marker.exists() {
        fs::remove_dir(&marker)?;
    }
    let (_server, _stations) = (cluster.start_server()?, cluster.start_stations()?);
    // With this short interval, the latest checkpoint depends on commits that no other station has
    // fetched.
    let job_id = cluster.submit("5ms", ledger, &[&marker.to_string_lossy()])?;
    let found = cluster.output(&job_id)?;
    ensure!(
        found == "all rounds\n",
        "unexpected output from ledger.c:\n{found}"
    );
    ensure!(marker.exists(), "the expected worker failure did not occur");
    println!("ledger.c, submitted");
    Ok(())
}
