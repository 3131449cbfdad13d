//! What the tests of the command share: processes that end with the test, and waiting for what must
//! come.

#![allow(dead_code, reason = "each test file uses its part")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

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

/// What must come comes much sooner; this only ends a test that has failed.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Where the command is.
pub(crate) const PLURIX: &str = env!("CARGO_BIN_EXE_plurix");

/// The command, with `arguments` separated by spaces.
pub(crate) fn plurix(arguments: &str) -> Command {
    with_arguments(Command::new(PLURIX), arguments)
}

fn with_arguments(mut command: Command, arguments: &str) -> Command {
    command
        .args(arguments.split_whitespace())
        .stdin(Stdio::null());
    command
}

/// Runs the command to its end.
pub(crate) fn output(arguments: &str) -> Output {
    plurix(arguments).output().unwrap()
}

/// Runs the command, which must succeed; returns its standard output.
#[track_caller]
pub(crate) fn text(arguments: &str) -> String {
    let output = output(arguments);
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs the command, which must succeed; returns its standard output as JSON.
pub(crate) fn json(arguments: &str) -> Value {
    json_of(plurix(arguments))
}

/// As [`json`], of a command that was made elsewhere.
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

/// Whether the command failed with `code` and one line of error that names all of `parts`.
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

/// Waits until `poll` returns something.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(begin.elapsed() < WAIT_TIMEOUT, "{what} has not come");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Waits until it is so.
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

/// Waits until so many processes live that `supervisor` started.
#[track_caller]
pub(crate) fn wait_for_members(supervisor: Pid, count: usize) {
    wait_until("the members", || members_of(supervisor).len() == count);
}

/// A station of this process at `address`.
#[track_caller]
pub(crate) fn join(address: &str) -> Station {
    Station::join(&address.parse().unwrap(), Options::default()).unwrap()
}

/// The line of a page server in `dir`, on a Unix socket beside it.
pub(crate) fn server_args(dir: &Path) -> String {
    let dir = dir.display();
    format!("page-server --dir {dir} --listen unix:{dir}.socket")
}

/// The port on which a page server says that it listens.
pub(crate) fn port(ready: &Value) -> u16 {
    let address = ready["addresses"].as_array().unwrap().last().unwrap();
    let (_, port) = address.as_str().unwrap().rsplit_once(':').unwrap();
    port.parse().unwrap()
}

/// A member that runs beside the test and is killed with it.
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

    /// Starts one and waits until it says, in JSON, that it is ready.
    pub(crate) fn start_ready(arguments: &str) -> (Self, Value) {
        Self::spawn_ready(plurix(arguments))
    }

    /// As [`ready`](Self::ready), of a command that was made elsewhere.
    pub(crate) fn spawn_ready(mut command: Command) -> (Self, Value) {
        command.arg("--json");
        let mut member = Self::spawn(command);
        let ready = member.next_json();
        (member, ready)
    }

    /// The next thing that it says, in JSON.
    pub(crate) fn next_json(&mut self) -> Value {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        let parsed = serde_json::from_str(&line);
        parsed.unwrap_or_else(|_| panic!("it said '{line}': {}", self.read_stderr()))
    }

    /// A page server in `dir`, on a Unix socket beside it, with the address for joining it.
    pub(crate) fn server(dir: &Path, extra_args: &str) -> (Self, String) {
        let (member, _) = Self::start_ready(&format!("{} {extra_args}", server_args(dir)));
        (member, format!("unix:{}.socket", dir.display()))
    }

    /// Leaves hardly any room for what nobody reads.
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

    /// Whether it has ended.
    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Ends it by a signal; returns the same as [`wait`](Self::wait).
    pub(crate) fn stop_with(self, signal: Signal) -> (Option<i32>, String) {
        self.signal(signal);
        self.wait()
    }

    /// Waits for its end; returns its exit code and what it wrote to standard error.
    pub(crate) fn wait(mut self) -> (Option<i32>, String) {
        let status = wait_for("the end of a process", || self.child.try_wait().unwrap());
        (status.code(), self.read_stderr())
    }

    /// Waits for its success; returns what it wrote to standard output and to standard error.
    pub(crate) fn wait_with_output(mut self) -> (String, String) {
        let status = wait_for("the end of a process", || self.child.try_wait().unwrap());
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
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// An authority, and the keys of one machine. It is reached at an address that leads to this machine and
/// beside which there is no Unix socket, so that what is said goes by TLS.
pub(crate) fn issue_keys() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let authority = dir.path().join("authority");
    json(&format!("keys init {} --json", authority.display()));
    let node = issue_machine_keys(&authority, "node-1", "--host 0.0.0.0");
    (dir, node)
}

/// The keys of another machine.
pub(crate) fn issue_machine_keys(authority: &Path, name: &str, extra_args: &str) -> PathBuf {
    let authority_text = authority.display();
    json(&format!(
        "keys issue {authority_text} --name {name} {extra_args} --json"
    ));
    authority.join(name)
}

/// The processes that `supervisor` started and that live, with what they are.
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

/// The path of a file with `text` in `dir`.
pub(crate) fn write_file(dir: &Path, name: &str, text: &[u8]) -> PathBuf {
    let path = dir.join(name);
    fs::write(&path, text).unwrap();
    path
}

/// Changes a bit of a file, in the byte that `at` chooses.
pub(crate) fn flip_bit(file: &Path, at: impl FnOnce(&[u8]) -> usize) {
    let mut bytes = fs::read(file).unwrap();
    let at = at(&bytes);
    bytes[at] ^= 0x10;
    fs::write(file, bytes).unwrap();
}

/// Copies a directory as `cp -r` does: file by file, and what vanishes meanwhile is left out.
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
