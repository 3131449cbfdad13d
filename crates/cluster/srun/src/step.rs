//! Runs a step: starts its tasks, serves them until they have ended, and derives the exit code.
//!
//! Other threads only wait for signals and messages. They pass those to the main thread as events.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, wait,
};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use crate::cpus::Reservation;
use crate::environment::Environment;
use crate::options::Options;
use crate::plan::{Allocation, Input, Plan, ProcessManager, Request};
use crate::pmix::Placeholder;
use crate::site::SiteDefaults;
use crate::streams::{Outputs, broadcast_input};
use crate::{Unsupported, pmi, pmix, print_message, task};

/// Time for which the processes that the tasks have left behind may run on. A shell does not wait
/// for a process substitution, such as `>(gzip >out.gz)`, which still has to write its output.
const DESCENDANTS_GRACE: Duration = Duration::from_secs(5);
/// Time between two checks of those processes.
const DESCENDANTS_PERIOD: Duration = Duration::from_millis(5);

/// A step that the stand-in can run.
#[derive(Debug)]
pub struct Step(Plan);

impl Step {
    /// Prepares the step that the `arguments` of `srun` describe. `srun` is the path of the real
    /// program. This has no effect that the user could notice.
    ///
    /// # Errors
    /// If only the real `srun` can run the step.
    pub fn prepare(srun: &Path, arguments: &[OsString]) -> Result<Self, Unsupported> {
        let environment = Environment::current();
        let system = rustix::system::uname();
        let allocation = Allocation::find(&environment, &system.nodename().to_string_lossy())?;
        environment.check_supported()?;
        let request = Request {
            options: &Options::parse(arguments)?,
            environment: &environment,
            allocation: &allocation,
            site: &SiteDefaults::query(srun),
            // Steps are told apart by their ids, even those of separate jobs in one allocation.
            step_id: std::process::id(),
        };
        let mut plan = request.plan()?;

        if plan.process_manager == ProcessManager::Pmix && !pmix::is_available() {
            if plan.resources.tasks > 1 {
                let reason = "PMIx needs Open MPI's mpirun in PATH; use --mpi=pmi2 or --mpi=none";
                return Err(Unsupported(reason.to_owned()));
            }
            // A single task has no peers to find.
            plan.process_manager = ProcessManager::None;
        }
        Ok(Self(plan))
    }

    /// Waits for free CPUs, and runs the tasks to their end. Returns the exit code of `srun`.
    #[must_use]
    pub fn run(&self) -> u8 {
        let result = run(&self.0);
        result.unwrap_or_else(|error| {
            print_message(format_args!("error: {error}"));
            1
        })
    }
}

fn run(plan: &Plan) -> io::Result<u8> {
    let reservation = Reservation::acquire(&plan.allocation, plan.resources)?;
    // Slurm passes no other descriptors to the tasks, and ends all their descendants with the step.
    plurix_sys::withhold_descriptors_from_children()?;
    set_child_subreaper(Some(getpid()))?;

    let (events, inbox) = channel();
    forward_signals(events.clone())?;
    let mut outputs = Outputs::open(plan)?;
    let mut tasks = Tasks::new(plan, events);
    let started = tasks.start(&reservation, &mut outputs);
    if started.is_err() {
        tasks.kill_all();
    }
    while !tasks.running.is_empty()
        && let Ok(event) = inbox.recv()
    {
        tasks.handle(event);
    }

    tasks.stop_pmix_server();
    if !tasks.is_killed && !wait_for_descendants() {
        print_message("killing the processes that the tasks have left running");
    }
    end_descendants();
    let written = outputs.finish();
    started?;
    written.map_err(|error| io::Error::other(format!("cannot write the output: {error}")))?;
    Ok(tasks.exit_code())
}

enum Event {
    Signal(i32),
    /// A PMI request of the task with this rank.
    Request(usize, pmi::Message),
    /// The placeholder of this rank has ended.
    PlaceholderEnded(usize),
}

fn forward_signals(events: Sender<Event>) -> io::Result<()> {
    let mut signals = Signals::new([SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2])?;
    let forward = move || {
        signals
            .forever()
            .try_for_each(|it| events.send(Event::Signal(it)))
    };
    thread::Builder::new().spawn(forward).map(drop)
}

/// The tasks of a running step.
struct Tasks<'a> {
    plan: &'a Plan,
    events: Sender<Event>,
    /// The process ids of the tasks that have not ended, by rank. Each leads a process group.
    running: BTreeMap<usize, Pid>,
    /// The statuses of the tasks that have failed by themselves.
    failures: Vec<ExitStatus>,
    is_killed: bool,
    pmi_server: pmi::Server,
    /// The tasks' PMI sockets, by rank.
    pmi_sockets: BTreeMap<usize, UnixStream>,
    /// The `mpirun` that serves PMIx, while it runs.
    pmix_server: Option<Pid>,
    /// The connections to the placeholders of the PMIx server, by rank.
    placeholders: BTreeMap<usize, Placeholder>,
}

impl<'a> Tasks<'a> {
    fn new(plan: &'a Plan, events: Sender<Event>) -> Self {
        Self {
            plan,
            events,
            running: BTreeMap::new(),
            failures: Vec::new(),
            is_killed: false,
            pmi_server: pmi::Server::new(step_name(plan), plan.resources.tasks),
            pmi_sockets: BTreeMap::new(),
            pmix_server: None,
            placeholders: BTreeMap::new(),
        }
    }

    fn start(&mut self, reservation: &Reservation, outputs: &mut Outputs) -> io::Result<()> {
        let plan = self.plan;
        if plan.process_manager == ProcessManager::Pmix {
            self.start_pmix_server()?;
        }
        let affinities = reservation.affinities(&plan.allocation, plan.resources);
        let mut inputs = Vec::new();
        for rank in 0..plan.resources.tasks {
            let mut command = task_command(plan, rank);
            if let Some(affinities) = &affinities {
                let numbers = Vec::from_iter(affinities[rank].iter().map(usize::to_string));
                command.env(task::CPUS_VARIABLE, numbers.join(","));
            }
            inputs.extend(self.spawn(rank, command, outputs)?);
        }
        broadcast_input(inputs)
    }

    /// Starts the task `rank`, and the threads that serve it. Returns any input pipe.
    fn spawn(
        &mut self,
        rank: usize,
        mut command: Command,
        outputs: &mut Outputs,
    ) -> io::Result<Option<ChildStdin>> {
        // The next task must not inherit this socket, so it is closed when this function returns.
        let _inherited_socket = match self.plan.process_manager {
            ProcessManager::Pmi => Some(self.connect_pmi(rank, &mut command)?),
            ProcessManager::None | ProcessManager::Pmix => None,
        };
        if let Some(placeholder) = self.placeholders.get(&rank) {
            command.envs(placeholder.variables.iter().cloned());
        }
        let mut child = command.spawn()?;
        self.running.insert(rank, Pid::from_child(&child));

        let [stdout_destination, stderr_destination] = &self.plan.outputs[rank];
        if let (Some(stdout), Some(stderr)) = (child.stdout.take(), child.stderr.take()) {
            outputs.relay(rank, stdout, stdout_destination)?;
            outputs.relay(rank, stderr, stderr_destination)?;
        }
        Ok(child.stdin.take())
    }

    /// Creates the PMI connection of task `rank`, and returns the end that its `command` inherits.
    fn connect_pmi(&mut self, rank: usize, command: &mut Command) -> io::Result<UnixStream> {
        let (own_end, task_end) = UnixStream::pair()?;
        fcntl_setfd(&task_end, FdFlags::empty())?;
        command.envs([
            ("PMI_FD", task_end.as_raw_fd().to_string()),
            ("PMI_RANK", rank.to_string()),
            ("PMI_SIZE", self.plan.resources.tasks.to_string()),
            ("PMI_JOBID", step_name(self.plan)),
        ]);
        let events = self.events.clone();
        // Sending fails only after the end of the step.
        pmi::receive_requests(&own_end, move |it| {
            drop(events.send(Event::Request(rank, it)))
        })?;
        self.pmi_sockets.insert(rank, own_end);
        Ok(task_end)
    }

    fn start_pmix_server(&mut self) -> io::Result<()> {
        let (server, placeholders) = pmix::start_server(self.plan.resources.tasks)?;
        self.pmix_server = Some(Pid::from_child(&server));
        for (rank, placeholder) in placeholders.into_iter().enumerate() {
            let (mut socket, events) = (placeholder.socket.try_clone()?, self.events.clone());
            thread::Builder::new().spawn(move || {
                // An error also means that the placeholder has ended.
                let _ = socket.read_to_end(&mut Vec::new());
                events.send(Event::PlaceholderEnded(rank))
            })?;
            self.placeholders.insert(rank, placeholder);
        }
        Ok(())
    }

    /// Lets the placeholder of `rank` exit. If the task had joined an MPI program and has not left
    /// it, `mpirun` then ends the other placeholders.
    fn release_placeholder(&mut self, rank: usize) {
        if let Some(placeholder) = self.placeholders.remove(&rank) {
            // This fails if the placeholder has ended already.
            let _ = placeholder.socket.shutdown(Shutdown::Both);
        }
    }

    /// Waits until `mpirun` has removed its temporary files and exited.
    fn stop_pmix_server(&mut self) {
        (0..self.plan.resources.tasks).for_each(|rank| self.release_placeholder(rank));
        if let Some(pid) = self.pmix_server.take() {
            let _ = rustix::process::waitpid(Some(pid), WaitOptions::empty());
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Signal(SIGCHLD) => self.reap_children(),
            Event::Signal(SIGUSR1) => self.signal_all(Signal::USR1),
            Event::Signal(SIGUSR2) => self.signal_all(Signal::USR2),
            Event::Signal(_) => self.abort("forcing job termination"),
            Event::Request(rank, request) => match self.pmi_server.handle(rank, request) {
                Ok(replies) => {
                    for (rank, reply) in replies {
                        pmi::send(&self.pmi_sockets[&rank], &reply);
                    }
                }
                Err(cause) => self.abort(format_args!("error: task {rank} ends the step: {cause}")),
            },
            Event::PlaceholderEnded(rank) if self.placeholders.contains_key(&rank) => {
                self.abort("error: the MPI program has been aborted");
            }
            // This process has released the placeholder.
            Event::PlaceholderEnded(_) => {}
        }
    }

    fn reap_children(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            self.pmix_server.take_if(|server| *server == pid);
            let task = self.running.iter().find(|(_, task)| **task == pid);
            if let Some((&rank, _)) = task {
                self.running.remove(&rank);
                self.on_exit(rank, ExitStatus::from_raw(status.as_raw()));
            }
        }
    }

    fn on_exit(&mut self, rank: usize, status: ExitStatus) {
        self.release_placeholder(rank);
        let is_killed_by_step = self.is_killed && status.signal() == Some(Signal::KILL.as_raw());
        if status.success() || is_killed_by_step {
            return;
        }
        let node = &self.plan.allocation.node;
        match status.code() {
            Some(code) => print_message(format_args!(
                "error: {node}: task {rank}: Exited with exit code {code}"
            )),
            None => print_message(format_args!("error: {node}: task {rank}: {status}")),
        }
        self.failures.push(status);
        // The other ranks of an MPI program would wait for this one forever.
        if self.plan.kills_on_bad_exit || self.pmi_server.is_active(rank) {
            self.kill_all();
        }
    }

    fn abort(&mut self, message: impl std::fmt::Display) {
        if !self.is_killed {
            print_message(message);
        }
        self.kill_all();
    }

    fn kill_all(&mut self) {
        self.is_killed = true;
        self.signal_all(Signal::KILL);
    }

    fn signal_all(&self, signal: Signal) {
        for pid in self.running.values() {
            // The second call reaches a task that has joined another process group.
            let _ = kill_process_group(*pid, signal).or_else(|_| kill_process(*pid, signal));
        }
    }

    /// Returns the highest exit code of the tasks. As in Slurm, a signal takes precedence.
    fn exit_code(&self) -> u8 {
        let signal = self.failures.iter().filter_map(|it| it.signal()).max();
        let code = self.failures.iter().filter_map(ExitStatus::code).max();
        let killed = self.is_killed.then_some(128 + Signal::KILL.as_raw());
        let exit_code = signal.map(|it| 128 + it).or(code).or(killed);
        exit_code.unwrap_or(0) as u8
    }
}

/// Returns the name by which Slurm would know the step, such as `1234.0`.
fn step_name(plan: &Plan) -> String {
    format!("{}.{}", plan.allocation.job_id, plan.step_id)
}

/// Returns the command that starts task `rank`, with pipes for its streams.
fn task_command(plan: &Plan, rank: usize) -> Command {
    let [helper, helper_arguments @ ..] = task::helper_command_line(task::ROLE);
    let mut command = Command::new(helper);
    command.args(helper_arguments).args(&plan.command);
    command.envs(plan.variables.iter().cloned());
    command.env("SLURM_PROCID", rank.to_string());
    command.env("SLURM_LOCALID", rank.to_string());
    if let Some(directory) = &plan.directory {
        command.current_dir(directory);
    }
    if plan.input == Input::AllTasks || plan.input == Input::Task(rank) {
        command.stdin(Stdio::piped());
    } else {
        command.stdin(Stdio::null());
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.process_group(0);
    command
}

/// Waits until the processes that the tasks have left behind have ended. Returns `false` if any is
/// still running after [`DESCENDANTS_GRACE`].
fn wait_for_descendants() -> bool {
    let deadline = Instant::now() + DESCENDANTS_GRACE;
    // The call fails once there is no child.
    while wait(WaitOptions::NOHANG).is_ok() {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(DESCENDANTS_PERIOD);
    }
    true
}

/// Kills the processes that the tasks have left behind. Each has become a child of this process,
/// or does so when its own parent is killed.
fn end_descendants() {
    while let Ok(reaped) = wait(WaitOptions::NOHANG) {
        if reaped.is_some() {
            continue;
        }
        let children = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
        let ids = children.split_whitespace().flat_map(str::parse);
        for pid in ids.filter_map(Pid::from_raw) {
            // The process may have just exited.
            let _ = kill_process(pid, Signal::KILL);
        }
        thread::sleep(DESCENDANTS_PERIOD);
    }
}
