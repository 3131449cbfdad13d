//! Drives a job by its progress, and compares its result with that of a native run.
//!
//! The test programs have two hold points (see `steps.h`). No checkpoint is taken between them, so
//! a failure at the second point rolls back a known amount of work.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

/// The directory of `steps.h`, and of the programs that the end-to-end tests also use.
pub(crate) const TEST_PROGRAMS: &str = "crates/cli/tests/executables/programs";
/// Compiler arguments with which those programs work with any of the tested C libraries.
pub(crate) const COMPATIBILITY: [&str; 2] = ["-include", "xtask/libc/compatibility.h"];

/// Deadline for a boot, a script or a condition. It allows for emulation on a busy host.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1200);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs scripts in a guest or on the host, with `plurix` and the test programs in `PATH`.
pub(crate) trait Shell {
    /// Returns the command `plurix run`, with a longer failure timeout if the machine needs it.
    fn plurix_run(&self) -> &'static str;

    /// Runs a `bash -e` script without privileges, and returns its output if it succeeds.
    fn run(&self, script: &str) -> Result<String>;
}

/// A program under `plurix run`, which any host that sees its directory can continue.
pub(crate) struct Job {
    /// Holds the working directories `work` and `native`, and `state`, `log` and `exit`.
    dir: String,
    program: &'static str,
    options: &'static str,
    /// The command that starts `plurix`, such as that of a container runtime.
    wrapper: &'static str,
}

impl Job {
    /// Starts `program` under Plurix, in a new directory in `parent`.
    pub(crate) fn start(shell: &impl Shell, parent: &str, program: &'static str) -> Result<Self> {
        Self::start_with(shell, parent, ["", "--checkpoint-interval 4s"], program)
    }

    /// Like [`start`](Self::start), with a `wrapper` in front of `plurix run`, and its `options`.
    pub(crate) fn start_with(
        shell: &impl Shell,
        parent: &str,
        [wrapper, options]: [&'static str; 2],
        program: &'static str,
    ) -> Result<Self> {
        let dir = shell.run(&format!("mktemp -d -p {parent}"))?;
        let job = Self {
            dir,
            program,
            options,
            wrapper,
        };
        job.run(shell, "mkdir native work; sync . ..")?;
        job.resume(shell)?;
        Ok(job)
    }

    /// Repeats the job's command in the background.
    pub(crate) fn resume(&self, shell: &impl Shell) -> Result<()> {
        let (dir, program) = (&self.dir, self.program);
        let (wrapper, options) = (self.wrapper, self.options);
        let run = shell.plurix_run();
        let script = format!(
            "rm -f exit; cd work; set +e
            (STEPS_CONTROL={dir} {wrapper} {run} --dir ../state {options} {program}
                echo $? >../exit) >>../output 2>>../log &"
        );
        self.run(shell, &script).map(drop)
    }

    /// Runs `script` in the job's directory. An error includes Plurix's messages.
    pub(crate) fn run(&self, shell: &impl Shell, script: &str) -> Result<String> {
        let output = shell.run(&format!("cd {}; {script}", self.dir));
        output.with_context(|| self.log(shell))
    }

    /// Waits until the shell command `condition` succeeds. Fails if the job ends before that.
    pub(crate) fn wait_for(&self, shell: &impl Shell, condition: &str) -> Result<()> {
        let script = format!(
            "cd {}; code=$(cat exit 2>/dev/null || :)
            if {{ {condition}; }} &>/dev/null; then echo yes; else test -z \"$code\"; fi",
            self.dir
        );
        wait_until(condition, || Ok(shell.run(&script)? == "yes")).with_context(|| self.log(shell))
    }

    /// Takes the program to its second hold point, with its last checkpoint at the first. From then
    /// on, the program fails if it starts over.
    pub(crate) fn advance(&self, shell: &impl Shell) -> Result<()> {
        self.wait_for(shell, "grep 'point 1' log")?;
        self.wait_for_checkpoint(shell)?;
        self.run(shell, "touch started 1; sync started 1 .")?;
        self.wait_for(shell, "grep 'point 2' log")
    }

    /// Waits until a checkpoint that starts after this call has committed.
    pub(crate) fn wait_for_checkpoint(&self, shell: &impl Shell) -> Result<()> {
        // The third part of a shard's name is the number of its checkpoint. The first new shard may
        // be in progress now, and the third shows that the second has committed.
        let latest = r"$(find state -name '*.shard' -printf '%f\n' 2>/dev/null |
            awk -F- '$3 + 0 > n { n = $3 + 0 } END { print n + 0 }')";
        let target = self.run(shell, &format!("echo $(({latest} + 3))"))?;
        self.wait_for(shell, &format!("test {latest} -ge {target}"))
    }

    /// Kills the program at its second hold point, and checks the result.
    pub(crate) fn roll_back(&self, shell: &impl Shell) -> Result<()> {
        self.advance(shell)?;
        self.kill(shell)?;
        self.finish(shell)
    }

    /// Like [`roll_back`](Self::roll_back), and checks that the program uses the C library `libc`,
    /// and that Plurix has patched that library for its fast path.
    pub(crate) fn roll_back_with_libc(&self, shell: &impl Shell, libc: &str) -> Result<()> {
        self.advance(shell)?;
        // The program maps the job's own copy of the library, so the first page identifies it.
        // A page of code becomes anonymous when it is patched.
        let script = format!(
            r"cd /proc/{}; awk '$3 ~ /^0+$/ && $5 {{ print $1, $5 }}' maps |
            while read -r range inode; do
                dd if=mem bs=4096 skip=$((0x${{range%-*}} / 4096)) count=1 status=none |
                    cmp -s -n 4096 - {libc} || continue
                awk -v inode=$inode '$1 ~ /-/ {{ is_code = $2 ~ /x/ && $5 == inode }}
                    is_code && /^Anonymous/ {{ print $2 }}' smaps
            done",
            self.pid(shell)?
        );
        let patched_kib = self.run(shell, &script)?;
        ensure!(!patched_kib.is_empty(), "the program does not map {libc}");
        let is_patched = patched_kib.lines().any(|it| it != "0");
        ensure!(is_patched, "Plurix has not patched {libc}");
        self.kill(shell)?;
        self.finish(shell)
    }

    fn kill(&self, shell: &impl Shell) -> Result<()> {
        let script = format!("kill -KILL {}", self.pid(shell)?);
        self.run(shell, &script).map(drop)
    }

    /// Returns the id of the program's process. On the host, others may have the same name.
    fn pid(&self, shell: &impl Shell) -> Result<String> {
        let script = format!(
            "set -- {}; for pid in $(grep -slx $1 /proc/[0-9]*/comm | cut -d/ -f3); do
                if [[ /proc/$pid/cwd -ef work ]]; then echo $pid; exit; fi
            done; exit 1",
            self.program
        );
        self.run(shell, &script)
    }

    /// Waits for the job's end, and compares its exit code, output and files with a native run.
    pub(crate) fn finish(&self, shell: &impl Shell) -> Result<()> {
        self.run(shell, "touch 2")?;
        self.wait_for(shell, "test -s exit")?;
        self.run_natively(shell)?;
        self.compare(shell)
    }

    /// Runs the program without Plurix, and stores its result in the job's directory.
    pub(crate) fn run_natively(&self, shell: &impl Shell) -> Result<()> {
        let native = format!("cd native; set +e; {} >../expected", self.program);
        self.run(shell, &format!("{native}; echo $? >../expected-exit"))
            .map(drop)
    }

    /// Compares the finished job with its native run, and checks that it has been restored.
    pub(crate) fn compare(&self, shell: &impl Shell) -> Result<()> {
        // A program that fails in both runs tests nothing. `process.c` exits with 7 on success.
        self.run(shell, "diff expected-exit exit; grep -x '[07]' exit")?;
        // After a restore, a job that exits with another code than 0 keeps its hidden files.
        let compare = r"
            grep -x 0 exit || rm -rf work/.plurix-*
            list() { (cd $1; find . -printf '%p %M %l\n' -type f -exec cksum {} + | sort); }
            diff expected output; diff <(list native) <(list work)";
        self.run(shell, compare)?;
        let log = self.log(shell);
        ensure!(log.contains("restored the program"), "no restore; {log}");
        Ok(())
    }

    fn log(&self, shell: &impl Shell) -> String {
        let log = shell.run(&format!("cat {}/log", self.dir));
        let log = log.unwrap_or_else(|error| error.to_string());
        format!("the job `{}` printed:\n{log}\n", self.program)
    }
}

/// Polls `condition` until it holds. `what` is phrased to follow "waiting for".
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !condition()? {
        ensure!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        // Back off, because each poll takes processor time from an emulated guest.
        std::thread::sleep((start.elapsed() / 4).clamp(POLL_INTERVAL, 8 * POLL_INTERVAL));
    }
    Ok(())
}
