//! The cluster under test: its processes, its files and the active faults.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use plurix::net::{Address, Credentials, Secret};
use plurix::{Options, RaftRole, ServerStatus, Station, Status};
use rustix::process::Signal;

use crate::checker::evidence::HEAP_BYTES;
use crate::plan::{Fault, FaultKind, Node, Scenario, Transport};
use crate::process::Process;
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
        self.0.join(Node::Server(index).to_string())
    }

    fn heap(&self, server: usize) -> PathBuf {
        self.server(server).join("heap")
    }

    /// The most recently checked copy of the heap directory.
    pub(crate) fn heap_copy(&self) -> PathBuf {
        self.0.join("checked")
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

    /// The TLS keys, which all nodes share.
    fn keys(&self) -> PathBuf {
        self.0.join("keys")
    }

    fn secret(&self) -> PathBuf {
        self.0.join("secret")
    }

    /// Returns the options of a station that tries only once to join.
    pub(crate) fn station_options(&self) -> Result<Options> {
        let mut options = Options::default();
        options.join_timeout = Duration::ZERO;
        if self.keys().exists() {
            options.credentials = Credentials::from_dir(&self.keys())?;
        }
        options.credentials.secret = Some(Secret::from_file(&self.secret())?);
        Ok(options)
    }

    fn stderr(&self, node: Node) -> PathBuf {
        self.0.join(format!("{node}.stderr"))
    }
}

/// The page servers and workers of a run.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) files: RunDir,
    pub(crate) scenario: Scenario,
    /// The executable under test.
    plurix: PathBuf,
    topology: Topology,
    /// The running processes. Workers are ordered before page servers.
    processes: BTreeMap<Node, Process>,
    /// Number of times that each worker has been started.
    incarnations: BTreeMap<usize, u32>,
    archives: Vec<WalArchive>,
    /// Active faults with their end times.
    active_faults: Vec<(Instant, Fault)>,
    directive: Directive,
}

impl Cluster {
    /// Starts the page servers on a new heap. Does not start the workers.
    pub(crate) fn start(scenario: Scenario, topology: Topology, files: RunDir) -> Result<Self> {
        let plurix = std::env::current_exe()?.with_file_name("plurix");
        ensure!(plurix.is_file(), "no {plurix:?}: use 'cargo xtask chaos'");
        fs::create_dir_all(files.histories())?;
        let secret = format!("a secret of run {:032}\n", scenario.seed);
        plurix::private::create(&files.secret())?;
        fs::write(files.secret(), secret)?;
        let archive =
            |it| WalArchive::new(files.heap(it).join("log"), files.server(it).join("log"));
        let mut cluster = Self {
            archives: (0..scenario.servers).map(archive).collect::<Result<_>>()?,
            processes: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            active_faults: Vec::new(),
            directive: Directive::Run,
            files,
            scenario,
            plurix,
            topology,
        };
        if cluster.scenario.networks {
            cluster.generate_keys()?;
        }
        (0..cluster.scenario.servers).try_for_each(|it| cluster.start_server(it))?;
        cluster.wait_for_servers()?;
        Ok(cluster)
    }

    /// Generates one set of TLS keys that is valid for all nodes.
    fn generate_keys(&self) -> Result<()> {
        let [mut init, mut issue] = ["init", "issue"].map(|subcommand| {
            let mut command = Command::new(&self.plurix);
            command.args(["cluster", "keys", subcommand]);
            command.arg(self.files.0.join("authority"));
            command
        });
        let keys = self.files.keys();
        issue.args(["--name=machine", "--out"]).arg(keys);
        let addresses = self.topology.addresses();
        issue.args(addresses.iter().map(|address| format!("--host={address}")));
        let generated = plurix_netns::run(&mut init).and_then(|()| plurix_netns::run(&mut issue));
        generated.map_err(|reason| anyhow!("failed to generate keys: {reason}"))
    }

    /// The Unix socket addresses of all page servers.
    fn sockets(&self) -> Address {
        match self.scenario.servers {
            1 => self.files.socket(0),
            count => Address::Any((0..count).map(|it| self.files.socket(it)).collect()),
        }
    }

    /// Queries the page server's status.
    pub(crate) fn status(&self) -> Result<Status> {
        let secret = Secret::from_file(&self.files.secret())?;
        Ok(plurix::status(&self.sockets(), Some(&secret))?)
    }

    /// Waits until all page servers have caught up, and returns the index of the leader.
    fn wait_for_servers(&mut self) -> Result<usize> {
        if self.scenario.servers == 1 {
            return Ok(0);
        }
        let leader = wait_for(SETTLE_TIMEOUT, || {
            self.monitor()?;
            let servers = self.status().map_or(Vec::new(), |it| it.servers);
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
        match self.scenario.networks {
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
        (0..self.scenario.workers.len()).try_for_each(|it| self.start_worker(it))
    }

    /// Joins the cluster as an observer station, which no fault targets.
    pub(crate) fn observer(&self) -> Result<Station> {
        let mut options = self.files.station_options()?;
        options.observer = true;
        Ok(Station::join(&self.sockets(), options)?)
    }

    fn start_server(&mut self, index: usize) -> Result<()> {
        let scenario = &self.scenario;
        let is_standalone = scenario.servers == 1;
        let mut command = self.topology.command(Node::Server(index), &self.plurix);
        command.arg("page-server");
        command.arg("--dir").arg(self.files.heap(index));
        command.arg("--secret-file").arg(self.files.secret());
        if scenario.networks {
            command.arg("--keys").arg(self.files.keys());
        }
        let timeout = scenario.failure_timeout.as_millis();
        command
            .arg("--segment-bytes=20MiB")
            .args(&scenario.checkpoints)
            .arg(format!("--durability={}", scenario.durability))
            .arg(format!("--supervisor={}", std::process::id()))
            .arg("--json")
            .arg(format!("--heap-bytes={HEAP_BYTES}"))
            .arg(format!("--failure-timeout={timeout}ms"))
            .arg(format!("--listen={}", self.files.socket(index)));
        if is_standalone {
            command.arg(format!("--listen={}", self.topology.listen_address()));
        } else {
            command.arg(format!("--peers={}", self.server_addresses()));
            if self.scenario.networks {
                command.arg(format!("--listen={}", self.server_address(index)));
            }
        }
        let node = Node::Server(index);
        let server = Process::start(&mut command, &self.files.stderr(node))?;
        if is_standalone {
            // Wait only for a standalone server: a replica is not ready until its peers run.
            let address = server
                .wait_ready()
                .context("the page server is not ready")?;
            self.topology.set_server_address(address);
        }
        self.processes.insert(node, server);
        Ok(())
    }

    fn start_worker(&mut self, index: usize) -> Result<()> {
        let transport = self.scenario.workers[index];
        let node = Node::Worker(index);
        let started = self.incarnations.entry(index).or_default();
        *started += 1;
        let incarnation = *started;
        let join = match transport {
            _ if self.scenario.servers > 1 => self.server_addresses(),
            Transport::Tcp => self.topology.join_address(node),
            Transport::SharedMemory | Transport::Unix => self.files.socket(0).to_string(),
        };
        let mut command = self.topology.command(node, &std::env::current_exe()?);
        command
            .arg("worker")
            .arg(format!("--join={join}"))
            .arg(format!("--station={}", index + 1))
            .arg(format!("--incarnation={incarnation}"))
            .arg(format!("--seed={}", self.scenario.seed))
            .arg("--dir")
            .arg(&self.files.0);
        if transport != Transport::SharedMemory {
            command.arg("--no-shm-transport");
        }
        let mut worker = Process::start(&mut command, &self.files.stderr(node))?;
        worker.send(self.directive);
        self.processes.insert(node, worker);
        Ok(())
    }

    /// Injects a fault. Returns whether it had a target.
    pub(crate) fn inject(&mut self, fault: Fault) -> Result<bool> {
        let hit = self.set_fault(fault, true)?;
        let end = Instant::now() + fault.duration;
        self.active_faults.extend(hit.then_some((end, fault)));
        Ok(hit)
    }

    /// Repairs the faults that have expired, or every fault if `all` is set.
    pub(crate) fn repair(&mut self, all: bool) -> Result<()> {
        let now = Instant::now();
        let expired = self.active_faults.extract_if(.., |it| all || it.0 <= now);
        for (_, fault) in expired.collect::<Vec<_>>() {
            self.set_fault(fault, false)?;
        }
        Ok(())
    }

    /// Starts or ends a fault. Returns whether it had a target.
    fn set_fault(&mut self, fault: Fault, is_active: bool) -> Result<bool> {
        let process = self.processes.get(&fault.node);
        match (fault.kind, fault.node) {
            (FaultKind::KillServer | FaultKind::KillWorker, node) if is_active => {
                Ok(self.processes.remove(&node).is_some())
            }
            (FaultKind::KillServer, Node::Server(index)) => self.start_server(index).map(|()| true),
            (FaultKind::KillWorker, Node::Worker(index)) => self.start_worker(index).map(|()| true),
            (FaultKind::FreezeServer | FaultKind::FreezeWorker, _) => {
                let signal = if is_active {
                    Signal::STOP
                } else {
                    Signal::CONT
                };
                Ok(process.inspect(|it| it.signal(signal)).is_some())
            }
            _ => self.topology.set_fault(fault, is_active),
        }
    }

    /// Fails if a process has exited without being killed by the test. Also archives new WAL
    /// segments, and must therefore be called more often than segments fill up.
    pub(crate) fn monitor(&mut self) -> Result<()> {
        for (node, process) in &mut self.processes {
            if let Some(status) = process.child.try_wait()? {
                let text = fs::read_to_string(self.files.stderr(*node)).unwrap_or_default();
                let stderr = text.lines().last().unwrap_or("(no output)");
                bail!("{node} exited unexpectedly ({status}): {stderr}");
            }
        }
        self.archives.iter().try_for_each(WalArchive::update)
    }

    /// Sends `directive` to all workers, and to any worker that is restarted later.
    pub(crate) fn broadcast(&mut self, directive: Directive) {
        self.directive = directive;
        let workers = self.processes.range_mut(..Node::Server(0));
        workers.for_each(|(_, worker)| worker.send(directive));
    }

    /// Waits until all workers have acknowledged the current directive.
    pub(crate) fn wait_for_workers(&mut self, timeout: Duration) -> Result<()> {
        let (directive, mut late) = (self.directive, None);
        let done = wait_for(timeout, || {
            self.monitor()?;
            let mut workers = self.processes.range_mut(..Node::Server(0));
            late = workers.find_map(|(node, it)| (!it.has_acked(directive)).then_some(*node));
            Ok(late.is_none().then_some(()))
        })?;
        done.with_context(|| format!("progress: {late:?} has not acknowledged {directive:?}"))
    }

    /// Kills the leader, copies its heap directory together with its complete WAL, and restarts it.
    pub(crate) fn copy_heap(&mut self) -> Result<()> {
        let server = self.wait_for_servers()?;
        self.processes.remove(&Node::Server(server));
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
        while let Some((node, mut process)) = self.processes.pop_first() {
            if matches!(node, Node::Server(_)) {
                process.signal(Signal::TERM);
            }
            let status = wait_for(timeout, || Ok(process.child.try_wait()?))?;
            let status = status.with_context(|| format!("{node} did not exit in time"))?;
            ensure!(status.success(), "{node} failed: {status}");
        }
        Ok(())
    }
}

/// Calls `poll` until it returns a value or `timeout` has elapsed.
fn wait_for<T>(
    timeout: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<Option<T>> {
    let begin = Instant::now();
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
