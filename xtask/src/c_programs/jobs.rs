//! Programs that were submitted, and outlive every process that was there then: where the heap has all bytes, also the page
//! server.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// A server and stations must answer within this time.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The members of a cluster, which are killed when this is dropped.
struct Processes {
    children: Vec<Child>,
}

impl Processes {
    /// Starts `plurix` with each of these arguments.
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
            // One that has ended by itself is as good.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Where programs are submitted to.
struct TestCluster<'p> {
    plurix: &'p Path,
    /// What the page server is started with.
    server_arguments: Vec<String>,
    address: String,
}

impl<'p> TestCluster<'p> {
    /// An empty heap in `work_dir`.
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

    /// Two of them.
    fn start_stations(&self) -> Result<Processes> {
        let station = ["station", "--join", &self.address].map(str::to_owned);
        Processes::start(self.plurix, &[&station[..]; 2])
    }

    /// Asks the cluster until the answer is right.
    fn wait_for(
        &self,
        what: &str,
        arguments: &[&str],
        predicate: fn(&str) -> bool,
    ) -> Result<String> {
        let started = Instant::now();
        loop {
            let output = Command::new(self.plurix)
                .args(arguments)
                .args(["--join", &self.address])
                .stdin(Stdio::null())
                .output()?;
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            if output.status.success() && predicate(&stdout) {
                return Ok(stdout);
            }
            ensure!(
                started.elapsed() < TIMEOUT,
                "{what} did not happen: {stdout}"
            );
            sleep(POLL_INTERVAL);
        }
    }

    /// Submits a program, with recovery lines so often; returns its number.
    fn submit(&self, interval: &str, program: &Path, arguments: &[&str]) -> Result<String> {
        let program = program.to_string_lossy();
        let submit = ["submit", "--workers=2", "--every", interval, &program];
        let job_id = self.wait_for("submission", &[&submit, arguments].concat(), |_| true)?;
        Ok(job_id.trim().to_owned())
    }

    /// What a program has printed, once it has ended.
    fn output(&self, job_id: &str) -> Result<String> {
        let output = ["output", job_id, "--follow"];
        self.wait_for("the end of the program", &output, |_| true)
    }
}

/// Submits the grid, kills all members and everything that they have started, and has others finish it.
pub(super) fn job_survives_restart(plurix: &Path, work_dir: &Path, coherence: &str) -> Result<()> {
    let cluster = TestCluster::new(plurix, work_dir, coherence)?;
    let arguments = ["-p2", "-n200", "-s6000"];
    let (server, stations) = (cluster.start_server()?, cluster.start_stations()?);
    let job_id = cluster.submit("50ms", &work_dir.join("grid.stations"), &arguments)?;
    let has_checkpoint = |stdout: &str| !stdout.contains("\"lines\": 0");
    cluster.wait_for("a recovery line", &["programs", "--json"], has_checkpoint)?;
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
        "the submitted program has printed:\n{found}\nand not:\n{expected}"
    );
    println!("grid      submitted, {coherence}, and processes killed");
    Ok(())
}

/// A worker that goes back because another one was lost forgets nothing that it has done in transactions, though the heap
/// has its commits from it alone.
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
    // So the newest line knows of commits that nobody has wanted to see.
    let job_id = cluster.submit("5ms", ledger, &[&marker.to_string_lossy()])?;
    let found = cluster.output(&job_id)?;
    ensure!(found == "all rounds\n", "the ledger has printed:\n{found}");
    ensure!(marker.exists(), "nobody has died");
    println!("ledger.c, submitted");
    Ok(())
}
