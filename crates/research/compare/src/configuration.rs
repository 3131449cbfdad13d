//! One configuration of an experiment, and the command line that runs it.

use crate::plan::{Program, SIZE};
use crate::random::Random;

/// The network of stations that share one host's memory.
pub const LOCAL: &str = "local";
/// The network of real hosts.
pub const HOSTS: &str = "hosts";
/// The model of an executable for which Plurix chooses the protocol of each page.
const ADAPTIVE: &str = "adaptive";
/// The other models of an executable, which are values of `--invalidation`.
const INVALIDATION_POLICIES: [&str; 2] = ["delayed", "immediate"];
/// The strategy of non-blocking checkpoints with a page server on each station's host.
const DISTRIBUTED: &str = "distributed";
/// The variants of the transactional model that run with `--coherence invalidate`, as pairs of the
/// name in the plan and the `--station-checkpoints` policy.
const INVALIDATE_MODELS: [(&str, &str); 2] = [
    ("invalidate", "induced"),
    ("invalidate-independent", "independent"),
];
/// The checkpoint strategies that add a command-line flag to non-blocking checkpoints, as pairs of
/// the name in the plan and the flag.
const NONBLOCKING_VARIANTS: [(&str, &str); 3] = [
    (DISTRIBUTED, "--checkpoint=nonblocking"),
    ("logging", "--message-logging"),
    ("snooping", "--snoop=multicast"),
];
/// The consistency models in which stations exchange pages directly. Only these support a block
/// size, message logging and snooping.
const PAGE_MODELS: [&str; 2] = ["weak", "sequential"];
/// Time of a single failure, as a fraction of the failure-free running time. A study with a minimum
/// duration uses that instead, so that all of its runs lose the same amount of work.
const FAILURE_AT: f64 = 0.5;
/// Periodic failures are scheduled for this multiple of the failure-free running time, up to
/// [`FAILURES_MAX`] failures.
const FAILURES_DURATION_FACTOR: f64 = 10.0;
const FAILURES_MAX: usize = 500;

/// The checkpoint settings of a run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Checkpoints {
    /// Name of the checkpoint strategy.
    pub strategy: String,
    /// The checkpoint interval, as written in the plan.
    pub interval: String,
}

/// The failures that are injected into a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Faults {
    /// No failures.
    None,
    /// One station is killed halfway through the run.
    Single,
    /// One station is killed at a random time in each period of this length, in seconds.
    Periodic(f64),
}

/// One combination of program, model, network, team size, checkpoint settings and failures.
#[derive(Debug, Clone, PartialEq)]
pub struct Configuration {
    /// Name of the study that the configuration belongs to.
    pub study: String,
    /// The program to run.
    pub program: Program,
    /// The consistency model.
    pub model: String,
    /// [`LOCAL`], [`HOSTS`] or the rate of an emulated network.
    pub network: String,
    /// Number of stations.
    pub stations: u32,
    /// See [`Study::shares_cpus`](crate::Study::shares_cpus).
    pub shares_cpus: bool,
    /// See [`Study::min_seconds`](crate::Study::min_seconds).
    pub min_seconds: Option<f64>,
    /// See [`Study::precision`](crate::Study::precision).
    pub precision: f64,
    /// Block size in KiB, or `None` for the program's default.
    pub block_size_kib: Option<u32>,
    /// The checkpoint settings, or `None` to run without checkpoints.
    pub checkpoints: Option<Checkpoints>,
    /// The failures to inject.
    pub faults: Faults,
}

/// The values in a configuration's command line that the plan does not determine.
#[derive(Debug, Clone, Copy, Default)]
pub struct Context<'c> {
    /// The plan's seed and the round, which determine the times of periodic failures.
    pub seed: u64,
    /// The round of the run.
    pub round: u32,
    /// The running time without failures, in seconds.
    pub failure_free_s: f64,
    /// The path of the program, if it is an executable.
    pub executable: Option<&'c str>,
    /// The real hosts.
    pub hosts: &'c [String],
    /// Further options of `plurix demo`.
    pub options: &'c [String],
}

fn look_up(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    let found = table.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| *value)
}

/// Returns whether `model` is a variant of the transactional model.
pub(crate) fn is_transactional(model: &str) -> bool {
    model == "transactional" || look_up(&INVALIDATE_MODELS, model).is_some()
}

impl Configuration {
    /// Returns whether the combination can be run. Only in the transactional model does the WAL
    /// have page data to build checkpoints from. A single station has no traffic to snoop on, and a
    /// run with failures but no checkpoints would only start over.
    pub(crate) fn is_supported(&self) -> bool {
        let has_pages = PAGE_MODELS.contains(&self.model.as_str());
        let is_executable = self.program.path.is_some();
        let is_for_executable =
            self.model == ADAPTIVE || INVALIDATION_POLICIES.contains(&self.model.as_str());
        let has_model = is_for_executable == is_executable;
        let has_checkpoints = match self.strategy() {
            None => self.faults == Faults::None,
            Some(DISTRIBUTED) => self.network != LOCAL && (has_pages || is_executable),
            Some("logging" | "snooping") if is_executable => false,
            Some("log") => self.model == "transactional",
            Some("snooping") if self.stations == 1 => false,
            Some(strategy) => has_pages || look_up(&NONBLOCKING_VARIANTS, strategy).is_none(),
        };
        let has_blocks = has_pages && !is_executable;
        has_model && has_checkpoints && (has_blocks || self.block_size_kib.is_none())
    }

    pub(crate) fn strategy(&self) -> Option<&str> {
        self.checkpoints.as_ref().map(|it| it.strategy.as_str())
    }

    /// Returns whether the stations would have to share CPUs on a machine that has `processors`.
    /// The running time is then not that of a cluster.
    #[must_use]
    pub fn is_oversubscribed(&self, processors: usize) -> bool {
        self.network != HOSTS && self.stations as usize > processors
    }

    /// Returns the same configuration without checkpoints or failures.
    #[must_use]
    pub fn baseline(&self) -> Self {
        Self {
            checkpoints: None,
            ..self.without_failures()
        }
    }

    /// Returns the program with the placeholder in its arguments replaced by `size`.
    #[must_use]
    pub fn sized_program(&self, size: u64) -> Program {
        Program {
            arguments: self.program.arguments.replace(SIZE, &size.to_string()),
            ..self.program.clone()
        }
    }

    /// Returns the same configuration without injected failures.
    #[must_use]
    pub fn without_failures(&self) -> Self {
        Self {
            faults: Faults::None,
            ..self.clone()
        }
    }

    /// Returns a name that is unique within the plan.
    #[must_use]
    pub fn name(&self) -> String {
        let name = &self.program.name;
        let arguments = &self.program.arguments;
        let mut parts = vec![
            format!("{name} {arguments}").trim_end().to_owned(),
            self.model.clone(),
            format!("{} stations", self.stations),
            self.network.clone(),
        ];
        parts.extend(self.block_size_kib.map(|kib| format!("{kib} KiB blocks")));
        let checkpoints = self.checkpoints.iter();
        parts.extend(checkpoints.map(|it| format!("{} every {}", it.strategy, it.interval)));
        match self.faults {
            Faults::None => {}
            Faults::Single => parts.push("one failure".to_owned()),
            Faults::Periodic(seconds) => parts.push(format!("a failure every {seconds} s")),
        }
        parts.extend((!self.study.is_empty()).then(|| format!("study {}", self.study)));
        parts.join(", ")
    }

    /// Returns the arguments for `plurix` that run `program`, which is this configuration's program
    /// with its final size. For one seed and round, periodic failures occur at the same times in
    /// all configurations.
    #[must_use]
    pub fn arguments(&self, program: &Program, context: Context<'_>) -> Vec<String> {
        let own = program.words();
        let mut options = self.memory_options();
        options.extend(self.network_options(context.hosts));
        let random = Random::new(context.seed, context.round);
        let failures = self.failure_times(context.failure_free_s, random);
        for (station, at_s) in (1..=self.stations).cycle().zip(failures) {
            options.push(format!("--kill={station}@{:.0}ms", (1e3 * at_s).max(1.0)));
        }
        options.extend_from_slice(context.options);
        options.push("--json".to_owned());
        let mut arguments = vec!["demo".to_owned()];
        arguments.extend(context.executable.map(|_| "run".to_owned()));
        match context.executable {
            Some(path) => arguments.extend(options.into_iter().chain([path.into()]).chain(own)),
            None => arguments.extend([program.name.clone()].into_iter().chain(own).chain(options)),
        }
        arguments
    }

    /// Returns the options that place the stations and page servers on hosts.
    fn network_options(&self, hosts: &[String]) -> Vec<String> {
        let mut options = match self.network.as_str() {
            LOCAL => return Vec::new(),
            HOSTS => {
                let hosts = &hosts[..hosts.len().min(self.stations as usize)];
                let hosts = format!("--hosts={}", hosts.join(","));
                vec![hosts, "--page-servers=1".to_owned()]
            }
            rate => vec![format!("--emulate-network={rate}")],
        };
        if self.strategy() != Some(DISTRIBUTED) {
            options.push("--shard-servers=1".to_owned());
        }
        options
    }

    /// Returns the options for the consistency model, the team size and the checkpoints.
    fn memory_options(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        let station_checkpoints = look_up(&INVALIDATE_MODELS, &self.model);
        if let Some(policy) = station_checkpoints {
            arguments.push("--model=transactional".to_owned());
            arguments.push("--coherence=invalidate".to_owned());
            arguments.push(format!("--station-checkpoints={policy}"));
        } else if INVALIDATION_POLICIES.contains(&self.model.as_str()) {
            arguments.push(format!("--invalidation={}", self.model));
        } else if self.model == ADAPTIVE {
            // `--invalidation` implies this option, so the models would otherwise be incomparable.
            arguments.push("--always-distribute".to_owned());
        } else {
            arguments.push(format!("--model={}", self.model));
        }
        arguments.push(format!("--stations={}", self.stations));
        if let Some(kib) = self.block_size_kib {
            arguments.push(format!("--block-size={kib}KiB"));
        }
        match &self.checkpoints {
            // `--coherence invalidate` cannot run with checkpoints disabled, so choose an interval
            // that is longer than the run.
            None if station_checkpoints.is_some() => {
                arguments.push("--checkpoint-interval=60min".to_owned())
            }
            None => arguments.push("--checkpoint=none".to_owned()),
            Some(Checkpoints { strategy, interval }) => {
                let variant = look_up(&NONBLOCKING_VARIANTS, strategy).map(str::to_owned);
                arguments.push(variant.unwrap_or_else(|| format!("--checkpoint={strategy}")));
                arguments.push(format!("--checkpoint-interval={interval}"));
            }
        }
        arguments
    }

    /// Returns the times at which stations are killed, in seconds from the start.
    fn failure_times(&self, failure_free_s: f64, mut random: Random) -> Vec<f64> {
        match self.faults {
            Faults::None => Vec::new(),
            Faults::Single => vec![FAILURE_AT * self.min_seconds.unwrap_or(failure_free_s)],
            Faults::Periodic(period) => {
                let count = (FAILURES_DURATION_FACTOR * failure_free_s / period).ceil() as usize;
                let time = |index| (index as f64 + random.fraction()) * period;
                (0..count.clamp(1, FAILURES_MAX)).map(time).collect()
            }
        }
    }
}
