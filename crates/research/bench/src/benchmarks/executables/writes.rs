//! Standard tools that write much, or often. Whole commands are compared in alternating runs.
//!
//! Plurix runs with `--dir`, so it syncs the files and streams. Both times include a sync.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::usage::Usage;
use crate::measurement::{Measurement, Target, pair_rounds};
use crate::plurix_cli::find_executable;
use crate::timing::{Plan, seconds_of};

/// The name, the description, the size, the limits and the script of a workload. `$RUN` is
/// empty or starts Plurix. The size is a minimum value of `$N`, and the seconds that a native run
/// should take after scaling it up.
type Workload = (&'static str, &'static str, (u32, f64), Limits, &'static str);

/// The required ratio, if there is one, and the goal.
type Limits = (Option<f64>, f64);

const FILES: Limits = (Some(3.0), 1.3);

#[rustfmt::skip]
const WORKLOADS: [Workload; 8] = [
    ("stdout", "`seq` prints $N lines to a file", (50_000_000, 6.0), FILES, "$RUN seq $N >out"),
    ("stdin", "$N MB are piped into `md5sum`", (500, 6.0), FILES, "yes | head -c ${N}MB | $RUN md5sum"),
    ("file", "`awk` writes $N lines to a new file", (3_000_000, 6.0), FILES,
     r#"$RUN awk "BEGIN { while (i++ < $N) print i, i, i >\"out\" }""#),
    ("append", "Python appends and flushes $N lines", (500_000, 6.0), FILES,
     r#"$RUN python3 -c "f = open('out', 'a'); [print(i, file=f, flush=True) for i in range($N)]""#),
    ("overwrite", "$N MiB are overwritten six times", (512, 6.0), FILES,
     r#"$RUN python3 -c "import os; f = os.open('old', os.O_RDWR); b = os.urandom(1 << 16)
for i in range(96 * $N): os.pwrite(f, b, i % (16 * $N) << 16)""#),
    ("scratch", "a new file of 256 MiB receives $N MiB, across several checkpoints", (4096, 6.0), FILES,
     r#"$RUN python3 -c "import os; f = os.open('out', os.O_RDWR | os.O_CREAT); b = os.urandom(1 << 16)
for i in range(16 * $N): os.pwrite(f, b, i % 4096 << 16)""#),
    ("tar", "`tar` extracts $N small files, 100 per directory", (20_000, 6.0), FILES, "$RUN tar xf old"),
    ("sqlite", "$N SQLite transactions without syncs", (20_000, 6.0), FILES,
     r#"$RUN python3 -c "import sqlite3; run = sqlite3.connect('db', isolation_level=None).execute
run('pragma synchronous=off'); run('create table t(x)')
for i in range($N): run('insert into t values (?)', [i])""#),
];

/// Jobs with many processes or threads.
#[rustfmt::skip]
const JOBS: [Workload; 4] = [
    ("make", "`make -j2` compiles $N C files", (40, 15.0), (Some(1.15), 1.03), "$RUN make -j2 CFLAGS=-O2"),
    ("bwa", "`bwa mem` pipes $N reads into `samtools sort`", (60_000, 30.0), (None, 1.03),
     "$RUN sh -c 'bwa mem -t2 genome reads | samtools sort -o out'"),
    ("pipelines", "a shell loop runs $N short pipelines", (500, 4.0), (Some(1.5), 1.1),
     r#"$RUN bash -c "for i in \$(seq $N); do echo \$i | tr 1 2 >>out; done""#),
    ("threads", "Python starts and joins $N threads", (20_000, 2.0), (Some(1.5), 1.1),
     r#"$RUN python3 -c "import threading
for i in range($N): t = threading.Thread(target=int); t.start(); t.join()""#),
];

/// Creates the input of workload `$NAME`.
const SETUP: &str = r#"case $NAME in
    overwrite) yes old | head -c ${N}M >old;;
    tar) python3 -c "import io, tarfile; old = tarfile.open('old', 'w', format=tarfile.GNU_FORMAT)
for i in range($N): it = tarfile.TarInfo(f'd/{i // 100}/{i}'); it.size = 800; old.addfile(it, io.BytesIO(b'x' * 800))
old.close()";;
    make) for i in $(seq $N); do
            printf '#include <%s.h>\n' math pthread stdio stdlib string unistd >$i.c
            seq 40 | sed "s/.*/int f${i}_&(int n, int s) { while (n--) s += rand() % &; return s; }/" >>$i.c
        done
        printf 'all.a: $(patsubst %%.c,%%.o,$(wildcard *.c))\n\tar rc $@ $^\n' >Makefile;;
    bwa) python3 -c "import random; random.seed(1); g = ''.join(random.choices('ACGT', k=1000000))
print('>g', g, sep='\n', file=open('genome', 'w'))
for i in range($N): at = random.randrange(999000); print(f'>{i}\n' + g[at:at + 250].replace('ACG', 'AG'))" >reads
        bwa index genome;;
esac"#;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let measure = |it| compare(plan, "executable-writes", it, plan.required_pairs);
    WORKLOADS.into_iter().map(measure).collect()
}

/// Omits the jobs whose programs are not installed.
pub(crate) fn run_jobs(plan: &Plan) -> Result<Vec<Measurement>> {
    let exists = |name| Command::new(name).arg("--version").output().is_ok();
    let is_installed = |workload: &Workload| match workload.0 {
        "make" => exists("make"),
        "bwa" => exists("bwa") && exists("samtools"),
        _ => true,
    };
    let measure = |it @ (_, _, (_, seconds), (required, _), _): Workload| {
        let pairs = required.map_or(plan.required_pairs, |_| plan.pairs_for(seconds));
        compare(plan, "executable-jobs", it, pairs)
    };
    JOBS.into_iter().filter(is_installed).map(measure).collect()
}

/// Measures one run in a new directory, with `prefix` as `$RUN`.
fn time((name, .., script): Workload, size: u32, prefix: &str) -> Result<Usage> {
    let (directory, size) = (tempfile::tempdir()?, size.to_string());
    let shell = |script| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&directory);
        command.envs([("NAME", name), ("N", &size), ("RUN", prefix)]);
        let (mut usage, _) = Usage::measure(&mut command).context(name)?;
        let opened = fs::File::open(&directory)?;
        usage.wall += seconds_of(|| rustix::fs::syncfs(opened))?;
        Ok(usage)
    };
    let plurix = fs::canonicalize(find_executable()?)?;
    std::os::unix::fs::symlink(plurix, directory.path().join("plurix"))?;
    shell(SETUP)?;
    shell(script)
}

fn compare(plan: &Plan, group: &str, workload: Workload, pairs: usize) -> Result<Measurement> {
    let (name, description, (sample, seconds), (required, goal), _) = workload;
    let size = match plan.scale.choose(true, false, false) {
        true => sample / 40,
        false => {
            let factor = seconds / time(workload, sample, "")?.wall;
            (f64::from(sample) * factor.max(1.0)) as u32
        }
    };
    let (mut usages, mut native_times) = (Vec::new(), Vec::new());
    for _ in 0..pairs {
        usages.push(time(workload, size, "./plurix run --dir job")?);
        native_times.push(time(workload, size, "")?.wall);
    }
    let times = Vec::from_iter(usages.iter().map(|it| it.wall));
    let rounds = pair_rounds(&times, &native_times);
    let description = description.replace("$N", &size.to_string());
    let description = format!("{description}, with `--dir`; {}", Usage::describe(&usages));
    let name = format!("{group}-{name}");
    Ok(
        Measurement::with_baseline(name, description, "s", "native and `sync`", &rounds)
            .requirement(required.map_or(Target::None, Target::RatioAtMost))
            .goal(Target::RatioAtMost(goal)),
    )
}
