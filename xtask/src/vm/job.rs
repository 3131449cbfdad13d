//! Drives a job in a guest by its progress, and compares its result with that of a native run.
//!
//! The test programs have two hold points (see `steps.h`). No checkpoint is taken between them, so
//! a failure at the second point rolls back a known amount of work.

use anyhow::{Context as _, Result, ensure};

use super::guest::{Guest, wait_until};

/// A program under `plurix run`, which any guest that sees its directory can continue.
pub(super) struct Job {
    /// Holds the working directories `work` and `native`, and `state`, `log` and `exit`.
    dir: String,
    program: &'static str,
    options: &'static str,
    /// The command that starts `plurix`, such as that of a container runtime.
    wrapper: &'static str,
}

impl Job {
    /// Starts `program` under Plurix, in a new directory in `parent`.
    pub(super) fn start(guest: &Guest, parent: &str, program: &'static str) -> Result<Self> {
        Self::start_with(guest, parent, ["", "--checkpoint-interval 4s"], program)
    }

    /// Like [`start`](Self::start), with a `wrapper` in front of `plurix run`, and its `options`.
    pub(super) fn start_with(
        guest: &Guest,
        parent: &str,
        [wrapper, options]: [&'static str; 2],
        program: &'static str,
    ) -> Result<Self> {
        let dir = guest.run(&format!("mktemp -d -p {parent}"))?;
        let job = Self {
            dir,
            program,
            options,
            wrapper,
        };
        job.run(guest, "mkdir native work; sync . ..")?;
        job.resume(guest)?;
        Ok(job)
    }

    /// Repeats the job's command in the background.
    pub(super) fn resume(&self, guest: &Guest) -> Result<()> {
        let (dir, program) = (&self.dir, self.program);
        let (wrapper, options) = (self.wrapper, self.options);
        let run = guest.plurix_run();
        let script = format!(
            "rm -f exit; cd work; set +e
            (STEPS_CONTROL={dir} {wrapper} {run} --dir ../state {options} {program}
                echo $? >../exit) >>../output 2>>../log &"
        );
        self.run(guest, &script).map(drop)
    }

    /// Runs `script` in the job's directory. An error includes Plurix's messages.
    pub(super) fn run(&self, guest: &Guest, script: &str) -> Result<String> {
        let output = guest.run(&format!("cd {}; {script}", self.dir));
        output.with_context(|| self.log(guest))
    }

    /// Waits until the shell command `condition` succeeds. Fails if the job ends before that.
    pub(super) fn wait_for(&self, guest: &Guest, condition: &str) -> Result<()> {
        let script = format!(
            "cd {}; code=$(cat exit 2>/dev/null || :)
            if {{ {condition}; }} &>/dev/null; then echo yes; else test -z \"$code\"; fi",
            self.dir
        );
        wait_until(condition, || Ok(guest.run(&script)? == "yes")).with_context(|| self.log(guest))
    }

    /// Takes the program to its second hold point, with its last checkpoint at the first. From then
    /// on, the program fails if it starts over.
    pub(super) fn advance(&self, guest: &Guest) -> Result<()> {
        self.wait_for(guest, "grep 'point 1' log")?;
        self.wait_for_checkpoint(guest)?;
        self.run(guest, "touch started 1; sync started 1 .")?;
        self.wait_for(guest, "grep 'point 2' log")
    }

    /// Waits until a checkpoint that starts after this call has committed.
    pub(super) fn wait_for_checkpoint(&self, guest: &Guest) -> Result<()> {
        // The third part of a shard's name is the number of its checkpoint. The first new shard may
        // be in progress now, and the third shows that the second has committed.
        let latest = r"$(find state -name '*.shard' -printf '%f\n' 2>/dev/null |
            awk -F- '$3 + 0 > n { n = $3 + 0 } END { print n + 0 }')";
        let target = self.run(guest, &format!("echo $(({latest} + 3))"))?;
        self.wait_for(guest, &format!("test {latest} -ge {target}"))
    }

    /// Kills the program at its second hold point, and checks the result.
    pub(super) fn roll_back(&self, guest: &Guest) -> Result<()> {
        self.advance(guest)?;
        self.run(guest, &format!("set -- {}; killall -KILL $1", self.program))?;
        self.finish(guest)
    }

    /// Waits for the job's end, and compares its exit code, output and files with a native run.
    pub(super) fn finish(&self, guest: &Guest) -> Result<()> {
        self.run(guest, "touch 2")?;
        self.wait_for(guest, "test -s exit")?;
        let native = format!("cd native; set +e; {} >../expected", self.program);
        self.run(guest, &format!("{native}; echo $? | diff - ../exit"))?;
        let compare = r"
            list() { (cd $1; find . -printf '%p %M %l\n' -type f -exec cksum {} + | sort); }
            diff expected output; diff <(list native) <(list work)";
        self.run(guest, compare)?;
        let log = self.log(guest);
        ensure!(log.contains("restored the program"), "no restore; {log}");
        Ok(())
    }

    fn log(&self, guest: &Guest) -> String {
        let log = guest.run(&format!("cat {}/log", self.dir));
        let log = log.unwrap_or_else(|error| error.to_string());
        format!("the job `{}` printed:\n{log}\n", self.program)
    }
}
