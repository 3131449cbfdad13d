//! Standard tools that write much, or often. Whole commands are compared in alternating runs.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::measurement::{Measurement, Target};
use crate::plurix_cli::find_executable;
use crate::timing::Plan;

/// The name, the description, `$N`, the target ratio and the script of each workload. `$RUN` is
/// empty or starts Plurix.
#[rustfmt::skip]
const WORKLOADS: [(&str, &str, u32, f64, &str); 7] = [
    ("stdout", "`seq` prints $N lines to a file", 150_000_000, 1.05, "$RUN seq $N >out"),
    ("stdin", "$N MB are piped into `md5sum`", 2400, 1.1, "yes | head -c ${N}MB | $RUN md5sum"),
    ("file", "`awk` writes $N lines to a new file", 20_000_000, 1.03,
     r#"$RUN awk "BEGIN { while (i++ < $N) print i, i, i >\"out\" }""#),
    ("append", "Python appends and flushes $N lines", 1_000_000, 1.1,
     r#"$RUN python3 -c "f = open('out', 'a'); [print(i, file=f, flush=True) for i in range($N)]""#),
    ("overwrite", "$N MiB are overwritten six times", 1024, 1.2,
     r#"$RUN python3 -c "import os; f = os.open('old', os.O_RDWR); b = os.urandom(1 << 16)
for i in range(96 * $N): os.pwrite(f, b, i % (16 * $N) << 16)""#),
    ("tar", "`tar` extracts $N small files", 44_000, 1.3, "$RUN tar xf old"),
    ("sqlite", "$N SQLite transactions without syncs", 30_000, 1.3,
     r#"$RUN python3 -c "import sqlite3; run = sqlite3.connect('db', isolation_level=None).execute
run('pragma synchronous=off'); run('create table t(x)')
for i in range($N): run('insert into t values (?)', [i])""#),
];

/// Creates the input of workload `$NAME`.
const SETUP: &str = r#"case $NAME in
    overwrite) head -c ${N}M /dev/urandom >old;;
    tar) mkdir d; seq ${N}00 | split -a5 -l100 - d/; tar cf old d; rm -r d;;
esac"#;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let plurix = fs::canonicalize(find_executable()?)?;
    let measure = |(name, description, size, target, script): (&str, &str, u32, f64, &str)| {
        let size = (size / plan.scale.choose(600, 1, 1)).to_string();
        let shell = |directory: &Path, script, prefix| {
            let (start, mut command) = (Instant::now(), Command::new("sh"));
            command.args(["-ec", script]).current_dir(directory);
            command.envs([("NAME", name), ("N", &size), ("RUN", prefix)]);
            let output = command.stdin(Stdio::null()).output()?;
            ensure!(
                output.status.success(),
                "{name}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            Ok(start.elapsed().as_secs_f64())
        };
        let time = |prefix| {
            let directory = tempfile::tempdir()?;
            std::os::unix::fs::symlink(&plurix, directory.path().join("plurix"))?;
            shell(directory.path(), SETUP, "")?;
            shell(directory.path(), script, prefix)
        };
        let rounds =
            (0..plan.scale.choose(1, 3, 5)).map(|_| Ok((time("./plurix run")?, time("")?)));
        let rounds = rounds.collect::<Result<Vec<_>>>()?;
        let (name, description) = (
            format!("native-writes-{name}"),
            description.replace("$N", &size),
        );
        let result = Measurement::with_baseline(name, description, "s", "native", &rounds);
        Ok(result.target(Target::RatioAtMost(target)))
    };
    WORKLOADS.into_iter().map(measure).collect()
}
