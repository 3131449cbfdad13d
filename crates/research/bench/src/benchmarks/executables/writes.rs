//! Standard tools that write much, or often. Whole commands are compared in alternating runs.
//!
//! Plurix runs with `--dir`, so it syncs the files and streams. Both times include a sync.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::measurement::{Measurement, Target};
use crate::plurix_cli::find_executable;
use crate::timing::{Plan, repeat};

/// The name, the description, the size, the target ratio and the script of a workload. `$RUN` is
/// empty or starts Plurix. The size is a sample value of `$N`, and the seconds that a native run
/// should take after scaling it.
type Workload = (&'static str, &'static str, (u32, f64), f64, &'static str);

#[rustfmt::skip]
const WORKLOADS: [Workload; 8] = [
    ("stdout", "`seq` prints $N lines to a file", (50_000_000, 6.0), 1.3, "$RUN seq $N >out"),
    ("stdin", "$N MB are piped into `md5sum`", (500, 6.0), 1.3, "yes | head -c ${N}MB | $RUN md5sum"),
    ("file", "`awk` writes $N lines to a new file", (3_000_000, 6.0), 1.3,
     r#"$RUN awk "BEGIN { while (i++ < $N) print i, i, i >\"out\" }""#),
    ("append", "Python appends and flushes $N lines", (500_000, 6.0), 1.3,
     r#"$RUN python3 -c "f = open('out', 'a'); [print(i, file=f, flush=True) for i in range($N)]""#),
    ("overwrite", "$N MiB are overwritten six times", (512, 6.0), 1.3,
     r#"$RUN python3 -c "import os; f = os.open('old', os.O_RDWR); b = os.urandom(1 << 16)
for i in range(96 * $N): os.pwrite(f, b, i % (16 * $N) << 16)""#),
    ("scratch", "a new file of 256 MiB receives $N MiB, across several checkpoints", (4096, 6.0), 1.3,
     r#"$RUN python3 -c "import os; f = os.open('out', os.O_RDWR | os.O_CREAT); b = os.urandom(1 << 16)
for i in range(16 * $N): os.pwrite(f, b, i % 4096 << 16)""#),
    ("tar", "`tar` extracts $N small files, 100 per directory", (20_000, 6.0), 1.3, "$RUN tar xf old"),
    ("sqlite", "$N SQLite transactions without syncs", (20_000, 6.0), 1.3,
     r#"$RUN python3 -c "import sqlite3; run = sqlite3.connect('db', isolation_level=None).execute
run('pragma synchronous=off'); run('create table t(x)')
for i in range($N): run('insert into t values (?)', [i])""#),
];

/// Process trees that occupy two cores.
#[rustfmt::skip]
const JOBS: [Workload; 2] = [
    ("make", "`make -j2` compiles $N C files", (40, 65.0), 1.03, "$RUN make -j2 CFLAGS=-O2"),
    ("bwa", "`bwa mem` pipes $N reads into `samtools sort`", (60_000, 65.0), 1.03,
     "$RUN sh -c 'bwa mem -t2 genome reads | samtools sort -o out'"),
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
    let measure = |it| compare(plan, "executable-writes", it);
    WORKLOADS.into_iter().map(measure).collect()
}

/// Omits the jobs whose programs are not installed.
pub(crate) fn run_jobs(plan: &Plan) -> Result<Vec<Measurement>> {
    let exists = |name| Command::new(name).arg("--version").output().is_ok();
    let is_installed = |it: &Workload| exists(it.0) && (it.0 != "bwa" || exists("samtools"));
    let measure = |it| compare(plan, "executable-jobs", it);
    JOBS.into_iter().filter(is_installed).map(measure).collect()
}

/// Returns the seconds that one run takes in a new directory, with `prefix` as `$RUN`.
fn time((name, .., script): Workload, size: u32, prefix: &str) -> Result<f64> {
    let (directory, size) = (tempfile::tempdir()?, size.to_string());
    let shell = |script| {
        let (start, mut command) = (Instant::now(), Command::new("sh"));
        command.args(["-ec", script]).current_dir(&directory);
        command.envs([("NAME", name), ("N", &size), ("RUN", prefix)]);
        let output = command.stdin(Stdio::null()).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{name}: {errors}");
        rustix::fs::syncfs(fs::File::open(&directory)?)?;
        Ok(start.elapsed().as_secs_f64())
    };
    let plurix = fs::canonicalize(find_executable()?)?;
    std::os::unix::fs::symlink(plurix, directory.path().join("plurix"))?;
    shell(SETUP)?;
    shell(script)
}

fn compare(plan: &Plan, group: &str, workload: Workload) -> Result<Measurement> {
    let (name, description, (sample, seconds), target, _) = workload;
    let size = match plan.scale.choose(true, false, false) {
        true => sample / 40,
        false => (f64::from(sample) * seconds / time(workload, sample, "")?) as u32,
    };
    let time = |prefix| time(workload, size, prefix);
    let count = plan.scale.choose(1, 3, 5);
    let rounds = repeat(count, || Ok((time("./plurix run --dir job")?, time("")?)))?;
    let description = description.replace("$N", &size.to_string()) + ", with `--dir`";
    let name = format!("{group}-{name}");
    let result = Measurement::with_baseline(name, description, "s", "native and `sync`", &rounds);
    Ok(result.target(Target::RatioAtMost(target)))
}
