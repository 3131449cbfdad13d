//! Shared helpers for the CLI tests: child processes that are killed when a test ends, and polling.

#![allow(dead_code, reason = "each test binary uses only some helpers")]
#![allow(
    clippy::unwrap_used,
    reason = "a panic is the right way to fail a test"
)]

pub(crate) mod c;
pub(crate) mod http;
pub(crate) mod ledger;
pub(crate) mod namespace;
pub(crate) mod network;
pub(crate) mod workload;

use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

use plurix::{Options, Station};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// Timeout for all waits. It is generous, because it only serves to end a failed test.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Path of the `plurix` executable.
pub(crate) const PLURIX: &str = env!("CARGO_BIN_EXE_plurix");

/// Returns a `plurix` command. `arguments` is split at whitespace.
pub(crate) fn plurix(arguments: &str) -> Command {
    with_arguments(Command::new(PLURIX), arguments)
}

fn with_arguments(mut command: Command, arguments: &str) -> Command {
    command
        .args(arguments.split_whitespace())
        .stdin(Stdio::null());
    command
}

/// Runs `plurix` to completion.
pub(crate) fn output(arguments: &str) -> Output {
    plurix(arguments).output().unwrap()
}

/// Runs `plurix`, asserts success, and returns its standard output.
#[track_caller]
pub(crate) fn text(arguments: &str) -> String {
    let output = output(arguments);
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `plurix`, asserts success, and parses its standard output as JSON.
pub(crate) fn json(arguments: &str) -> Value {
    json_of(plurix(arguments))
}

/// Like [`json`], for a prepared command.
pub(crate) fn json_of(mut command: Command) -> Value {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        stderr_text(&output)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The connected stations, as (number, incarnation).
pub(crate) fn stations(address: &str) -> Vec<(u64, u64)> {
    let status = json(&format!("status --join {address} --json"));
    let stations = status["stations"].as_array().unwrap().iter();
    let connected = stations.filter(|station| station["connected"] == true);
    let number = |value: &Value| value.as_u64().unwrap();
    connected
        .map(|s| (number(&s["station"]), number(&s["incarnation"])))
        .collect()
}

pub(crate) fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Asserts that the command exited with `code` without panicking, and that its first `error:` line
/// contains all of `parts`.
#[track_caller]
pub(crate) fn assert_fails(output: &Output, code: i32, parts: &[&str]) {
    let errors = stderr_text(output);
    assert_eq!(output.status.code(), Some(code), "{errors}");
    let line = errors
        .lines()
        .find(|line| line.starts_with("error: "))
        .unwrap_or_default();
    assert!(
        parts.iter().all(|part| line.contains(part)),
        "{parts:?} in {errors}"
    );
    assert!(!errors.contains("panicked"), "{errors}");
}

/// Calls `poll` until it returns a value. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(
            begin.elapsed() < WAIT_TIMEOUT,
            "timed out waiting for {what}"
        );
        std::thread::sleep(Duration::from_millis(5));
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

/// Returns the arguments for a page server in `dir` that listens on the Unix socket `<dir>.socket`.
pub(crate) fn server_args(dir: &Path) -> String {
    let dir = dir.display();
    format!("page-server --dir {dir} --listen unix:{dir}.socket")
}

/// Extracts the TCP port from a page server's ready message.
pub(crate) fn port(ready: &Value) -> u16 {
    let address = ready["addresses"].as_array().unwrap().last().unwrap();
    let (_, port) = address.as_str().unwrap().rsplit_once(':').unwrap();
    port.parse().unwrap()
}

/// A background process, usually a cluster member, that is killed on drop.
pub(crate) struct Member {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Member {
    pub(crate) fn start(arguments: &str) -> Self {
        Self::spawn(plurix(arguments))
    }

    pub(crate) fn spawn(mut command: Command) -> Self {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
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
        (member, format!("unix:{}.socket", dir.display()))
    }

    /// Shrinks the standard output pipe to 4 KiB, so that unread output fills it quickly.
    pub(crate) fn shrink_stdout_pipe(&self) {
        rustix::pipe::fcntl_setpipe_size(self.stdout.get_ref(), 4096).unwrap();
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Delays each `fsync` of this process by two seconds, until the returned `strace` is dropped.
    pub(crate) fn delay_fsync(&self) -> Self {
        let pid = self.pid().as_raw_nonzero();
        let calls = "fsync,fdatasync,msync";
        let line =
            format!("-f -o/dev/null -etrace={calls} -einject={calls}:delay_enter=2s -p{pid}");
        let strace = Self::spawn(with_arguments(Command::new("strace"), &line));
        wait_until("strace to attach", || {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            !status.contains("TracerPid:\t0\n")
        });
        strace
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Sends `signal`, then [waits](Self::wait) for the process to exit.
    pub(crate) fn stop_with(self, signal: Signal) -> (Option<i32>, String) {
        self.signal(signal);
        self.wait()
    }

    /// Waits for the process to exit, and returns its exit code and standard error.
    pub(crate) fn wait(mut self) -> (Option<i32>, String) {
        let status = wait_for("a process to exit", || self.child.try_wait().unwrap());
        (status.code(), self.read_stderr())
    }

    /// Waits for the process to exit successfully, and returns its standard output and error.
    pub(crate) fn wait_with_output(mut self) -> (String, String) {
        let status = wait_for("a process to exit", || self.child.try_wait().unwrap());
        let errors = self.read_stderr();
        assert!(status.success(), "{errors}");
        let mut text = String::new();
        self.stdout.read_to_string(&mut text).unwrap();
        (text, errors)
    }

    fn read_stderr(&mut self) -> String {
        let mut text = String::new();
        let stderr = self.child.stderr.as_mut().unwrap();
        stderr.read_to_string(&mut text).unwrap();
        text
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates a certificate authority and one machine's keys, for the address `0.0.0.0`. That address
/// reaches this host but has no corresponding Unix socket, so connections to it use TLS.
pub(crate) fn issue_keys() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let authority = dir.path().join("authority");
    json(&format!("keys init {} --json", authority.display()));
    let node = issue_machine_keys(&authority, "node-1", "--host 0.0.0.0");
    (dir, node)
}

/// Issues keys for the machine `name`, and returns their directory.
pub(crate) fn issue_machine_keys(authority: &Path, name: &str, extra_args: &str) -> PathBuf {
    let authority_text = authority.display();
    json(&format!(
        "keys issue {authority_text} --name {name} {extra_args} --json"
    ));
    authority.join(name)
}

/// Returns the PID and command line of each running process that `supervisor` started.
pub(crate) fn members_of(supervisor: Pid) -> Vec<(Pid, String)> {
    let marker = format!("--supervisor={}", supervisor.as_raw_nonzero());
    let processes = fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let path = entry.ok()?.path();
        let pid = Pid::from_raw(path.file_name()?.to_str()?.parse().ok()?)?;
        let line = fs::read(path.join("cmdline")).ok()?;
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.contains(&marker).then_some((pid, line))
    });
    processes.collect()
}

/// Writes `text` to the file `name` in `dir`, and returns its path.
pub(crate) fn write_file(dir: &Path, name: &str, text: &[u8]) -> PathBuf {
    let path = dir.join(name);
    fs::write(&path, text).unwrap();
    path
}

/// Flips one bit of a file, in the byte at the offset that `at` returns.
pub(crate) fn flip_bit(file: &Path, at: impl FnOnce(&[u8]) -> usize) {
    let mut bytes = fs::read(file).unwrap();
    let at = at(&bytes);
    bytes[at] ^= 0x10;
    fs::write(file, bytes).unwrap();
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

/// CRC-32 as in IEEE 802.3.
pub(crate) fn crc32(bytes: &[u8]) -> u32 {
    let crc = bytes.iter().fold(!0, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc: u32, _| {
            (crc >> 1) ^ (0xedb8_8320 & 0u32.wrapping_sub(crc & 1))
        })
    });
    !crc
}
