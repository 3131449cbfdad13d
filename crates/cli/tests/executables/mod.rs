//! Unmodified executables. Each test compares a run that fails with a native run.
//!
//! All programs run as an unprivileged user, unless they need several hosts.

mod container_recovery;
mod containers;
mod control;
mod distributed;
mod files;
mod inventory;
mod memory;
mod output_files;
mod packages;
mod platform;
mod process;
mod profile;
mod scripts;
mod sharing;
mod soak;
mod srun;
mod stops;
mod streams;
mod surroundings;
mod suspension;
mod undo;
mod versions;
mod workloads;

use std::collections::BTreeMap;
use std::fs;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::common::signals::parent;
use crate::common::{
    Logged, PLURIX, Scratch, TestPath, all_processes, assert_succeeds, json_or_null, poll_every,
    proc_file, set_mode, wait_until,
};
use crate::launcher::sshd::Cluster;

/// The id of the user `nobody`.
const NOBODY: u32 = 65534;
const HOSTS: &str = "node0,node1,node2";
/// The options for a job that can be resumed, and takes checkpoints often.
const RUN: &str = "$PLURIX run --dir ../heap --checkpoint-interval 50ms";
/// Part of the message that reports a recovery from a checkpoint.
const RESTORED: &str = "restored the program from checkpoint";

/// The program that imitates restricted hosts, relative to `programs`.
const RESTRICT: &str = "../../../../process/checkpointer/tests/restrict.c";

/// Returns the options that kill the first station `count` times, every `period_ms`.
fn kills(count: u32, period_ms: u32) -> String {
    String::from_iter((1..=count).map(|it| format!(" --kill 1@{}ms", it * period_ms)))
}

/// A directory that an unprivileged user can use, with a copy of `plurix`.
struct Sandbox(Scratch);

impl Sandbox {
    fn new() -> Self {
        let sandbox = Self(Scratch::new());
        set_mode(&sandbox.0, 0o777);
        // The build directory may not be accessible to other users.
        let plurix = sandbox.0.join("plurix");
        if fs::hard_link(PLURIX, &plurix).is_err() {
            assert_succeeds(Command::new("cp").arg(PLURIX).arg(&*plurix));
        }
        sandbox
    }

    /// Creates a sandbox with one of the test programs in C.
    fn with_program(source: &str, flags: &str) -> Self {
        Self::compile("cc", source, flags)
    }

    /// Like [`with_program`](Self::with_program), also for C++ and Fortran, whose compilers are
    /// optional. Returns `None` after reporting a skip.
    fn with_any_program(source: &str, flags: &str) -> Option<Self> {
        let compiler = match source.rsplit('.').next() {
            Some("c") => "cc",
            Some("cc") => "c++",
            _ => "gfortran",
        };
        let is_installed = plurix_skip::require_program(compiler, &["--version"]);
        is_installed.then(|| Self::compile(compiler, source, flags))
    }

    fn compile(compiler: &str, source: &str, flags: &str) -> Self {
        let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/executables/programs");
        let (sandbox, source) = (Self::new(), programs.join(source));
        let mut command = Command::new(compiler);
        command.arg(&source).args(["-O1", "-pthread", "-lm", "-o"]);
        command.args(source.file_stem()).current_dir(&*sandbox.0);
        assert_succeeds(command.args(flags.split_whitespace()));
        sandbox
    }

    /// Returns a command that runs a shell script in the subdirectory `name`.
    fn shell(&self, name: &str, script: &str) -> Command {
        let directory = self.0.join(name);
        if fs::create_dir(&directory).is_ok() {
            set_mode(&directory, 0o777);
        }
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::null());
        command.current_dir(directory).env("TMPDIR", &*self.0);
        command.env("PLURIX", &*self.0.join("plurix"));
        command.env("XDG_STATE_HOME", &*self.0.join("state"));
        command.envs([("OMP_NUM_THREADS", "2"), ("OMP_WAIT_POLICY", "passive")]);
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Runs a script without Plurix, in the subdirectory `native`.
    fn native(&self, script: &str) -> Outcome {
        self.spawn(self.shell("native", script)).finish()
    }

    /// Runs a script in the subdirectory `job`, without stopping at hold points.
    fn run_freely(&self, script: &str) -> Outcome {
        self.spawn(self.shell("job", script)).finish()
    }

    /// [Starts](Self::start) a script, and waits for its end.
    #[track_caller]
    fn run(&self, script: &str) -> Outcome {
        self.start(script).finish()
    }

    /// Starts a script in the subdirectory `job`. The programs stop at their hold points.
    fn start(&self, script: &str) -> Run<'_> {
        let mut command = self.shell("job", script);
        command.env("STEPS_CONTROL", &*self.0);
        self.spawn(command)
    }

    /// Like [`start`](Self::start), for a program on three hosts that share the sandbox.
    fn start_on(&self, cluster: &Cluster, program: &str) -> Run<'_> {
        self.spawn(self.command_on(cluster, HOSTS, program))
    }

    fn command_on(&self, cluster: &Cluster, hosts: &str, program: &str) -> Command {
        let (local, heap) = (self.shell("job", ""), self.0.join("heap"));
        let mut line = format!("run --hosts {hosts} --dir {heap} ");
        if !program.contains("--checkpoint-interval") {
            line += "--checkpoint-interval 50ms ";
        }
        line += program;
        let mut command = cluster.command(cluster.network.switch(), &line);
        command.current_dir(local.get_current_dir().unwrap());
        command.env("STEPS_CONTROL", &*self.0);
        let variables = local.get_envs();
        command.envs(variables.filter_map(|(name, value)| Some((name, value?))));
        command
    }

    fn spawn(&self, command: Command) -> Run<'_> {
        Run {
            sandbox: self,
            directory: command.get_current_dir().unwrap().to_owned(),
            process: Logged::spawn(command),
        }
    }

    /// Lets the programs pass hold point `number`.
    fn release(&self, number: u32) {
        fs::write(self.0.join(number.to_string()), "").unwrap();
    }
}

/// A running script.
struct Run<'a> {
    sandbox: &'a Sandbox,
    directory: PathBuf,
    /// A signal reaches Plurix if the script has `exec`uted it.
    process: Logged,
}

impl Deref for Run<'_> {
    type Target = Logged;

    fn deref(&self) -> &Logged {
        &self.process
    }
}

impl DerefMut for Run<'_> {
    fn deref_mut(&mut self) -> &mut Logged {
        &mut self.process
    }
}

impl Run<'_> {
    /// Returns the number of checkpoints of a job that was started with [`RUN`].
    fn checkpoints(&self) -> u64 {
        let script = "$PLURIX cluster jobs --json --join unix:../heap/socket";
        let jobs = json_or_null(self.sandbox.shell("native", script));
        jobs[0]["checkpoints"].as_u64().unwrap_or(0)
    }

    /// Waits until a job on `cluster` has a checkpoint, or has ended.
    fn wait_for_remote_checkpoint(&mut self, cluster: &Cluster) {
        let heap = self.sandbox.0.join("heap");
        let line = format!("cluster status --json --via node1 --dir {heap}");
        poll_every(Duration::from_millis(50), "a checkpoint", || {
            let status = json_or_null(cluster.command(cluster.network.switch(), &line));
            (self.has_exited() || status["shards"]["count"].as_u64() > Some(0)).then_some(())
        });
    }

    /// Makes the host on which the program runs vanish.
    fn crash_host(&self, cluster: &Cluster) {
        let (program, mut hosts) = (self.program(), cluster.network.hosts().iter());
        let host = hosts.position(|it| program.is_some_and(|pid| it.processes().contains(&pid)));
        host.into_iter().for_each(|it| cluster.network.crash(it));
    }

    /// Takes the program to its second hold point, with its last checkpoint at the first.
    #[track_caller]
    fn advance(&mut self) {
        self.wait_for_log("point 1");
        self.wait_for_checkpoint();
        self.sandbox.release(1);
        self.wait_for_log("point 2");
    }

    /// Requests a checkpoint, and then lets the program pass its first hold point.
    #[track_caller]
    fn checkpoint_and_release(&self) {
        let request = self.sandbox.native("$PLURIX checkpoint ../heap");
        assert_eq!(request.code, Some(0), "{}{}", request.log, self.log());
        self.sandbox.release(1);
    }

    /// Waits for a checkpoint that starts after this call.
    #[track_caller]
    fn wait_for_checkpoint(&mut self) {
        // One checkpoint may have been in progress, and another may not be counted yet.
        let target = self.checkpoints() + 3;
        wait_until("a checkpoint", || {
            assert!(!self.has_exited(), "{}", self.log());
            self.checkpoints() >= target
        });
    }

    /// Returns the program's process, which is the child of its companion.
    fn program(&self) -> Option<Pid> {
        let is_worker = |pid: &Pid| proc_file(*pid, "cmdline").contains("companion");
        let directory = |pid: &Pid| fs::read_link(format!("/proc/{}/cwd", pid.as_raw_nonzero()));
        all_processes().find(|pid| {
            // A program that has left its directory is recognized by its environment.
            (directory(pid).is_ok_and(|it| it == self.directory)
                || (directory(pid).is_ok_and(|it| !it.exists() || it.starts_with(&self.directory))
                    && proc_file(*pid, "environ")
                        .contains(&format!("PWD={}\0", self.directory.display()))))
                && parent(*pid).is_some_and(|it| is_worker(&it))
        })
    }

    /// Kills the program, and returns whether it was running.
    fn kill_program(&self) -> bool {
        self.program()
            .is_some_and(|it| kill_process(it, Signal::KILL).is_ok())
    }

    /// Makes the program repeat steps 60 to 140, and waits for its end.
    #[track_caller]
    fn roll_back(mut self) -> Outcome {
        self.advance();
        self.kill_and_finish()
    }

    #[track_caller]
    fn kill_and_finish(mut self) -> Outcome {
        assert!(self.kill_program(), "{}", self.log());
        self.wait_for_log(RESTORED);
        self.sandbox.release(2);
        self.finish()
    }

    /// Stops the job with SIGTERM, after which it must be resumable.
    #[track_caller]
    fn preempt(self) {
        self.signal(Signal::TERM);
        self.finish().assert_fails(85, "");
    }

    /// Waits for the end of the script.
    #[track_caller]
    fn finish(mut self) -> Outcome {
        Outcome {
            code: self.wait(),
            output: self.output(),
            log: self.log(),
            files: read_tree(&TestPath(self.directory.clone())),
        }
    }
}

/// Everything that a script has produced.
struct Outcome {
    code: Option<i32>,
    output: Vec<u8>,
    log: String,
    /// The mode and the contents of each file.
    files: BTreeMap<PathBuf, (u32, Vec<u8>)>,
}

impl Outcome {
    fn text(&self) -> &str {
        std::str::from_utf8(&self.output).unwrap()
    }

    #[track_caller]
    fn assert_prints(&self, text: &str) {
        assert_eq!(self.text(), text, "{}", self.log);
    }

    /// Asserts that the standard error contains `text` if and only if that `is_expected`.
    #[track_caller]
    fn assert_logs(&self, text: &str, is_expected: bool) {
        assert_eq!(self.log.contains(text), is_expected, "{}", self.log);
    }

    /// Asserts that the exit code, the standard output and the files equal those of `native`.
    #[track_caller]
    fn assert_equals(&self, native: &Self) {
        let log = &self.log;
        assert_eq!(self.code, native.code, "{log}{}", native.log);
        let has_result = !native.output.is_empty() || !native.files.is_empty();
        assert!(has_result, "{}", native.log);
        let show =
            |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(4000)]).into_owned();
        assert!(
            self.output == native.output,
            "{}\ninstead of\n{}\n{log}",
            show(&self.output),
            show(&native.output)
        );
        let paths = self.files.keys().chain(native.files.keys());
        let different =
            Vec::from_iter(paths.filter(|it| self.files.get(*it) != native.files.get(*it)));
        assert!(different.is_empty(), "{different:?} differ: {log}");
    }

    #[track_caller]
    fn assert_fails(&self, code: i32, text: &str) {
        assert_eq!(self.code, Some(code), "{}", self.log);
        self.assert_logs(text, true);
    }
}

fn read_tree(root: &TestPath) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
    let (mut files, mut directories) = (BTreeMap::new(), vec![root.0.clone()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten() {
            let entry = entry.unwrap();
            let (path, metadata) = (entry.path(), entry.metadata().unwrap());
            let contents = metadata.is_file().then(|| fs::read(&path).unwrap());
            let contents = contents.unwrap_or_default();
            let name = path.strip_prefix(root).unwrap().to_owned();
            files.insert(name, (metadata.permissions().mode(), contents));
            directories.extend(metadata.is_dir().then_some(path));
        }
    }
    files
}
