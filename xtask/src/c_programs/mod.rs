//! Runs the C programs in `crates/frontends/capi/tests/programs` on stations, with and without
//! kills, and compares their output with that of a pthreads build of the same source.

mod jobs;
mod speed;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use crate::install_c;
use crate::shell::{profile_dir, run_checked, text_of};

/// A test program, its arguments, and the consistency models to test it under when stations do not
/// share host memory. `P` in an argument stands for the number of workers.
struct Program {
    name: &'static str,
    arguments: &'static str,
    /// Arguments for a run that lasts long enough to be hit by the kills.
    long_arguments: &'static str,
    models: &'static [&'static str],
}

const WEAK_AND_TSO: &[&str] = &["weak", "tso"];
/// Pseudo-model in which all stations use host-shared memory, the default on a single machine.
const HOST_SHARED: &str = "together";

/// Returns the `plurix run` flags that select `model`.
fn model_flags(model: &str) -> Vec<String> {
    match model {
        HOST_SHARED => Vec::new(),
        model => vec!["--no-shared-memory".to_owned(), format!("--model={model}")],
    }
}

const fn program(
    name: &'static str,
    arguments: &'static str,
    long_arguments: &'static str,
    models: &'static [&'static str],
) -> Program {
    Program {
        name,
        arguments,
        long_arguments,
        models,
    }
}

const PROGRAMS: [Program; 15] = [
    program("grid", "-pP -n200 -s50", "-pP -n200 -s4000", WEAK_AND_TSO),
    program("blocks", "-pP -n256", "-pP -n768", WEAK_AND_TSO),
    program("exchange", "P 128 5", "P 256 60", WEAK_AND_TSO),
    program("radix", "P 20000", "P 1500000", WEAK_AND_TSO),
    program("tree", "P 500 2", "P 1000 6", WEAK_AND_TSO),
    // The workers spin on each other's stores without a lock, which rules out the weak model.
    program("bodies", "P 1000 3", "P 5000 30", &["tso", "sequential"]),
    // Sequential consistency is omitted, because this program's pages would thrash for seconds.
    program("stars", "P 2000 3", "P 4000 20", &["tso"]),
    program("tasks", "P 7", "P 10", WEAK_AND_TSO),
    program("large", "P 3", "P 30", WEAK_AND_TSO),
    program("late", "P 40", "P 600", WEAK_AND_TSO),
    program("input", "P", "P other.txt", WEAK_AND_TSO),
    program("files", "P 50", "P 4000", WEAK_AND_TSO),
    program("offsets", "P 5", "P 400", WEAK_AND_TSO),
    program("chatter", "P 5", "P 200", WEAK_AND_TSO),
    program("sections", "P", "P", WEAK_AND_TSO),
];

/// Expected output of `accounts.c`.
const ACCOUNTS_OUTPUT: &str = "3 of 3 workers\n1600 in all accounts\n";
/// Expected output of `gone.c`.
const GONE_OUTPUT: &str = "0 letters found\n";
/// Expected output of `shapes.cc`.
const SHAPES_OUTPUT: &str = "\
thrown by the second
the first one, by a name that is long: 1497753000
the second: 1503746000
the third: 1500752000
";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only the named programs.
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Station counts to test, with one worker per station.
    #[arg(long, value_name = "N", default_values_t = [1, 2, 4])]
    stations: Vec<u32>,
    /// Skip the runs that kill processes.
    #[arg(long)]
    without_kills: bool,
    /// Benchmark release builds on two stations against two threads instead of testing. Use an idle
    /// machine.
    #[arg(long)]
    speed: bool,
    /// With --speed: disable host-shared memory, as if each station were on a separate machine.
    #[arg(long, requires = "speed")]
    no_shared_memory: bool,
    /// With --speed: number of repetitions.
    #[arg(long, value_name = "N", default_value_t = 5, requires = "speed")]
    rounds: u32,
}

impl Options {
    /// Returns whether `--only` is absent or names `program`.
    fn selects(&self, program: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == program)
    }
}

pub(crate) fn check(root: &Path, options: &Options) -> Result<()> {
    if !plurix_skip::require_program("m4", &["--version"]) {
        return Ok(());
    }
    let target = install_c::target_dir(root);
    let (directory, profile) = match options.speed {
        true => ("c-programs-speed", "release"),
        false => ("c-programs", "dev"),
    };
    let work_dir = target.join(directory);
    install_c::install(root, &install_c::Options::for_tests(&work_dir, profile))?;
    let harness = Harness {
        source: root.join("crates/frontends/capi/tests/programs"),
        plurix: target.join(profile_dir(profile)).join("plurix"),
        work_dir,
    };
    if options.speed {
        return speed::measure(&harness, options);
    }
    harness.write_input()?;
    let started = Instant::now();
    let mut runs = 0;
    for program in &PROGRAMS {
        if options.selects(program.name) {
            harness.build(program.name)?;
            runs += harness.run_all(program, options)?;
        }
    }
    if options.only.is_empty() {
        harness.run_api_program("cc", "accounts.c", ACCOUNTS_OUTPUT)?;
        harness.run_api_program("cc", "gone.c", GONE_OUTPUT)?;
        harness.run_api_program("c++", "shapes.cc", SHAPES_OUTPUT)?;
        for coherence in ["update", "invalidate"] {
            jobs::job_survives_restart(&harness, coherence)?;
        }
        if let Some(ledger) = harness.build_api_program("cc", "ledger.c")? {
            jobs::commits_survive_rollback(&harness, &ledger)?;
        }
        runs += 6;
    }
    ensure!(runs > 0, "no program matches --only");
    let seconds = started.elapsed().as_secs_f64();
    println!("{runs} runs produced the expected output in {seconds:.0} s");
    Ok(())
}

/// Builds and runs the test programs.
struct Harness {
    source: PathBuf,
    plurix: PathBuf,
    work_dir: PathBuf,
}

impl Harness {
    /// Writes the input files for the `input` program.
    fn write_input(&self) -> Result<()> {
        let values: Vec<String> = (0..2000)
            .map(|at| format!("{:.3}", f64::from(at * 37 % 1000) / 1e3))
            .collect();
        let text = format!("2000\n{}\n", values.join("\n"));
        fs::write(self.work_dir.join("values.txt"), text)?;
        fs::write(self.work_dir.join("parameters"), "values.txt 300\n")?;
        Ok(())
    }

    /// Compiles a program as `NAME.stations` for Plurix and as `NAME.threads` for pthreads.
    fn build(&self, name: &str) -> Result<()> {
        let source = self.source.join(name).with_extension("C");
        for (macros, variant) in [("c.m4", "stations"), ("pthreads.m4", "threads")] {
            let file = self.work_dir.join(format!("{name}.{variant}.c"));
            let mut m4 = Command::new("m4");
            m4.arg(self.work_dir.join("share/plurix").join(macros));
            m4.arg(&source).stdout(File::create(&file)?);
            run_checked(&mut m4, &format!("m4 {macros} {} failed", source.display()))?;
            let flags = match variant {
                "threads" => vec!["-pthread".to_owned()],
                _ => install_c::flags(&self.work_dir),
            };
            let compiled = Command::new("cc")
                // Align functions, because a short loop's alignment can change its run time by 40%.
                .args(["-O2", "-falign-functions=64", "-g", "-w", "-o"])
                .arg(self.work_dir.join(format!("{name}.{variant}")))
                .arg(&file)
                .args(flags)
                .arg("-lm")
                .status()?;
            ensure!(compiled.success(), "cannot compile {}", file.display());
        }
        Ok(())
    }

    /// Compiles a program that uses `plurix.h` directly. Returns `None` if `compiler` is not
    /// installed.
    fn build_api_program(&self, compiler: &str, file: &str) -> Result<Option<PathBuf>> {
        if !plurix_skip::require_program(compiler, &["--version"]) {
            return Ok(None);
        }
        let program = self.work_dir.join(file).with_extension("own");
        let compiled = Command::new(compiler)
            .args(["-O2", "-g", "-Wall", "-Wextra", "-Werror", "-o"])
            .args([&program, &self.source.join(file)])
            .args(install_c::flags(&self.work_dir))
            .status()?;
        ensure!(compiled.success(), "cannot compile {file}");
        Ok(Some(program))
    }

    /// Builds a program that uses `plurix.h`, runs it with one station kill, and checks its output.
    fn run_api_program(&self, compiler: &str, file: &str, expected: &str) -> Result<()> {
        let Some(program) = self.build_api_program(compiler, file)? else {
            return Ok(());
        };
        let run = Command::new(&self.plurix)
            .args(["run", "--timeout=60s", "--stations=3"])
            .args(["--checkpoint-interval=50ms", "--kill=2@150ms"])
            .arg(&program)
            .stdin(Stdio::null())
            .output()?;
        let [found, stderr] = text_of(&run);
        ensure!(
            found == expected,
            "unexpected output from {file}:\n{found}\n{stderr}"
        );
        println!("{file}, 3 stations");
        Ok(())
    }

    /// Runs `program` in every configuration that `options` selects. Returns the number of runs.
    fn run_all(&self, program: &Program, options: &Options) -> Result<u32> {
        let mut runs = 0;
        for &stations in &options.stations {
            runs += self.compare(program, stations, false)?;
            if !options.without_kills {
                runs += self.compare(program, stations, true)?;
            }
        }
        Ok(runs)
    }

    /// Runs `program` on `stations` stations under each of its models, and compares the output
    /// with that of the pthreads build. Returns the number of runs on stations.
    fn compare(&self, program: &Program, stations: u32, kills: bool) -> Result<u32> {
        let name = program.name;
        let (arguments, faults) = match kills {
            true => (program.long_arguments, "with kills"),
            false => (program.arguments, "without kills"),
        };
        let arguments = arguments.replace('P', &stations.to_string());
        let mut threads = Command::new(self.work_dir.join(format!("{name}.threads")));
        let expected = self.run(&mut threads, &arguments)?;
        let models = std::iter::once(&HOST_SHARED).chain(program.models);
        let mut configs: Vec<_> = models.map(|model| (*model, "update")).collect();
        configs.extend((stations == 2).then_some((HOST_SHARED, "invalidate")));
        for (model, coherence) in &configs {
            let started = Instant::now();
            let mut command = Command::new(&self.plurix);
            command
                .args(["run", "--timeout=60s", "--checkpoint-interval=100ms"])
                .args(model_flags(model))
                .arg(format!("--coherence={coherence}"))
                .arg(format!("--stations={stations}"));
            if kills {
                let second = format!("--kill={}@250ms", stations.min(2));
                command.args(["--kill=1@100ms", &second, "--kill=server@400ms"]);
            }
            command.arg(self.work_dir.join(format!("{name}.stations")));
            let found = self.run(&mut command, &arguments)?;
            let ([expected_stdout, _], [stdout, stderr]) = (text_of(&expected), text_of(&found));
            ensure!(
                found.stdout == expected.stdout && found.status.code() == expected.status.code(),
                "{name} {arguments} on {stations} stations ({model}, {coherence}, {faults}) \
                 differs from the pthreads run.\nthreads:\n{expected_stdout}\n\
                 stations ({}):\n{stdout}\n{stderr}",
                found.status
            );
            let failures = stderr.matches(" failed (").count();
            let seconds = started.elapsed().as_secs_f64();
            println!(
                "{name:9} {stations} stations, {model:10} {coherence:10} {failures} failures \
                 {seconds:5.2} s"
            );
        }
        Ok(configs.len() as u32)
    }

    /// Runs `command` in the work directory, with further space-separated `arguments` and the
    /// `parameters` file as standard input.
    fn run(&self, command: &mut Command, arguments: &str) -> Result<Output> {
        let input = File::open(self.work_dir.join("parameters"));
        command.stdin(input.context("cannot open the input file")?);
        command.args(arguments.split(' '));
        Ok(command.current_dir(&self.work_dir).output()?)
    }
}
