//! The cluster under test: its processes, its files and the active faults.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use plurix::net::{Address, Credentials, Secret};
use plurix::{Options, RaftRole, ServerStatus, Station, Status};
use rustix::process::Signal;

use crate::checker::evidence::HEAP_BYTES;
use crate::plan::{Fault, Node, Scenario, ScheduledFault, Transport};
use crate::process::{Process, ServerProcess, WorkerProcess};
use crate::runner::Settings;
use crate::topology::Topology;
use crate::wal_archive::WalArchive;
use crate::worker::Directive;

/// Maximum time for replicated page servers to elect a leader and catch up.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Layout of a run's directory.
#[derive(Debug, Clone)]
pub(crate) struct RunDir(pub(crate) PathBuf);

impl RunDir {
    fn server(&self, index: usize) -> PathBuf {
        self.0.join(server_name(index))
    }

    fn heap(&self, server: usize) -> PathBuf {
        self.server(server).join("heap")
    }

    /// The most recently checked copy of the heap directory.
    pub(crate) fn heap_copy(&self) -> PathBuf {
        self.0.join("checked")
    }

    /// The archive of a page server's WAL, including segments that the server has deleted.
    fn wal_archive(&self, server: usize) -> PathBuf {
        self.server(server).join("log")
    }

    pub(crate) fn histories(&self) -> PathBuf {
        self.0.join("histories")
    }

    pub(crate) fn initial_state(&self) -> PathBuf {
        self.0.join("ground.json")
    }

    fn socket(&self, server: usize) -> Address {
        Address::Unix(self.server(server).join("socket"))
    }

    /// The Unix socket addresses of all page servers.
    fn sockets(&self) -> Address {
        let servers = (0..).take_while(|index| self.server(*index).exists());
        let sockets: Vec<_> = servers.map(|index| self.socket(index)).collect();
        match &sockets[..] {
            [only] => only.clone(),
            _ => Address::Any(sockets),
        }
    }

    /// The TLS keys, which all nodes share.
    fn keys(&self) -> PathBuf {
        self.0.join("keys")
    }

    fn secret(&self) -> PathBuf {
        self.0.join("secret")
    }

    /// Queries the page server's status.
    pub(crate) fn status(&self) -> Result<Status> {
        let secret = Secret::from_file(&self.secret())?;
        Ok(plurix::status(&self.sockets(), Some(&secret))?)
    }

    /// Fails if the process `name` has exited, and quotes the last line of its standard error.
    fn ensure_running(&self, name: &str, process: &mut Process) -> Result<()> {
        if let Some(status) = process.try_wait()? {
            let text = fs::read_to_string(self.stderr_file(name)).unwrap_or_default();
            let stderr = text.lines().last().unwrap_or("(no output)");
            bail!("{name} exited unexpectedly ({status}): {stderr}");
        }
        Ok(())
    }

    fn stderr_file(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.stderr"))
    }
}

/// The page servers and workers of a run.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) files: RunDir,
    pub(crate) scenario: Scenario,
    settings: Settings,
    topology: Topology,
    servers: Vec<Option<ServerProcess>>,
    workers: Vec<Worker>,
    archives: Vec<WalArchive>,
    /// Active faults with their end times.
    active_faults: Vec<(Instant, Fault)>,
    directive: Directive,
}

#[derive(Debug, Default)]
struct Worker {
    incarnation: u32,
    child: Option<WorkerProcess>,
}

impl Cluster {
    /// Starts the page servers on a new heap. Does not start the workers.
    pub(crate) fn start(settings: Settings) -> Result<Self> {
        let scenario = settings.scenario();
        let topology = match settings.networks {
            true => Topology::namespaces(&scenario)
                .map_err(|reason| anyhow!("failed to create network namespaces: {reason}"))?,
            false => Topology::proxied(&scenario)?,
        };
        let files = RunDir(settings.directory.clone());
        fs::create_dir_all(files.histories())?;
        let secret = format!("a secret of run {:032}\n", settings.seed);
        plurix::private::create(&files.secret())?;
        fs::write(files.secret(), secret)?;
        let archives = (0..scenario.servers).map(|server| {
            let log = files.heap(server).join("log");
            WalArchive::new(log, files.wal_archive(server))
        });
        let mut cluster = Self {
            archives: archives.collect::<Result<_>>()?,
            workers: Vec::new(),
            servers: Vec::new(),
            active_faults: Vec::new(),
            directive: Directive::Run,
            files,
            scenario,
            settings,
            topology,
        };
        if cluster.settings.networks {
            cluster.generate_keys()?;
        }
        for server in 0..cluster.scenario.servers {
            cluster.servers.push(None);
            cluster.start_server(server)?;
        }
        cluster.wait_for_servers()?;
        Ok(cluster)
    }

    /// Generates one set of TLS keys that is valid for all nodes.
    fn generate_keys(&self) -> Result<()> {
        let authority = self.files.0.join("authority");
        let [mut init, mut issue] = ["init", "issue"].map(|subcommand| {
            let mut command = Command::new(&self.settings.plurix);
            command
                .args(["cluster", "keys", subcommand])
                .arg(&authority);
            command
        });
        let keys = self.files.keys();
        issue.args(["--name=machine", "--out"]).arg(keys);
        let addresses = self.topology.addresses();
        issue.args(addresses.iter().map(|address| format!("--host={address}")));
        let generated = plurix_netns::run(&mut init).and_then(|()| plurix_netns::run(&mut issue));
        generated.map_err(|reason| anyhow!("failed to generate keys: {reason}"))
    }

    /// Waits until all page servers have caught up, and returns the index of the leader.
    fn wait_for_servers(&mut self) -> Result<usize> {
        if self.scenario.servers == 1 {
            return Ok(0);
        }
        let leader = wait_for(Instant::now(), SETTLE_TIMEOUT, || {
            self.check_processes()?;
            let servers = self.files.status().map_or(Vec::new(), |it| it.servers);
            let is_caught_up = |server: &ServerStatus| {
                matches!(server.role, RaftRole::Leader | RaftRole::Voter) && server.lag == Some(0)
            };
            let all_caught_up =
                servers.len() == self.scenario.servers && servers.iter().all(is_caught_up);
            let leader = servers.iter().find(|it| it.role == RaftRole::Leader);
            let address = leader.filter(|_| all_caught_up).map(|it| &it.address);
            Ok((0..self.scenario.servers).find(|it| Some(&self.server_address(*it)) == address))
        });
        leader?.context("the page servers did not elect a leader and catch up in time")
    }

    /// The address of one replicated page server.
    fn server_address(&self, server: usize) -> String {
        match self.settings.networks {
            true => Topology::server_address(server),
            false => self.files.socket(server).to_string(),
        }
    }

    /// The comma-separated addresses of all replicated page servers.
    fn server_addresses(&self) -> String {
        let servers = 0..self.scenario.servers;
        let addresses: Vec<_> = servers.map(|index| self.server_address(index)).collect();
        addresses.join(",")
    }

    pub(crate) fn start_workers(&mut self) -> Result<()> {
        for index in 0..self.scenario.workers.len() {
            self.workers.push(Worker::default());
            self.start_worker(index)?;
        }
        Ok(())
    }

    /// Joins the cluster as an observer station, which no fault targets.
    pub(crate) fn observer(&self) -> Result<Station> {
        let mut options = Options::default();
        options.observer = true;
        options.join_timeout = Duration::ZERO;
        if self.settings.networks {
            // The observer needs TLS keys, because a replica may redirect it to a TCP address.
            options.credentials = Credentials::from_dir(&self.files.keys())?;
        }
        options.credentials.secret = Some(Secret::from_file(&self.files.secret())?);
        Ok(Station::join(&self.files.sockets(), options)?)
    }

    /// Returns a command that runs `subcommand` of `program` on `node`, with the run's credentials.
    fn command(&self, node: Node, program: &Path, subcommand: &str) -> Command {
        let mut command = self.topology.command(node, program);
        command.arg(subcommand);
        command.arg("--secret-file").arg(self.files.secret());
        if self.settings.networks {
            command.arg("--keys").arg(self.files.keys());
        }
        command
    }

    fn start_server(&mut self, index: usize) -> Result<()> {
        let scenario = &self.scenario;
        let is_standalone = scenario.servers == 1;
        let mut command = self.command(Node::Server(index), &self.settings.plurix, "page-server");
        command.arg("--dir").arg(self.files.heap(index));
        let timeout = scenario.failure_timeout.as_millis();
        let durability = durability_name(scenario.durable);
        command
            .arg("--segment-bytes=20MiB")
            .args(&scenario.checkpoints)
            .arg(format!("--durability={durability}"))
            .arg(format!("--heap-bytes={HEAP_BYTES}"))
            .arg(format!("--failure-timeout={timeout}ms"))
            .arg(format!("--listen={}", self.files.socket(index)));
        if is_standalone {
            command.arg(format!("--listen={}", self.topology.listen_address()));
        } else {
            command.arg(format!("--peers={}", self.server_addresses()));
            if self.settings.networks {
                command.arg(format!("--listen={}", self.server_address(index)));
            }
        }
        let errors = self.files.stderr_file(&server_name(index));
        let mut server = ServerProcess::start(&mut command, &errors)?;
        if is_standalone {
            // Wait only for a standalone server: a replica is not ready until its peers run.
            self.topology.set_server_address(server.wait_ready()?);
        }
        self.servers[index] = Some(server);
        Ok(())
    }

    fn start_worker(&mut self, index: usize) -> Result<()> {
        let transport = self.scenario.workers[index];
        let number = index + 1;
        self.workers[index].incarnation += 1;
        let incarnation = self.workers[index].incarnation;
        let history = format!("worker-{number}-incarnation-{incarnation:04}.jsonl");
        let join = match transport {
            _ if self.scenario.servers > 1 => self.server_addresses(),
            Transport::Tcp => self.topology.join_address(index),
            Transport::SharedMemory | Transport::Unix => self.files.socket(0).to_string(),
        };
        let program = std::env::current_exe()?;
        let mut command = self.command(Node::Worker(index), &program, "worker");
        command
            .arg(format!("--join={join}"))
            .arg(format!("--station={number}"))
            .arg(format!("--incarnation={incarnation}"))
            .arg(format!("--seed={}", self.settings.seed))
            .arg(format!("--rate={}", self.settings.rate))
            .arg("--history")
            .arg(self.files.histories().join(history));
        if transport != Transport::SharedMemory {
            command.arg("--no-shm-transport");
        }
        let errors = self.files.stderr_file(&format!("worker-{number}"));
        let mut child = WorkerProcess::start(&mut command, &errors)?;
        child.send(self.directive);
        self.workers[index].child = Some(child);
        Ok(())
    }

    /// Injects a fault. Returns whether it had a target.
    pub(crate) fn inject(&mut self, scheduled: &ScheduledFault) -> Result<bool> {
        let hit = match scheduled.fault {
            Fault::KillServer(index) => self.servers[index].take().is_some(),
            Fault::KillWorker(index) => self.workers[index].child.take().is_some(),
            Fault::FreezeServer(_) | Fault::FreezeWorker(_) => {
                self.signal(scheduled.fault, Signal::STOP)
            }
            fault => self.topology.inject(fault)?,
        };
        if hit {
            let end = Instant::now() + scheduled.duration;
            self.active_faults.push((end, scheduled.fault));
        }
        Ok(hit)
    }

    /// Sends `signal` to the target of a freeze fault. Returns whether that process exists.
    fn signal(&self, frozen: Fault, signal: Signal) -> bool {
        let process = match frozen {
            Fault::FreezeWorker(index) => self.workers[index].child.as_ref().map(|it| &it.process),
            Fault::FreezeServer(index) => self.servers[index].as_ref().map(|it| &it.process),
            _ => None,
        };
        process.map(|process| process.signal(signal)).is_some()
    }

    /// Repairs the faults that have expired, or every fault if `all` is set.
    pub(crate) fn repair(&mut self, all: bool) -> Result<()> {
        let now = Instant::now();
        let expired = self.active_faults.extract_if(.., |it| all || it.0 <= now);
        for (_, fault) in expired.collect::<Vec<_>>() {
            match fault {
                Fault::KillServer(index) if self.servers[index].is_none() => {
                    self.start_server(index)?;
                }
                Fault::KillWorker(index) if self.workers[index].child.is_none() => {
                    self.start_worker(index)?;
                }
                Fault::KillServer(_) | Fault::KillWorker(_) => {}
                fault @ (Fault::FreezeServer(_) | Fault::FreezeWorker(_)) => {
                    self.signal(fault, Signal::CONT);
                }
                fault => self.topology.repair(fault)?,
            }
        }
        Ok(())
    }

    /// Fails if a process has exited without being killed by the test.
    pub(crate) fn check_processes(&mut self) -> Result<()> {
        for (index, server) in self.servers.iter_mut().enumerate() {
            if let Some(server) = server {
                let name = server_name(index);
                self.files.ensure_running(&name, &mut server.process)?;
            }
        }
        for (index, worker) in self.workers.iter_mut().enumerate() {
            if let Some(child) = &mut worker.child {
                let name = format!("worker-{}", index + 1);
                self.files.ensure_running(&name, &mut child.process)?;
            }
        }
        Ok(())
    }

    /// Sends `directive` to all workers, and to any worker that is restarted later.
    pub(crate) fn broadcast(&mut self, directive: Directive) {
        self.directive = directive;
        let children = self.workers.iter_mut().filter_map(|w| w.child.as_mut());
        children.for_each(|child| child.send(directive));
    }

    /// Waits until all workers have acknowledged the current directive. Returns the 1-based numbers
    /// of the workers that have not done so within `timeout`.
    pub(crate) fn wait_for_workers(&mut self, timeout: Duration) -> Result<Vec<usize>> {
        let begin = Instant::now();
        loop {
            self.check_processes()?;
            self.archive_wal()?;
            let has_acked = |worker: &Worker| {
                let child = worker.child.as_ref();
                child.is_some_and(|child| child.has_acked(self.directive))
            };
            let late = (1..).zip(&self.workers).filter(|(_, it)| !has_acked(it));
            let late: Vec<usize> = late.map(|(number, _)| number).collect();
            if late.is_empty() || begin.elapsed() > timeout {
                return Ok(late);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Number of worker processes started so far, including restarts.
    pub(crate) fn workers_started(&self) -> u32 {
        self.workers.iter().map(|worker| worker.incarnation).sum()
    }

    /// Archives new WAL segments. Must be called more often than segments fill up.
    pub(crate) fn archive_wal(&self) -> Result<()> {
        self.archives.iter().try_for_each(WalArchive::update)
    }

    /// Kills the leader, copies its heap directory together with its complete WAL, and restarts it.
    pub(crate) fn copy_heap(&mut self) -> Result<()> {
        let server = self.wait_for_servers()?;
        drop(self.servers[server].take());
        self.archives[server].update()?;
        let (from, to) = (self.files.heap(server), self.files.heap_copy());
        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        copy_dir(&from, &to).context("failed to copy the heap directory")?;
        self.archives[server].restore_removed(&to.join("log"))?;
        self.start_server(server)
    }

    /// Shuts down all workers and page servers gracefully.
    pub(crate) fn stop(mut self, timeout: Duration) -> Result<()> {
        self.broadcast(Directive::Stop);
        let begin = Instant::now();
        let wait = |name: String, process: &mut Process| {
            let status = wait_for(begin, timeout, || process.try_wait())?;
            let status = status.with_context(|| format!("{name} did not exit in time"))?;
            ensure!(status.success(), "{name} failed: {status}");
            Ok(())
        };
        for (index, worker) in self.workers.iter_mut().enumerate() {
            if let Some(mut child) = worker.child.take() {
                wait(format!("worker {}", index + 1), &mut child.process)?;
            }
        }
        for (index, server) in self.servers.iter_mut().enumerate() {
            if let Some(mut server) = server.take() {
                server.process.signal(Signal::TERM);
                wait(server_name(index), &mut server.process)?;
            }
        }
        Ok(())
    }
}

/// Returns the value of the page server's `--durability` option.
pub(crate) fn durability_name(is_durable: bool) -> &'static str {
    if is_durable { "durable" } else { "memory" }
}

fn server_name(index: usize) -> String {
    format!("page-server-{}", index + 1)
}

/// Calls `poll` until it returns a value or `timeout` has elapsed since `begin`.
fn wait_for<T>(
    begin: Instant,
    timeout: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<Option<T>> {
    loop {
        let result = poll()?;
        if result.is_some() || begin.elapsed() > timeout {
            return Ok(result);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Copies a directory recursively.
pub(crate) fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
