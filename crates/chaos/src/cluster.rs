//! The cluster of a run: its processes, its files, and the faults that are upon it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use plurix::net::{Address, Credentials, Secret};
use plurix::{Options, ServerStatus, Station, Status};
use rustix::process::Signal;

use crate::archive::Archive;
use crate::conductor::Settings;
use crate::judge::evidence::HEAP_BYTES;
use crate::machines::Machines;
use crate::plan::{Fault, Machine, Shape, Strike, Transport};
use crate::process::{Member, Server};
use crate::worker::Order;

/// How long several page servers may take to find each other.
const SETTLING_MAX: Duration = Duration::from_secs(20);
/// How often somebody who waits looks.
const PERIOD: Duration = Duration::from_millis(5);

/// Where the files of a run are.
#[derive(Debug, Clone)]
pub(crate) struct Files {
    pub(crate) root: PathBuf,
}

impl Files {
    /// Where the files of a page server are.
    fn server(&self, index: usize) -> PathBuf {
        self.root.join(format!("page-server-{}", index + 1))
    }

    fn heap(&self, server: usize) -> PathBuf {
        self.server(server).join("heap")
    }

    /// The copy of the heap's directory that was judged last.
    pub(crate) fn judged(&self) -> PathBuf {
        self.root.join("judged")
    }

    /// All segments of a page server's log, also those that it has removed.
    fn log(&self, server: usize) -> PathBuf {
        self.server(server).join("log")
    }

    pub(crate) fn histories(&self) -> PathBuf {
        self.root.join("histories")
    }

    pub(crate) fn ground(&self) -> PathBuf {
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
    fn last_words(&self, who: &str) -> String {
        let text = fs::read_to_string(self.errors(who)).unwrap_or_default();
        text.lines().last().unwrap_or("it said nothing").to_owned()
    }

    fn errors(&self, who: &str) -> PathBuf {
        self.root.join(format!("{who}.stderr"))
    }
}

/// Processes under faults.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) files: Files,
    pub(crate) shape: Shape,
    settings: Settings,
    machines: Machines,
    servers: Vec<Option<Server>>,
    workers: Vec<Worker>,
    archives: Vec<Archive>,
    /// What is broken, and until when.
    ongoing: Vec<(Instant, Fault)>,
    order: Order,
}

#[derive(Debug)]
struct Worker {
    life: u32,
    member: Option<Member>,
}

impl Cluster {
    /// Starts a page server on a new heap; workers come later.
    pub(crate) fn start(settings: Settings, shape: Shape, machines: Machines) -> Result<Self> {
        let files = Files {
            root: settings.directory.clone(),
        };
        fs::create_dir_all(files.histories())?;
        let secret = format!("a secret of run {:032}\n", settings.seed);
        fs::write(files.secret(), secret)?;
        let archives = (0..shape.servers).map(|server| {
            let log = files.heap(server).join("log");
            Archive::new(log, files.log(server))
        });
        let mut cluster = Self {
            archives: archives.collect::<Result<_>>()?,
            workers: Vec::new(),
            servers: Vec::new(),
            ongoing: Vec::new(),
            order: Order::Go,
            files,
            shape,
            settings,
            machines,
        };
        if cluster.machines.are_apart() {
            cluster.make_keys()?;
        }
        for server in 0..cluster.shape.servers {
            cluster.servers.push(None);
            cluster.start_server(server)?;
        }
        cluster.settled_servers()?;
        Ok(cluster)
    }

    /// Makes keys that all machines may share.
    fn make_keys(&self) -> Result<()> {
        let authority = self.files.root.join("authority");
        let plurix = |arguments: &mut dyn FnMut(&mut Command)| {
            let mut command = Command::new(&self.settings.plurix);
            command.arg("keys");
            arguments(&mut command);
            let output = command.output()?;
            let why = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success(), "no keys: {why}");
            Ok(())
        };
        plurix(&mut |command| {
            command.arg("init").arg(&authority);
        })?;
        plurix(&mut |command| {
            command.arg("issue").arg(&authority).arg("--name=machine");
            command.arg("--out").arg(self.files.keys());
            let addresses = self.machines.addresses();
            command.args(addresses.iter().map(|address| format!("--host={address}")));
        })
    }

    /// Waits until all page servers have the whole log; returns which of them leads.
    fn settled_servers(&mut self) -> Result<usize> {
        if self.shape.servers == 1 {
            return Ok(0);
        }
        let leader = wait_for(Instant::now(), SETTLING_MAX, || {
            self.check_processes()?;
            let servers = self.status().map(|status| status.servers);
            let servers = servers.unwrap_or_default();
            let is_there = |server: &ServerStatus| match server.role.as_str() {
                "leader" | "voter" => server.behind == Some(0),
                role => role == "witness",
            };
            let are_there = servers.len() == self.shape.servers && servers.iter().all(is_there);
            let leader = servers.iter().find(|server| server.role == "leader");
            let leader = leader.filter(|_| are_there).and_then(|leader| {
                (0..self.shape.servers).find(|index| self.server_address(*index) == leader.address)
            });
            Ok(leader)
        });
        leader?.context("the page servers have not come together")
    }

    /// Where one of several page servers is found.
    fn server_address(&self, server: usize) -> String {
        match self.machines.are_apart() {
            true => Machines::server_address(server),
            false => self.files.socket(server).to_string(),
        }
    }

    /// Where all of several are.
    fn server_addresses(&self) -> String {
        let servers = 0..self.shape.servers;
        let addresses: Vec<_> = servers.map(|index| self.server_address(index)).collect();
        addresses.join(",")
    }

    /// Starts the workers.
    pub(crate) fn start_workers(&mut self) -> Result<()> {
        for index in 0..self.shape.workers.len() {
            self.workers.push(Worker {
                life: 0,
                member: None,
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
        if self.machines.are_apart() {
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
        if self.settings.witness && index + 1 == self.shape.servers {
            return self.start_witness(index);
        }
        let machine = Machine::Server(index);
        let mut command = self.machines.command(machine, &self.settings.plurix);
        let durability = if self.shape.durable {
            "durable"
        } else {
            "memory"
        };
        command
            .args(["page-server", "--segment-bytes=20MiB"])
            .args(&self.shape.checkpoints)
            .arg(format!("--durability={durability}"))
            .arg(format!("--heap-bytes={HEAP_BYTES}"))
            .arg(format!(
                "--failure-timeout={}ms",
                self.shape.silence.as_millis()
            ))
            .arg(format!("--listen={}", self.files.socket(index)))
            .arg("--dir")
            .arg(self.files.heap(index))
            .arg("--secret-file")
            .arg(self.files.secret());
        if self.machines.are_apart() {
            command.arg("--keys").arg(self.files.keys());
        }
        let is_alone = self.shape.servers == 1;
        if is_alone {
            command.arg(format!("--listen={}", self.machines.listen()));
        } else {
            command.arg(format!("--peers={}", self.server_addresses()));
            if self.machines.are_apart() {
                command.arg(format!("--listen={}", self.server_address(index)));
            }
        }
        let errors = self.files.errors(&server_name(index));
        let mut server = Server::start(&mut command, &errors)?;
        if is_alone {
            // One of several is ready when the others are.
            self.machines.server_is_at(server.wait()?);
        }
        self.servers[index] = Some(server);
        Ok(())
    }

    fn start_witness(&mut self, index: usize) -> Result<()> {
        let machine = Machine::Server(index);
        let mut command = self.machines.command(machine, &self.settings.plurix);
        command
            .arg("witness")
            .arg(format!("--listen={}", self.server_address(index)))
            .arg(format!("--peers={}", self.server_addresses()))
            .arg("--dir")
            .arg(self.files.heap(index))
            .arg("--secret-file")
            .arg(self.files.secret());
        if self.shape.durable {
            command.arg("--durable");
        }
        if self.machines.are_apart() {
            command.arg("--keys").arg(self.files.keys());
        }
        let errors = self.files.errors(&server_name(index));
        self.servers[index] = Some(Server::start(&mut command, &errors)?);
        Ok(())
    }

    fn start_worker(&mut self, index: usize) -> Result<()> {
        let transport = self.shape.workers[index];
        let number = index + 1;
        self.workers[index].life += 1;
        let life = self.workers[index].life;
        let history = format!("worker-{number}-life-{life:04}.jsonl");
        let join = match transport {
            _ if self.shape.servers > 1 => self.server_addresses(),
            Transport::Tcp => self.machines.address(index)?,
            Transport::Shared | Transport::Unix => self.files.socket(0).to_string(),
        };
        let program = std::env::current_exe()?;
        let mut command: Command = self.machines.command(Machine::Worker(index), &program);
        command
            .arg("worker")
            .arg(format!("--join={join}"))
            .arg(format!("--station={number}"))
            .arg(format!("--life={life}"))
            .arg(format!("--seed={}", self.settings.seed))
            .arg(format!("--rate={}", self.settings.rate))
            .arg("--secret-file")
            .arg(self.files.secret())
            .arg("--history")
            .arg(self.files.histories().join(history));
        if transport != Transport::Shared {
            command.arg("--socket-alone");
        }
        if self.machines.are_apart() {
            command.arg("--keys").arg(self.files.keys());
        }
        let errors = self.files.errors(&format!("worker-{number}"));
        let mut member = Member::start(&mut command, &errors)?;
        member.tell(self.order);
        self.workers[index].member = Some(member);
        Ok(())
    }

    /// Lets a fault strike; returns whether there was anything that it could hit.
    pub(crate) fn strike(&mut self, strike: &Strike) -> Result<bool> {
        let hit = match strike.fault {
            Fault::KillServer(index) => self.servers[index].take().is_some(),
            Fault::KillWorker(index) => self.workers[index].member.take().is_some(),
            Fault::FreezeServer(_) | Fault::FreezeWorker(_) => {
                self.signal(strike.fault, Signal::STOP)
            }
            fault => self.machines.strike(fault)?,
        };
        if hit {
            let end = Instant::now() + strike.lasts;
            self.ongoing.push((end, strike.fault));
        }
        Ok(hit)
    }

    /// Sends a signal to whom a fault freezes; returns whether there is such a process.
    fn signal(&self, frozen: Fault, signal: Signal) -> bool {
        let process = match frozen {
            Fault::FreezeWorker(index) => self.workers[index].member.as_ref().map(|it| &it.process),
            Fault::FreezeServer(index) => self.servers[index].as_ref().map(|it| &it.process),
            _ => None,
        };
        process.map(|process| process.signal(signal)).is_some()
    }

    /// Ends the faults whose time is over; all of them if `now` is.
    pub(crate) fn repair(&mut self, all: bool) -> Result<()> {
        let now = Instant::now();
        let (over, ongoing) = std::mem::take(&mut self.ongoing)
            .into_iter()
            .partition(|(end, _)| all || *end <= now);
        self.ongoing = ongoing;
        for (_, fault) in Vec::from_iter::<Vec<_>>(over) {
            match fault {
                Fault::KillServer(index) if self.servers[index].is_none() => {
                    self.start_server(index)?;
                }
                Fault::KillWorker(index) if self.workers[index].member.is_none() => {
                    self.start_worker(index)?;
                }
                Fault::KillServer(_) | Fault::KillWorker(_) => {}
                fault @ (Fault::FreezeServer(_) | Fault::FreezeWorker(_)) => {
                    self.signal(fault, Signal::CONT);
                }
                fault => self.machines.repair(fault)?,
            }
        }
        Ok(())
    }

    /// Fails if a process has ended that nobody has killed.
    pub(crate) fn check_processes(&mut self) -> Result<()> {
        for (index, server) in self.servers.iter_mut().enumerate() {
            if let Some(server) = server
                && let Some(status) = server.process.ended()?
            {
                let who = server_name(index);
                let said = self.files.last_words(&who);
                bail!("{who} has ended by itself ({status}): {said}");
            }
        }
        for (index, worker) in self.workers.iter_mut().enumerate() {
            if let Some(member) = &mut worker.member
                && let Some(status) = member.process.ended()?
            {
                let who = format!("worker-{}", index + 1);
                let said = self.files.last_words(&who);
                bail!("{who} has ended by itself ({status}): {said}");
            }
        }
        Ok(())
    }

    /// Tells all workers what to do, now and when they are started again.
    pub(crate) fn tell(&mut self, order: Order) {
        self.order = order;
        let members = self.workers.iter_mut().filter_map(|w| w.member.as_mut());
        members.for_each(|member| member.tell(order));
    }

    /// Waits until all workers have come to what they were told; returns those that have not.
    pub(crate) fn wait(&mut self, limit: Duration) -> Result<Vec<usize>> {
        let begin = Instant::now();
        loop {
            self.check_processes()?;
            self.keep_log()?;
            let has_come = |worker: &Worker| {
                let member = worker.member.as_ref();
                member.is_some_and(|member| member.has_come_to(self.order))
            };
            let late: Vec<usize> = (0..self.workers.len())
                .filter(|index| !has_come(&self.workers[*index]))
                .collect();
            if late.is_empty() || begin.elapsed() > limit {
                return Ok(late);
            }
            std::thread::sleep(PERIOD);
        }
    }

    /// How many processes the page server and the workers have been.
    pub(crate) fn lives(&self) -> u32 {
        self.workers.iter().map(|worker| worker.life).sum()
    }

    /// Sees to it that nothing of the log gets lost. To be called more often than segments fill up.
    pub(crate) fn keep_log(&self) -> Result<()> {
        self.archives.iter().try_for_each(Archive::keep)
    }

    /// Kills the page server that leads, copies what it left, with all of its log, and starts it again.
    pub(crate) fn copy_heap(&mut self) -> Result<()> {
        let server = self.settled_servers()?;
        drop(self.servers[server].take());
        self.archives[server].keep()?;
        let (from, to) = (self.files.heap(server), self.files.judged());
        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        copy(&from, &to).context("cannot copy the heap's directory")?;
        self.archives[server].complete(&to.join("log"))?;
        self.start_server(server)
    }

    /// Ends everybody in order.
    pub(crate) fn stop(mut self, limit: Duration) -> Result<()> {
        self.tell(Order::Stop);
        let begin = Instant::now();
        for (index, worker) in self.workers.iter_mut().enumerate() {
            let Some(mut member) = worker.member.take() else {
                continue;
            };
            let status = wait_for(begin, limit, || member.process.ended())?;
            let status = status.with_context(|| format!("worker {} does not end", index + 1))?;
            anyhow::ensure!(status.success(), "worker {} failed: {status}", index + 1);
        }
        for (index, server) in self.servers.iter_mut().enumerate() {
            let Some(mut server) = server.take() else {
                continue;
            };
            let who = server_name(index);
            server.process.signal(Signal::TERM);
            let status = wait_for(begin, limit, || server.process.ended())?;
            let status = status.with_context(|| format!("{who} does not end"))?;
            anyhow::ensure!(status.success(), "{who} failed: {status}");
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
    limit: Duration,
    mut ask: impl FnMut() -> Result<Option<T>>,
) -> Result<Option<T>> {
    loop {
        let answer = ask()?;
        if answer.is_some() || begin.elapsed() > limit {
            return Ok(answer);
        }
        std::thread::sleep(PERIOD);
    }
}

/// Copies a directory with all that is in it.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
