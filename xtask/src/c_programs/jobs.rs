//! Tests that a submitted job survives the failure of all stations. In update mode, where the page
//! server has all the data, the page server is killed as well.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// Maximum time to wait for the cluster to reach an expected state.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A group of child processes that are killed on drop.
struct Processes {
    children: Vec<Child>,
}

impl Processes {
    /// Starts one `plurix` process for each argument list.
    fn start(plurix: &Path, commands: &[&[String]]) -> Result<Self> {
        let spawn = |arguments: &&[String]| {
            let quiet = || Stdio::null();
            Command::new(plurix)
                .args(*arguments)
                .stdin(quiet())
                .stdout(quiet())
                .stderr(quiet())
                .spawn()
        };
        let children = commands.iter().map(spawn).collect::<Result<_, _>>()?;
        Ok(Self { children })
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in &mut self.children {
            // Ignore errors: the process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The configuration of a cluster that jobs are submitted to.
struct TestCluster<'p> {
    plurix: &'p Path,
    /// Command-line arguments of the page server.
    server_arguments: Vec<String>,
    address: String,
}

impl<'p> TestCluster<'p> {
    /// Prepares a cluster with an empty heap in `work_dir`.
    fn new(plurix: &'p Path, work_dir: &Path, coherence: &str) -> Result<Self> {
        let heap = work_dir.join("heap");
        if heap.exists() {
            fs::remove_dir_all(&heap)?;
        }
        let address = format!("unix:{}", work_dir.join("socket").display());
        let heap = heap.display().to_string();
        let server = ["page-server", "--coherence", coherence, "--dir", &heap];
        let server = server.into_iter().chain(["--listen", &address]);
        Ok(Self {
            plurix,
            server_arguments: server.map(str::to_owned).collect(),
            address,
        })
    }

    fn start_server(&self) -> Result<Processes> {
        Processes::start(self.plurix, &[&self.server_arguments])
    }

    /// Starts two stations.
    fn start_stations(&self) -> Result<Processes> {
        let station = ["station", "--join", &self.address].map(str::to_owned);
        Processes::start(self.plurix, &[&station[..]; 2])
    }

    /// Runs a `plurix` command repeatedly until it succeeds and its output satisfies `predicate`.
    fn wait_for(
        &self,
        what: &str,
        arguments: &[&str],
        predicate: fn(&str) -> bool,
    ) -> Result<String> {
        let started = Instant::now();
        loop {
            let output = Command::new(self.plurix)
                .args([arguments[0], "--join", &self.address])
                .args(&arguments[1..])
                .stdin(Stdio::null())
                .output()?;
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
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
        let submit = [
            "submit",
            "--workers=2",
            "--checkpoint-interval",
            interval,
            &program,
        ];
        let job_id = self.wait_for("submission", &[&submit, arguments].concat(), |_| true)?;
        Ok(job_id.trim().to_owned())
    }

    /// Waits for a job to finish and returns its output.
    fn output(&self, job_id: &str) -> Result<String> {
        let output = ["logs", job_id, "--follow"];
        self.wait_for("the job to finish", &output, |_| true)
    }
}

/// Submits the `grid` program, kills the cluster's processes after the first checkpoint, and checks
/// that new processes finish the job correctly.
pub(super) fn job_survives_restart(plurix: &Path, work_dir: &Path, coherence: &str) -> Result<()> {
    let cluster = TestCluster::new(plurix, work_dir, coherence)?;
    let arguments = ["-p2", "-n200", "-s6000"];
    let (server, stations) = (cluster.start_server()?, cluster.start_stations()?);
    let job_id = cluster.submit("50ms", &work_dir.join("grid.stations"), &arguments)?;
    let has_checkpoint = |stdout: &str| {
        let jobs = serde_json::from_str::<serde_json::Value>(stdout).unwrap_or_default();
        jobs[0]["checkpoints"].as_u64() > Some(0)
    };
    cluster.wait_for("a checkpoint", &["jobs", "--json"], has_checkpoint)?;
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
    let expected = Command::new(work_dir.join("grid.threads"))
        .args(arguments)
        .output()?;
    let expected = String::from_utf8_lossy(&expected.stdout);
    ensure!(
        found == expected,
        "unexpected job output:\n{found}\nexpected:\n{expected}"
    );
    println!("grid      submitted, {coherence}, and processes killed");
    Ok(())
}

/// Checks that a worker that rolls back after another worker's failure keeps its committed
/// transactions, although in invalidate mode only its own station has their data.
pub(super) fn commits_survive_rollback(
    plurix: &Path,
    work_dir: &Path,
    ledger: &Path,
) -> Result<()> {
    let cluster = TestCluster::new(plurix, work_dir, "invalidate")?;
    let marker = work_dir.join("ledger.died");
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
