//! Shared helpers for the CLI tests: child processes that are killed when a test ends, and polling.

#![allow(
    dead_code,
    unused_imports,
    reason = "each test binary uses only some helpers"
)]
#![allow(
    clippy::unwrap_used,
    reason = "a panic is the right way to fail a test"
)]

pub(crate) mod cgroup;
pub(crate) mod http;
pub(crate) mod job;
pub(crate) mod ledger;
mod logged;
pub(crate) mod namespace;
pub(crate) mod network;
mod scratch;
pub(crate) mod signals;
pub(crate) mod workload;

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

pub(crate) use logged::Logged;
use plurix::{Options, Station};
use rustix::process::{Pid, Signal, geteuid, kill_process};
pub(crate) use scratch::{Scratch, TestPath};
use serde_json::Value;

/// Timeout for all waits. It is generous, because it only serves to end a failed test.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Path of the `plurix` executable.
pub(crate) const PLURIX: &str = env!("CARGO_BIN_EXE_plurix");

/// Returns a `plurix` command. `arguments` is split at whitespace.
pub(crate) fn plurix(arguments: &str) -> Command {
    with_arguments(Command::new(PLURIX), arguments)
}

fn with_arguments(mut command: Command, arguments: &str) -> Command {
    command.args(arguments.split_whitespace());
    command.stdin(Stdio::null());
    command
}

/// Returns a `plurix` command that runs after the shell command `setup`, such as `ulimit -n 32`.
pub(crate) fn after_shell_setup(setup: &str, arguments: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{setup} && exec \"$@\""), "sh", PLURIX]);
    with_arguments(command, arguments)
}

/// Runs `command` to completion, and asserts success.
#[track_caller]
pub(crate) fn assert_succeeds(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    let errors = stderr_text(&output);
    assert!(output.status.success(), "{command:?}: {errors}");
    output
}

/// Runs `plurix` to completion.
pub(crate) fn output(arguments: &str) -> Output {
    plurix(arguments).output().unwrap()
}

/// Runs `plurix`, and returns whether it has succeeded.
pub(crate) fn succeeds(arguments: &str) -> bool {
    output(arguments).status.success()
}

/// Runs `plurix`, asserts success, and returns its standard output.
#[track_caller]
pub(crate) fn text(arguments: &str) -> String {
    String::from_utf8(assert_succeeds(&mut plurix(arguments)).stdout).unwrap()
}

/// Runs `plurix`, asserts success, and parses its standard output as JSON.
pub(crate) fn json(arguments: &str) -> Value {
    json_of(plurix(arguments))
}

/// Like [`json`], for a prepared command.
pub(crate) fn json_of(mut command: Command) -> Value {
    serde_json::from_slice(&assert_succeeds(&mut command).stdout).unwrap()
}

/// Runs `command`, which may fail, and returns its JSON output, or null if there is none.
pub(crate) fn json_or_null(mut command: Command) -> Value {
    serde_json::from_slice(&command.output().unwrap().stdout).unwrap_or_default()
}

/// Runs `plurix run --json`, asserts that it has verified its result, and returns the summary.
#[track_caller]
pub(crate) fn verified(arguments: &str) -> Value {
    let summary = json(arguments);
    assert_eq!(summary["verified"], true, "{arguments}: {summary}");
    summary
}

/// Iterates over a JSON array.
#[track_caller]
pub(crate) fn items(array: &Value) -> std::slice::Iter<'_, Value> {
    array.as_array().unwrap().iter()
}

/// Returns the number and incarnation of each station in `status` whose `field` has this `value`.
pub(crate) fn stations_with(status: &Value, field: &str, value: bool) -> Vec<(u64, u64)> {
    let number = |value: &Value| value.as_u64().unwrap();
    let identify = |it: &Value| (number(&it["station"]), number(&it["incarnation"]));
    let stations = items(&status["stations"]).filter(|it| it[field] == value);
    stations.map(identify).collect()
}

/// Returns the number and incarnation of each connected station.
pub(crate) fn stations(address: &str) -> Vec<(u64, u64)> {
    stations_with(&status_json(address), "connected", true)
}

pub(crate) fn status_json(address: &str) -> Value {
    json(&format!("cluster status --join {address} --json"))
}

/// Returns the leader's list of page servers, which is empty if there is no leader.
pub(crate) fn page_servers(address: &str) -> Vec<Value> {
    let list = output(&format!("cluster members list --join {address} --json"));
    serde_json::from_slice(&list.stdout).unwrap_or_default()
}

/// Waits until the cluster at `address` has a leader and two other voters.
pub(crate) fn wait_for_three_voters(address: &str) {
    wait_until("three page servers", || {
        let list = page_servers(address);
        let count = |role: &str| list.iter().filter(|it| it["role"] == role).count();
        (count("leader"), count("voter")) == (1, 2)
    });
}

pub(crate) fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Asserts that the command exited with `code` without panicking, and that its first `error:` line
/// contains all of `parts`.
#[track_caller]
pub(crate) fn assert_fails(output: &Output, code: i32, parts: &[&str]) {
    assert_error(output.status.code(), &stderr_text(output), code, parts);
}

/// Runs `plurix`, and checks its failure like [`assert_fails`].
#[track_caller]
pub(crate) fn fails(arguments: &str, code: i32, parts: &[&str]) {
    assert_fails(&output(arguments), code, parts);
}

#[track_caller]
fn assert_error(found: Option<i32>, errors: &str, code: i32, parts: &[&str]) {
    assert_eq!(found, Some(code), "{errors}");
    let line = errors.lines().find(|line| line.starts_with("error: "));
    let is_named = |part: &&str| line.unwrap_or_default().contains(part);
    assert!(parts.iter().all(is_named), "{parts:?} in {errors}");
    assert!(!errors.contains("panicked"), "{errors}");
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no '{part}' in: {text}");
}

/// Asserts that a team has resumed from a checkpoint, judging by the `summary` of its run.
#[track_caller]
pub(crate) fn assert_resumed(summary: &Value) {
    let first_phase = summary["facts"]["first_phase"].as_u64();
    assert!(first_phase > Some(0), "{summary}");
}

/// Returns whether this process runs as root, and otherwise reports a skip with `reason`.
pub(crate) fn require_root(reason: &str) -> bool {
    let root = geteuid().is_root().then_some(()).ok_or(reason);
    plurix_skip::or_skip("root", root).is_some()
}

/// Returns the recent number of runnable threads per processor, up to 5.
fn slowdown() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap();
    let loads = text.split(' ').take(2).map(|it| it.parse().unwrap());
    let processors = std::thread::available_parallelism().unwrap().get();
    (loads.fold(0.0, f64::max) / processors as f64).min(5.0)
}

/// Calls `poll` until it returns a value. Panics after [`WAIT_TIMEOUT`], or later if the machine is
/// overloaded.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_every(Duration::from_millis(5), what, poll)
}

/// Like [`wait_for`], with a pause of at least `period` between two calls.
#[track_caller]
pub(crate) fn poll_every<T>(
    period: Duration,
    what: &str,
    mut poll: impl FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    loop {
        let started = Instant::now();
        if let Some(value) = poll() {
            return value;
        }
        let waited = start.elapsed().div_duration_f64(WAIT_TIMEOUT);
        let is_in_time = waited < 1.0 || waited < slowdown();
        assert!(is_in_time, "timed out waiting for {what}");
        // A poll that starts a process must leave the processors to the job under test.
        let backoff = (4 * started.elapsed()).min(Duration::from_millis(100));
        std::thread::sleep(period.max(backoff));
    }
}

/// Waits until `condition` holds. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

/// Runs the cases of a test concurrently, because they mostly wait for timeouts.
pub(crate) fn concurrently<T: Send + std::fmt::Debug>(
    cases: impl IntoIterator<Item = T>,
    run: impl Fn(T) + Sync,
) {
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    std::thread::scope(|scope| {
        for case in cases {
            let thread = std::thread::Builder::new().name(format!("{test} {case:?}"));
            thread.spawn_scoped(scope, || run(case)).unwrap();
        }
    });
}

/// Waits until exactly `count` processes started by `supervisor` are running.
#[track_caller]
pub(crate) fn wait_for_members(supervisor: Pid, count: usize) {
    wait_until("the members", || members_of(supervisor).len() == count);
}

/// Joins the cluster at `address` as a station in this process.
#[track_caller]
pub(crate) fn join(address: &str) -> Station {
    Station::join(&address.parse().unwrap(), Options::default()).unwrap()
}

/// Increments the heap's counter, which starts at zero, and returns its new value.
pub(crate) fn increment(station: &mut Station) -> u64 {
    station.latest().unwrap();
    let result = station.transaction(|tx| {
        if tx.find_root::<u64>("counter")?.is_none() {
            let counter = tx.alloc(0u64)?;
            tx.set_root("counter", counter)?;
        }
        let value = tx.get_mut(tx.root::<u64>("counter")?)?;
        *value += 1;
        Ok(*value)
    });
    result.unwrap()
}

/// Returns the arguments for a page server in `dir` that listens on the Unix socket `<dir>.socket`.
pub(crate) fn server_args(dir: &Path) -> String {
    let dir = dir.display();
    format!("page-server --dir {dir} --listen unix:{dir}.socket")
}

/// Returns the address of the page server that [`server_args`] starts in `dir`.
pub(crate) fn socket_address(dir: &Path) -> String {
    format!("unix:{}.socket", dir.display())
}

/// Extracts the TCP port from a page server's ready message.
pub(crate) fn port(ready: &Value) -> u16 {
    let address = ready["addresses"].as_array().unwrap().last().unwrap();
    let (_, port) = address.as_str().unwrap().rsplit_once(':').unwrap();
    port.parse().unwrap()
}

/// A child process that is killed on drop.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A background process, usually a cluster member, that is killed on drop.
pub(crate) struct Member {
    child: KillOnDrop,
    stdout: BufReader<ChildStdout>,
}

impl Member {
    pub(crate) fn start(arguments: &str) -> Self {
        Self::spawn(plurix(arguments))
    }

    pub(crate) fn spawn(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = KillOnDrop(command.spawn().unwrap());
        let stdout = BufReader::new(child.0.stdout.take().unwrap());
        Self { child, stdout }
    }

    /// Starts `plurix` with `--json` and waits for its ready message.
    pub(crate) fn start_ready(arguments: &str) -> (Self, Value) {
        Self::spawn_ready(plurix(arguments))
    }

    /// Like [`start_ready`](Self::start_ready), for a prepared command.
    pub(crate) fn spawn_ready(mut command: Command) -> (Self, Value) {
        command.arg("--json");
        let mut member = Self::spawn(command);
        let ready = member.next_json();
        (member, ready)
    }

    /// Reads the next line of standard output as JSON.
    pub(crate) fn next_json(&mut self) -> Value {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        let parsed = serde_json::from_str(&line);
        parsed.unwrap_or_else(|_| panic!("expected JSON, got '{line}': {}", self.read_stderr()))
    }

    /// Starts a page server in `dir`, and returns it with the address of its Unix socket.
    pub(crate) fn server(dir: &Path, extra_args: &str) -> (Self, String) {
        let (member, _) = Self::start_ready(&format!("{} {extra_args}", server_args(dir)));
        (member, socket_address(dir))
    }

    /// Starts a page server in a temporary directory. Returns the server with the directory's
    /// guard, and the server's address.
    pub(crate) fn temporary_server(extra_args: &str) -> ((Self, Scratch), String) {
        let heap = Scratch::heap();
        let (server, address) = Self::server(&heap, extra_args);
        ((server, heap), address)
    }

    /// Starts a station with `--join` and the given `arguments`, and waits until it has joined.
    pub(crate) fn station(arguments: &str) -> Self {
        Self::start_ready(&format!("station --join {arguments}")).0
    }

    /// Shrinks the standard output pipe to 4 KiB, so that unread output fills it quickly.
    pub(crate) fn shrink_stdout_pipe(&self) {
        rustix::pipe::fcntl_setpipe_size(self.stdout.get_ref(), 4096).unwrap();
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.child.0)
    }

    /// Delays each `fsync` of this process by two seconds, until the returned `strace` is dropped.
    pub(crate) fn delay_fsync(&self) -> Self {
        let pid = self.pid().as_raw_nonzero();
        let calls = "fsync,fdatasync,msync";
        let line =
            format!("-f -o/dev/null -etrace={calls} -einject={calls}:delay_enter=2s -p{pid}");
        let strace = Self::spawn(with_arguments(Command::new("strace"), &line));
        wait_until("strace to attach", || {
            proc_status(self.pid(), "TracerPid:") > Some(0)
        });
        strace
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.0.try_wait().unwrap().is_some()
    }

    /// Sends `signal`, then [waits](Self::wait) for the process to exit.
    pub(crate) fn stop_with(self, signal: Signal) -> (Option<i32>, String) {
        self.signal(signal);
        self.wait()
    }

    /// Sends SIGTERM, asserts that the process exits successfully, and returns its standard error.
    #[track_caller]
    pub(crate) fn terminate(self) -> String {
        self.signal(Signal::TERM);
        self.wait_with_output().1
    }

    /// Waits for the process to exit, and returns its exit code and standard error.
    pub(crate) fn wait(mut self) -> (Option<i32>, String) {
        let status = wait_for("a process to exit", || self.child.0.try_wait().unwrap());
        (status.code(), self.read_stderr())
    }

    /// Waits for the process to exit with `code`, and returns its standard error.
    #[track_caller]
    pub(crate) fn assert_exits(self, code: i32) -> String {
        let (found, errors) = self.wait();
        assert_eq!(found, Some(code), "{errors}");
        errors
    }

    /// Sends `signal`, then [waits](Self::assert_exits) for the process to exit with `code`.
    #[track_caller]
    pub(crate) fn assert_stops(self, signal: Signal, code: i32) -> String {
        self.signal(signal);
        self.assert_exits(code)
    }

    /// Waits for the process to exit, and checks its failure like [`assert_fails`].
    #[track_caller]
    pub(crate) fn assert_fails(self, code: i32, parts: &[&str]) {
        let (found, errors) = self.wait();
        assert_error(found, &errors, code, parts);
    }

    /// Waits for the process to exit successfully, and returns its standard output and error.
    #[track_caller]
    pub(crate) fn wait_with_output(mut self) -> (String, String) {
        let status = wait_for("a process to exit", || self.child.0.try_wait().unwrap());
        let errors = self.read_stderr();
        assert!(status.success(), "{status}: {errors}");
        (io::read_to_string(&mut self.stdout).unwrap(), errors)
    }

    fn read_stderr(&mut self) -> String {
        io::read_to_string(self.child.0.stderr.as_mut().unwrap()).unwrap()
    }
}

/// Creates a certificate authority and one machine's keys, for the address `0.0.0.0`. That address
/// reaches this host but has no corresponding Unix socket, so connections to it use TLS.
pub(crate) fn issue_keys() -> (Scratch, TestPath) {
    let dir = Scratch::new();
    let authority = dir.join("authority");
    json(&format!("cluster keys init {} --json", authority.display()));
    let node = issue_machine_keys(&authority, "node-1", "--host 0.0.0.0");
    (dir, node)
}

/// Issues keys for the machine `name`, and returns their directory.
pub(crate) fn issue_machine_keys(authority: &TestPath, name: &str, options: &str) -> TestPath {
    let line = format!("cluster keys issue {authority} --name {name} {options}");
    text(&line);
    authority.join(name)
}

/// Lists all processes of this machine.
pub(crate) fn all_processes() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").unwrap();
    entries.filter_map(|it| Pid::from_raw(it.ok()?.file_name().to_str()?.parse().ok()?))
}

/// Reads the file `/proc/PID/NAME`. The result is empty if the process has exited.
pub(crate) fn proc_file(pid: Pid, name: &str) -> String {
    let bytes = fs::read(format!("/proc/{}/{name}", pid.as_raw_nonzero()));
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// Returns a numeric field of `/proc/PID/status`, such as `VmHWM:`. Sizes are in KiB.
pub(crate) fn proc_status(pid: Pid, field: &str) -> Option<u64> {
    let status = proc_file(pid, "status");
    let value = status.lines().find_map(|line| line.strip_prefix(field))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Returns the PID and command line of each running process that `supervisor` started.
pub(crate) fn members_of(supervisor: Pid) -> Vec<(Pid, String)> {
    let marker = format!("--supervisor={}", supervisor.as_raw_nonzero());
    let all = all_processes().map(|pid| (pid, proc_file(pid, "cmdline").replace('\0', " ")));
    all.filter(|(_, line)| line.contains(&marker)).collect()
}

/// Returns the process that `supervisor` started with `argument`.
pub(crate) fn find_member(supervisor: Pid, argument: &str) -> Option<Pid> {
    let mut members = members_of(supervisor).into_iter();
    members.find_map(|(pid, line)| line.contains(argument).then_some(pid))
}

/// Writes `text` to the file `name` in `dir`, and returns its path.
pub(crate) fn write_file(dir: &Path, name: &str, text: &[u8]) -> TestPath {
    let path = TestPath(dir.join(name));
    fs::write(&path, text).unwrap();
    path
}

pub(crate) fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
}

/// Returns the entries of a directory in sorted order.
pub(crate) fn files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

pub(crate) fn modify_file(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

/// Flips one bit of a file, in the byte at the offset that `at` returns.
pub(crate) fn flip_bit(file: &Path, at: impl FnOnce(&[u8]) -> usize) {
    modify_file(file, |bytes| {
        let at = at(bytes);
        bytes[at] ^= 0x10;
    });
}

/// Copies a directory non-atomically, like `cp -r`. Files that disappear meanwhile are skipped.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (path, copy) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            copy_dir(&path, &copy);
            continue;
        }
        match fs::copy(path, copy) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => panic!("{error}"),
            _ => {}
        }
    }
}
