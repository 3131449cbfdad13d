//! The cluster of a run: its processes, its files, and the faults that are upon it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use plurix::net::{Address, Credentials, Secret};
use plurix::{Options, ServerStatus, Station, Status};
use rustix::process::Signal;

use crate::checker::evidence::HEAP_BYTES;
use crate::plan::{Fault, Node, Scenario, ScheduledFault, Transport};
use crate::process::{ServerProcess, WorkerProcess};
use crate::runner::Settings;
use crate::topology::Topology;
use crate::wal_archive::WalArchive;
use crate::worker::Directive;

/// How long several page servers may take to find each other.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How often somebody who waits looks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Where the files of a run are.
#[derive(Debug, Clone)]
pub(crate) struct RunDir {
    pub(crate) root: PathBuf,
}

impl RunDir {
    /// Where the files of a page server are.
    fn server(&self, index: usize) -> PathBuf {
        self.root.join(format!("page-server-{}", index + 1))
    }

    fn heap(&self, server: usize) -> PathBuf {
        self.server(server).join("heap")
    }

    /// The copy of the heap's directory that was judged last.
    pub(crate) fn heap_copy(&self) -> PathBuf {
        self.root.join("judged")
    }

    /// All segments of a page server's log, also those that it has removed.
    fn wal_archive(&self, server: usize) -> PathBuf {
        self.server(server).join("log")
    }

    pub(crate) fn histories(&self) -> PathBuf {
        self.root.join("histories")
    }

    pub(crate) fn initial_state(&self) -> PathBuf {
        self.root.join("ground.json")
    }

    fn socket(&self, server: usize) -> Address {
        Address::Unix(self.server(server).join("socket"))
    }

    /// Where the page servers are found without a network.
    fn sockets(&self) -> Address {
        let servers = (0..).take_while(|index| self.server(*index).exists());
        match Vec::from_iter(servers.map(|index| self.socket(index))) {
            one if one.len() == 1 => one[0].clone(),
            several => Address::Any(several),
        }
    }

    /// Keys of all machines.
    fn keys(&self) -> PathBuf {
        self.root.join("keys")
    }

    fn secret(&self) -> PathBuf {
        self.root.join("secret")
    }

    /// What the page server says of itself.
    pub(crate) fn status(&self) -> Result<Status> {
        let secret = Secret::from_file(&self.secret())?;
        Ok(plurix::status(&self.sockets(), Some(&secret))?)
    }

    /// What a process wrote last to its standard error.
    fn last_stderr_line(&self, name: &str) -> String {
        let text = fs::read_to_string(self.stderr_file(name)).unwrap_or_default();
        text.lines().last().unwrap_or("it said nothing").to_owned()
    }

    fn stderr_file(&self, name: &str) -> PathBuf {
        self.root.join(format!("{name}.stderr"))
    }
}

/// Processes under faults.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) files: RunDir,
    pub(crate) scenario: Scenario,
    settings: Settings,
    topology: Topology,
    servers: Vec<Option<ServerProcess>>,
    workers: Vec<Worker>,
    archives: Vec<WalArchive>,
    /// What is broken, and until when.
    active_faults: Vec<(Instant, Fault)>,
    directive: Directive,
}

#[derive(Debug)]
struct Worker {
    incarnation: u32,
    child: Option<WorkerProcess>,
}

impl Cluster {
    /// Starts a page server on a new heap; workers come later.
    pub(crate) fn start(
        settings: Settings,
        scenario: Scenario,
        topology: Topology,
    ) -> Result<Self> {
        let files = RunDir {
            root: settings.directory.clone(),
        };
        fs::create_dir_all(files.histories())?;
        let secret = format!("a secret of run {:032}\n", settings.seed);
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
        if cluster.topology.uses_namespaces() {
            cluster.generate_keys()?;
        }
        for server in 0..cluster.scenario.servers {
            cluster.servers.push(None);
            cluster.start_server(server)?;
        }
        cluster.wait_for_servers()?;
        Ok(cluster)
    }

    /// Makes keys that all machines may share.
    fn generate_keys(&self) -> Result<()> {
        let authority = self.files.root.join("authority");
        let plurix = |arguments: &mut dyn FnMut(&mut Command)| {
            let mut command = Command::new(&self.settings.plurix);
            command.arg("keys");
            arguments(&mut command);
            let output = command.output()?;
            let stderr = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success(), "no keys: {stderr}");
            Ok(())
        };
        plurix(&mut |command| {
            command.arg("init").arg(&authority);
        })?;
        plurix(&mut |command| {
            command.arg("issue").arg(&authority).arg("--name=machine");
            command.arg("--out").arg(self.files.keys());
            let addresses = self.topology.addresses();
            command.args(addresses.iter().map(|address| format!("--host={address}")));
        })
    }

    /// Waits until all page servers have the whole log; returns which of them leads.
    fn wait_for_servers(&mut self) -> Result<usize> {
        if self.scenario.servers == 1 {
            return Ok(0);
        }
        let leader = wait_for(Instant::now(), SETTLE_TIMEOUT, || {
            self.check_processes()?;
            let servers = self.status().map(|status| status.servers);
            let servers = servers.unwrap_or_default();
            let is_caught_up = |server: &ServerStatus| match server.role.as_str() {
                "leader" | "voter" => server.lag == Some(0),
                role => role == "witness",
            };
            let all_caught_up =
                servers.len() == self.scenario.servers && servers.iter().all(is_caught_up);
            let leader = servers.iter().find(|server| server.role == "leader");
            let leader = leader.filter(|_| all_caught_up).and_then(|leader| {
                (0..self.scenario.servers)
                    .find(|index| self.server_address(*index) == leader.address)
            });
            Ok(leader)
        });
        leader?.context("the page servers have not come together")
    }

    /// Where one of several page servers is found.
    fn server_address(&self, server: usize) -> String {
        match self.topology.uses_namespaces() {
            true => Topology::server_address(server),
            false => self.files.socket(server).to_string(),
        }
    }

    /// Where all of several are.
    fn server_addresses(&self) -> String {
        let servers = 0..self.scenario.servers;
        let addresses: Vec<_> = servers.map(|index| self.server_address(index)).collect();
        addresses.join(",")
    }

    /// Starts the workers.
    pub(crate) fn start_workers(&mut self) -> Result<()> {
        for index in 0..self.scenario.workers.len() {
            self.workers.push(Worker {
                incarnation: 0,
                child: None,
            });
            self.start_worker(index)?;
        }
        Ok(())
    }

    /// A station of this process, which takes part in no fault.
    pub(crate) fn observer(&self) -> Result<Station> {
        let mut options = Options::default();
        options.observer = true;
        options.join_timeout = Duration::ZERO;
        if self.topology.uses_namespaces() {
            // It hears of addresses that it cannot reach, which passes.
            options.credentials = Credentials::from_dir(&self.files.keys())?;
        }
        options.credentials.secret = Some(Secret::from_file(&self.files.secret())?);
        Ok(Station::join(&self.files.sockets(), options)?)
    }

    /// What the page server says of itself.
    pub(crate) fn status(&self) -> Result<Status> {
        self.files.status()
    }

    fn start_server(&mut self, index: usize) -> Result<()> {
        if self.settings.witness && index + 1 == self.scenario.servers {
            return self.start_witness(index);
        }
        let machine = Node::Server(index);
        let mut command = self.topology.command(machine, &self.settings.plurix);
        let durability = if self.scenario.durable {
            "durable"
        } else {
            "memory"
        };
        command
            .args(["page-server", "--segment-bytes=20MiB"])
            .args(&self.scenario.checkpoints)
            .arg(format!("--durability={durability}"))
            .arg(format!("--heap-bytes={HEAP_BYTES}"))
            .arg(format!(
                "--failure-timeout={}ms",
                self.scenario.failure_timeout.as_millis()
            ))
            .arg(format!("--listen={}", self.files.socket(index)))
            .arg("--dir")
            .arg(self.files.heap(index))
            .arg("--secret-file")
            .arg(self.files.secret());
        if self.topology.uses_namespaces() {
            command.arg("--keys").arg(self.files.keys());
        }
        let is_standalone = self.scenario.servers == 1;
        if is_standalone {
            command.arg(format!("--listen={}", self.topology.listen_address()));
        } else {
            command.arg(format!("--peers={}", self.server_addresses()));
            if self.topology.uses_namespaces() {
                command.arg(format!("--listen={}", self.server_address(index)));
            }
        }
        let errors = self.files.stderr_file(&server_name(index));
        let mut server = ServerProcess::start(&mut command, &errors)?;
        if is_standalone {
            // One of several is ready when the others are.
            self.topology.set_server_address(server.wait_ready()?);
        }
        self.servers[index] = Some(server);
        Ok(())
    }

    fn start_witness(&mut self, index: usize) -> Result<()> {
        let machine = Node::Server(index);
        let mut command = self.topology.command(machine, &self.settings.plurix);
        command
            .arg("witness")
            .arg(format!("--listen={}", self.server_address(index)))
            .arg(format!("--peers={}", self.server_addresses()))
            .arg("--dir")
            .arg(self.files.heap(index))
            .arg("--secret-file")
            .arg(self.files.secret());
        if self.scenario.durable {
            command.arg("--durable");
        }
        if self.topology.uses_namespaces() {
            command.arg("--keys").arg(self.files.keys());
        }
        let errors = self.files.stderr_file(&server_name(index));
        self.servers[index] = Some(ServerProcess::start(&mut command, &errors)?);
        Ok(())
    }

    fn start_worker(&mut self, index: usize) -> Result<()> {
        let transport = self.scenario.workers[index];
        let number = index + 1;
        self.workers[index].incarnation += 1;
        let incarnation = self.workers[index].incarnation;
        let history = format!("worker-{number}-life-{incarnation:04}.jsonl");
        let join = match transport {
            _ if self.scenario.servers > 1 => self.server_addresses(),
            Transport::Tcp => self.topology.join_address(index)?,
            Transport::SharedMemory | Transport::Unix => self.files.socket(0).to_string(),
        };
        let program = std::env::current_exe()?;
        let mut command: Command = self.topology.command(Node::Worker(index), &program);
        command
            .arg("worker")
            .arg(format!("--join={join}"))
            .arg(format!("--station={number}"))
            .arg(format!("--life={incarnation}"))
            .arg(format!("--seed={}", self.settings.seed))
            .arg(format!("--rate={}", self.settings.rate))
            .arg("--secret-file")
            .arg(self.files.secret())
            .arg("--history")
            .arg(self.files.histories().join(history));
        if transport != Transport::SharedMemory {
            command.arg("--socket-alone");
        }
        if self.topology.uses_namespaces() {
            command.arg("--keys").arg(self.files.keys());
        }
        let errors = self.files.stderr_file(&format!("worker-{number}"));
        let mut child = WorkerProcess::start(&mut command, &errors)?;
        child.send(self.directive);
        self.workers[index].child = Some(child);
        Ok(())
    }

    /// Lets a fault strike; returns whether there was anything that it could hit.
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

    /// Sends a signal to whom a fault freezes; returns whether there is such a process.
    fn signal(&self, frozen: Fault, signal: Signal) -> bool {
        let process = match frozen {
            Fault::FreezeWorker(index) => self.workers[index].child.as_ref().map(|it| &it.process),
            Fault::FreezeServer(index) => self.servers[index].as_ref().map(|it| &it.process),
            _ => None,
        };
        process.map(|process| process.signal(signal)).is_some()
    }

    /// Ends the faults whose time is over; all of them if `now` is.
    pub(crate) fn repair(&mut self, all: bool) -> Result<()> {
        let now = Instant::now();
        let (expired, active_faults) = std::mem::take(&mut self.active_faults)
            .into_iter()
            .partition(|(end, _)| all || *end <= now);
        self.active_faults = active_faults;
        for (_, fault) in Vec::from_iter::<Vec<_>>(expired) {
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

    /// Fails if a process has ended that nobody has killed.
    pub(crate) fn check_processes(&mut self) -> Result<()> {
        for (index, server) in self.servers.iter_mut().enumerate() {
            if let Some(server) = server
                && let Some(status) = server.process.try_wait()?
            {
                let name = server_name(index);
                let stderr = self.files.last_stderr_line(&name);
                bail!("{name} has ended by itself ({status}): {stderr}");
            }
        }
        for (index, worker) in self.workers.iter_mut().enumerate() {
            if let Some(child) = &mut worker.child
                && let Some(status) = child.process.try_wait()?
            {
                let name = format!("worker-{}", index + 1);
                let stderr = self.files.last_stderr_line(&name);
                bail!("{name} has ended by itself ({status}): {stderr}");
            }
        }
        Ok(())
    }

    /// Tells all workers what to do, now and when they are started again.
    pub(crate) fn broadcast(&mut self, directive: Directive) {
        self.directive = directive;
        let children = self.workers.iter_mut().filter_map(|w| w.child.as_mut());
        children.for_each(|child| child.send(directive));
    }

    /// Waits until all workers have come to what they were told; returns those that have not.
    pub(crate) fn wait_for_workers(&mut self, timeout: Duration) -> Result<Vec<usize>> {
        let begin = Instant::now();
        loop {
            self.check_processes()?;
            self.archive_wal()?;
            let has_acked = |worker: &Worker| {
                let child = worker.child.as_ref();
                child.is_some_and(|child| child.has_acked(self.directive))
            };
            let late: Vec<usize> = (0..self.workers.len())
                .filter(|index| !has_acked(&self.workers[*index]))
                .collect();
            if late.is_empty() || begin.elapsed() > timeout {
                return Ok(late);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// How many processes the page server and the workers have been.
    pub(crate) fn workers_started(&self) -> u32 {
        self.workers.iter().map(|worker| worker.incarnation).sum()
    }

    /// Sees to it that nothing of the log gets lost. To be called more often than segments fill up.
    pub(crate) fn archive_wal(&self) -> Result<()> {
        self.archives.iter().try_for_each(WalArchive::update)
    }

    /// Kills the page server that leads, copies what it left, with all of its log, and starts it again.
    pub(crate) fn copy_heap(&mut self) -> Result<()> {
        let server = self.wait_for_servers()?;
        drop(self.servers[server].take());
        self.archives[server].update()?;
        let (from, to) = (self.files.heap(server), self.files.heap_copy());
        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        copy_dir(&from, &to).context("cannot copy the heap's directory")?;
        self.archives[server].restore_removed(&to.join("log"))?;
        self.start_server(server)
    }

    /// Ends everybody in order.
    pub(crate) fn stop(mut self, timeout: Duration) -> Result<()> {
        self.broadcast(Directive::Stop);
        let begin = Instant::now();
        for (index, worker) in self.workers.iter_mut().enumerate() {
            let Some(mut child) = worker.child.take() else {
                continue;
            };
            let status = wait_for(begin, timeout, || child.process.try_wait())?;
            let status = status.with_context(|| format!("worker {} does not end", index + 1))?;
            anyhow::ensure!(status.success(), "worker {} failed: {status}", index + 1);
        }
        for (index, server) in self.servers.iter_mut().enumerate() {
            let Some(mut server) = server.take() else {
                continue;
            };
            let name = server_name(index);
            server.process.signal(Signal::TERM);
            let status = wait_for(begin, timeout, || server.process.try_wait())?;
            let status = status.with_context(|| format!("{name} does not end"))?;
            anyhow::ensure!(status.success(), "{name} failed: {status}");
        }
        Ok(())
    }
}

fn server_name(index: usize) -> String {
    format!("page-server-{}", index + 1)
}

/// Asks again and again until there is an answer or the time is over.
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

/// Copies a directory with all that is in it.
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
