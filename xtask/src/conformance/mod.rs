//! Runs third-party test suites natively, with checkpoints and with a kill, and compares the
//! results test by test.
//!
//! Their authors knew nothing of Plurix, so these suites vary what our own tests do not.

mod accepted;
mod sandbox;
mod suites;

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::shell::build_plurix;
use accepted::Accepted;
use sandbox::{Run, Sandbox};
use suites::Unit;

const NATIVE_TIMEOUT: Duration = Duration::from_secs(300);
/// Approximate part of a run in which the program is not running.
const PLURIX_START_AND_EXIT: Duration = Duration::from_millis(600);
/// Printed by Plurix after a recovery that did not start the program from its beginning.
const RESTORED: &str = "restored the program from checkpoint";
/// Printed by Plurix after a kill that has preceded the first checkpoint.
const RESTARTED: &str = "restarted the program";
/// Maximum number of runs in which the kill of one unit may miss.
const KILL_ATTEMPTS: usize = 3;
/// Printed by Plurix, with the cause, when the program has state that cannot be checkpointed.
const PAUSED: &str = "checkpoints are paused";

/// Options of `cargo xtask conformance`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// CPython test modules and stressors to run, such as `test_os` or `mmap` (default: all).
    units: Vec<String>,
    /// Test this executable instead of building one.
    #[arg(long, value_name = "FILE")]
    plurix: Option<PathBuf>,
    /// Run only N units, which the seed selects among the short ones.
    #[arg(long, value_name = "N", conflicts_with = "units")]
    sample: Option<usize>,
    /// Seed for the sample and for the time of each kill.
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

impl Options {
    fn select_units(&self) -> Result<Vec<Unit>> {
        if !self.units.is_empty() {
            return self.units.iter().map(|name| Unit::named(name)).collect();
        }
        let mut units: Vec<_> = Unit::all().collect();
        if let Some(count) = self.sample {
            units.retain(|unit| !unit.is_slow());
            units.sort_by_key(|unit| self.random("sample", *unit));
            units.truncate(count);
        }
        Ok(units)
    }

    /// Returns a number that depends only on the seed, the purpose and the unit, so that a unit is
    /// treated the same when it runs alone.
    fn random(&self, purpose: &str, unit: Unit) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.seed, purpose, unit.name()).hash(&mut hasher);
        hasher.finish()
    }
}

/// Runs the selected units one after another, and fails if a difference is not accepted.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let units = options.select_units()?;
    let accepted = Accepted::read(root)?;
    if !suites::are_installed() {
        return Ok(());
    }
    let plurix = options.plurix.clone();
    let sandbox = Sandbox::new(&plurix.map_or_else(|| build_plurix(root), Ok)?)?;
    let [mut checkpoints, mut kill] = ["checkpoints", "kill"].map(Totals::new);
    let (mut stressors, mut tests, mut passed) = (0, 0, 0);
    for unit in units {
        let native = sandbox.run_natively(unit, NATIVE_TIMEOUT)?;
        println!("{}: native: {native}", unit.name());
        if native.outcomes.is_empty() {
            println!("{}", native.log);
        }
        let unit_passed = native.outcomes.values().filter(|it| **it == "passed");
        passed += unit_passed.count();
        match unit {
            Unit::Python(_) => tests += native.outcomes.len(),
            Unit::Stressor(_) => stressors += 1,
        }

        let timeout = Duration::from_secs(30) + native.elapsed * 10;
        let run = sandbox.run_with_plurix(unit, None, timeout)?;
        let kill_at = kill_time(unit, run.elapsed, options.random("kill", unit));
        // The kill can make the job repeat all of its work.
        let timeout = timeout + run.elapsed * 2;
        checkpoints.add(unit, &native, run, &accepted);
        let run = run_with_kill(&sandbox, unit, &native, kill_at, timeout)?;
        kill.add(unit, &native, run, &accepted);
    }
    println!("native: {tests} CPython tests and {stressors} stressors, of which {passed} passed");
    println!("{checkpoints}\n{kill}");
    let unexpected = checkpoints.unexpected + kill.unexpected;
    ensure!(
        unexpected == 0,
        "{unexpected} differences are not listed in {}; repeat a unit with `--seed {} UNIT`",
        accepted::PATH,
        options.seed
    );
    Ok(())
}

/// Runs `unit` with a kill at `kill_at`. If the kill comes too early or too late to restore a
/// checkpoint, tries another time. A run that differs from `native` is never repeated.
fn run_with_kill(
    sandbox: &Sandbox,
    unit: Unit,
    native: &Run,
    mut kill_at: Duration,
    timeout: Duration,
) -> Result<Run> {
    let mut run = sandbox.run_with_plurix(unit, Some(kill_at), timeout)?;
    for _ in 1..KILL_ATTEMPTS {
        let is_native = run.exit_code == native.exit_code && differences(native, &run).is_empty();
        if !is_native || run.log.contains(RESTORED) || run.log.contains(PAUSED) {
            break;
        }
        let factor = if run.log.contains(RESTARTED) {
            1.3
        } else {
            0.6
        };
        kill_at = kill_at.mul_f64(factor);
        run = sandbox.run_with_plurix(unit, Some(kill_at), timeout)?;
    }
    Ok(run)
}

/// Returns a time after the unit's first checkpoint and before its end, if possible. `elapsed` is
/// the duration of a run with checkpoints.
fn kill_time(unit: Unit, elapsed: Duration, random: u64) -> Duration {
    let (earliest, latest) = match unit {
        Unit::Python(_) => {
            let running = elapsed.saturating_sub(PLURIX_START_AND_EXIT);
            (running.mul_f64(0.4), running.mul_f64(0.9))
        }
        Unit::Stressor(_) => (Duration::from_millis(1500), Duration::from_millis(1950)),
    };
    earliest + (latest - earliest).mul_f64((random % 1000) as f64 / 1000.0)
}

/// A test whose outcome under Plurix is not its native one.
struct Difference<'a> {
    test: &'a str,
    native: &'a str,
    actual: &'a str,
}

fn differences<'a>(native: &'a Run, run: &'a Run) -> Vec<Difference<'a>> {
    let tests: BTreeSet<_> = native.outcomes.keys().chain(run.outcomes.keys()).collect();
    let outcome = |run: &Run, test| run.outcomes.get(test).copied().unwrap_or("missing");
    let compared = tests.into_iter().map(|test| Difference {
        test,
        native: outcome(native, test),
        actual: outcome(run, test),
    });
    compared.filter(|it| it.native != it.actual).collect()
}

/// The results of all units in one mode.
#[derive(Default)]
struct Totals {
    mode: &'static str,
    units: usize,
    paused_units: usize,
    restored_units: usize,
    tests: usize,
    matching: usize,
    /// Number of tests in the units that were restored from a checkpoint.
    restored_tests: usize,
    restored_matching: usize,
    accepted: usize,
    unexpected: usize,
}

impl Totals {
    fn new(mode: &'static str) -> Self {
        Self {
            mode,
            ..Self::default()
        }
    }

    /// Prints and counts how `run` differs from `native`. Keeps the directory of `run` if a
    /// difference is not accepted.
    fn add(&mut self, unit: Unit, native: &Run, run: Run, accepted: &Accepted) {
        println!("{}: {}: {run}", unit.name(), self.mode);
        let differences = differences(native, &run);
        let mut unexpected = 0;
        for it in &differences {
            let is_accepted = accepted.contains(self.mode, it.test, it.actual);
            let label = if is_accepted { "accepted" } else { "DIFFERENT" };
            println!(
                "  {label}: {} {}, natively {}",
                it.test, it.actual, it.native
            );
            self.accepted += usize::from(is_accepted);
            unexpected += usize::from(!is_accepted);
        }
        // A test that differs explains another exit code, but not a timeout.
        let has_other_exit_code = differences.is_empty() && run.exit_code != native.exit_code;
        if has_other_exit_code || run.exit_code.is_none() || native.outcomes.is_empty() {
            println!("  DIFFERENT: the run did not finish, or has another exit code");
            unexpected += 1;
        }

        let tests = native.outcomes.len();
        let matching = tests.saturating_sub(differences.len());
        self.units += 1;
        self.tests += tests;
        self.matching += matching;
        self.unexpected += unexpected;
        if let Some(warning) = run.log.lines().find(|line| line.contains(PAUSED)) {
            println!("  {warning}");
            self.paused_units += 1;
        }
        if run.log.contains(RESTORED) {
            println!("  {RESTORED}");
            self.restored_units += 1;
            self.restored_tests += tests;
            self.restored_matching += matching;
        }
        if unexpected > 0 {
            println!("  the log and results are in {}", run.dir.keep().display());
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let share = |matching: usize, tests: usize| {
            let percent = 100.0 * matching as f64 / tests.max(1) as f64;
            format!("{matching} of {tests} tests match ({percent:.2} %)")
        };
        write!(
            f,
            "{}: {}, {} accepted and {} other differences; checkpoints paused in {} of {} units",
            self.mode,
            share(self.matching, self.tests),
            self.accepted,
            self.unexpected,
            self.paused_units,
            self.units
        )?;
        if self.mode == "kill" {
            let (units, tests) = (self.restored_units, self.restored_tests);
            let share = share(self.restored_matching, tests);
            write!(
                f,
                "\nkills that restored a checkpoint: {units}; there, {share}"
            )?;
        }
        Ok(())
    }
}
