//! The options that all programs for teams have, and where such a program shall run.

use plurix::team::{CheckpointPolicy, Consistency};

/// How a team is made up, and what becomes of its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub struct TeamArguments {
    /// Workers at each station, which are threads
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=64))]
    pub workers: u16,
    /// What workers see of each other's stores: weak, from barrier to barrier; sequential, at once; transactional,
    /// from barrier to barrier, and whoever is killed takes nobody back
    #[arg(long, value_name = "MODEL", default_value_t)]
    pub model: Consistency,
    /// What one page fault fetches, in KiB: 4, 8, 16, 32 or 64. For weak and sequential memory [default: what the program has chosen]
    #[arg(long, value_name = "KIB", value_parser = parse_block_size)]
    pub unit: Option<u8>,
    /// Stations keep what their workers have stored since the newest recovery line: when one of them is lost, only its successor
    /// computes again, and the others wait where they are. For weak and sequential memory
    #[arg(long)]
    pub logging: bool,
    /// Believe the result, instead of checking it by what may take longer than the run
    #[arg(long)]
    pub no_verify: bool,
}

fn parse_block_size(text: &str) -> Result<u8, &'static str> {
    let is_valid = |kib: &u8| kib.is_power_of_two() && (4..=64).contains(kib);
    text.parse()
        .ok()
        .filter(is_valid)
        .ok_or("a unit has 4, 8, 16, 32 or 64 KiB")
}

impl Default for TeamArguments {
    fn default() -> Self {
        Self {
            workers: 1,
            model: Consistency::default(),
            unit: None,
            logging: false,
            no_verify: false,
        }
    }
}

/// The options of a program and of its team.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub struct TeamAppArgs<O: clap::Args> {
    /// What the program computes.
    #[command(flatten)]
    pub program: O,
    /// How the team is made up.
    #[command(flatten)]
    pub team: TeamArguments,
}

/// Where an application shall run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// How many stations work. A team needs all of them at once; others take what comes.
    pub stations: u32,
    /// When teams take recovery lines, if they shall.
    pub checkpoints: Option<CheckpointPolicy>,
    /// Stations that are lost are not replaced: the others of a team take their workers over.
    pub shrink_on_failure: bool,
}

impl Placement {
    /// So many stations, which are replaced when they are lost, and no recovery lines.
    #[must_use]
    pub fn new(stations: u32) -> Self {
        Self {
            stations,
            checkpoints: None,
            shrink_on_failure: false,
        }
    }
}
