//! Runs the C programs in `crates/frontends/capi/tests/programs` on stations, with and without
//! kills, and compares their output with that of a pthreads build of the same source.

mod jobs;
mod speed;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};

use crate::install_c;

/// A test program, its arguments, and the consistency models to test it under when stations do not
/// share host memory. `P` in an argument stands for the number of workers.
struct Program {
    name: &'static str,
    arguments: &'static [&'static str],
    /// Arguments for a run that lasts long enough to be hit by the kills.
    long_arguments: &'static [&'static str],
    models: &'static [&'static str],
}

/// The configuration of one run.
struct RunConfig<'w> {
    model: &'w str,
    coherence: &'w str,
    stations: u32,
    kills: bool,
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

const PROGRAMS: [Program; 15] = [
    Program {
        name: "grid",
        arguments: &["-pP", "-n200", "-s50"],
        long_arguments: &["-pP", "-n200", "-s4000"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "blocks",
        arguments: &["-pP", "-n256"],
        long_arguments: &["-pP", "-n768"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "exchange",
        arguments: &["P", "128", "5"],
        long_arguments: &["P", "256", "60"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "radix",
        arguments: &["P", "20000"],
        long_arguments: &["P", "1500000"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "tree",
        arguments: &["P", "500", "2"],
        long_arguments: &["P", "1000", "6"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "bodies",
        arguments: &["P", "1000", "3"],
        long_arguments: &["P", "5000", "30"],
        // The workers spin on each other's stores without a lock, which rules out the weak model.
        models: &["tso", "sequential"],
    },
    Program {
        name: "stars",
        arguments: &["P", "2000", "3"],
        long_arguments: &["P", "4000", "20"],
        // Under sequential consistency, its pages thrash for many seconds.
        models: &["tso"],
    },
    Program {
        name: "tasks",
        arguments: &["P", "7"],
        long_arguments: &["P", "10"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "large",
        arguments: &["P", "3"],
        long_arguments: &["P", "30"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "late",
        arguments: &["P", "40"],
        long_arguments: &["P", "600"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "input",
        arguments: &["P"],
        long_arguments: &["P", "other.txt"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "files",
        arguments: &["P", "50"],
        long_arguments: &["P", "4000"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "offsets",
        arguments: &["P", "5"],
        long_arguments: &["P", "400"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "chatter",
        arguments: &["P", "5"],
        long_arguments: &["P", "200"],
        models: WEAK_AND_TSO,
    },
    Program {
        name: "sections",
        arguments: &["P"],
        long_arguments: &["P"],
        models: WEAK_AND_TSO,
    },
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

pub(crate) fn check(root: &Path, options: &Options) -> Result<()> {
    if !plurix_skip::require_program("m4", &["--version"]) {
        return Ok(());
    }
    let target = install_c::target_dir(root);
    let source = root.join("crates/frontends/capi/tests/programs");
    if options.speed {
        let work_dir = target.join("c-programs-speed");
        install_c::install(root, &install_c::Options::optimized(&work_dir))?;
        let harness = Harness {
            source,
            plurix: target.join("release/plurix"),
            work_dir,
        };
        return speed::measure(&harness, options);
    }
    let work_dir = target.join("c-programs");
    install_c::install(root, &install_c::Options::with_assertions(&work_dir))?;
    let harness = Harness {
        source,
        plurix: target.join("debug/plurix"),
        work_dir,
    };
    harness.write_input()?;
    let started = Instant::now();
    let mut runs = 0;
    for program in &PROGRAMS {
        if options.only.is_empty() || options.only.iter().any(|name| name == program.name) {
            harness.build(program.name)?;
            runs += harness.run_all(program, options)?;
        }
    }
    if options.only.is_empty() {
        harness.run_api_program("cc", "accounts.c", ACCOUNTS_OUTPUT)?;
        harness.run_api_program("cc", "gone.c", GONE_OUTPUT)?;
        harness.run_api_program("c++", "shapes.cc", SHAPES_OUTPUT)?;
        for coherence in ["update", "invalidate"] {
            jobs::job_survives_restart(&harness.plurix, &harness.work_dir, coherence)?;
        }
        if let Some(ledger) = harness.build_api_program("cc", "ledger.c")? {
            jobs::commits_survive_rollback(&harness.plurix, &harness.work_dir, &ledger)?;
        }
        runs += 6;
    }
    ensure!(runs > 0, "no program matches --only");
    println!(
        "{runs} runs produced the expected output in {:.0} s",
        started.elapsed().as_secs_f64()
    );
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
        fs::write(
            self.work_dir.join("values.txt"),
            format!("2000\n{}\n", values.join("\n")),
        )?;
        fs::write(self.work_dir.join("parameters"), "values.txt 300\n")?;
        Ok(())
    }

    /// Compiles a program as `NAME.stations` for Plurix and as `NAME.run_on_threads` for pthreads.
    fn build(&self, name: &str) -> Result<()> {
        let source = self.source.join(name).with_extension("C");
        for (macros, variant) in [("c.m4", "stations"), ("pthreads.m4", "threads")] {
            let expanded = Command::new("m4")
                .arg(self.work_dir.join("share/plurix").join(macros))
                .arg(&source)
                .output()?;
            ensure!(
                expanded.status.success(),
                "m4 {macros} {} failed",
                source.display()
            );
            let file = self.work_dir.join(format!("{name}.{variant}.c"));
            fs::write(&file, expanded.stdout)?;
            let flags = match variant {
                "threads" => vec!["-pthread".to_owned()],
                _ => install_c::flags(&self.work_dir),
            };
            let compiled = Command::new("cc")
                // The alignment of a short loop can change its run time by up to 40%.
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
        let found = String::from_utf8_lossy(&run.stdout);
        let stderr = String::from_utf8_lossy(&run.stderr);
        ensure!(
            found == expected,
            "unexpected output from {file}:\n{found}\n{stderr}"
        );
        println!("{file}, 3 stations");
        Ok(())
    }

    fn run_all(&self, program: &Program, options: &Options) -> Result<u32> {
        let mut runs = 0;
        for &stations in &options.stations {
            for kills in [false, true] {
                if kills && options.without_kills {
                    continue;
                }
                let arguments = match kills {
                    true => program.long_arguments,
                    false => program.arguments,
                };
                let arguments: Vec<String> = arguments
                    .iter()
                    .map(|word| word.replace('P', &stations.to_string()))
                    .collect();
                let expected = self.run_on_threads(program.name, &arguments)?;
                let models = std::iter::once(&HOST_SHARED).chain(program.models);
                let models = models.map(|model| (*model, "update"));
                let invalidate = (stations == 2).then_some((HOST_SHARED, "invalidate"));
                for (model, coherence) in models.chain(invalidate) {
                    let started = Instant::now();
                    let config = RunConfig {
                        model,
                        coherence,
                        stations,
                        kills,
                    };
                    let found = self.run_on_stations(program.name, &arguments, &config)?;
                    if found.stdout != expected.stdout
                        || found.status.code() != expected.status.code()
                    {
                        let text = |output: &[u8]| String::from_utf8_lossy(output).into_owned();
                        bail!(
                            "{} {} on {stations} stations ({model}, {coherence}, {}) differs from \
                             the pthreads run.\nthreads:\n{}\nstations ({}):\n{}\n{}",
                            program.name,
                            arguments.join(" "),
                            if kills { "with kills" } else { "without kills" },
                            text(&expected.stdout),
                            found.status,
                            text(&found.stdout),
                            text(&found.stderr)
                        );
                    }
                    let failures = String::from_utf8_lossy(&found.stderr)
                        .matches(" failed (")
                        .count();
                    println!(
                        "{:9} {stations} stations, {model:10} {coherence:10} {failures} failures {:5.2} s",
                        program.name,
                        started.elapsed().as_secs_f64()
                    );
                    runs += 1;
                }
            }
        }
        Ok(runs)
    }

    fn input(&self) -> Result<File> {
        File::open(self.work_dir.join("parameters")).context("cannot open the input file")
    }

    fn run_on_threads(&self, name: &str, arguments: &[String]) -> Result<Output> {
        let program = self.work_dir.join(format!("{name}.threads"));
        let run = Command::new(program)
            .args(arguments)
            .stdin(self.input()?)
            .current_dir(&self.work_dir)
            .output();
        Ok(run?)
    }

    fn run_on_stations(
        &self,
        name: &str,
        arguments: &[String],
        config: &RunConfig<'_>,
    ) -> Result<Output> {
        let mut command = Command::new(&self.plurix);
        command
            .args(["run", "--timeout=60s", "--checkpoint-interval=100ms"])
            .args(model_flags(config.model))
            .arg(format!("--coherence={}", config.coherence))
            .arg(format!("--stations={}", config.stations));
        if config.kills {
            let second = 2.min(config.stations);
            command.args([
                "--kill=1@100ms",
                &format!("--kill={second}@250ms"),
                "--kill=server@400ms",
            ]);
        }
        let program = self.work_dir.join(format!("{name}.stations"));
        command
            .arg(program)
            .args(arguments)
            .stdin(self.input()?)
            .current_dir(&self.work_dir);
        Ok(command.output()?)
    }
}
