//! Masks that omit stations, faults or the tail of a run, for shrinking.
//!
//! A run is a function of its seed and its mask. Each component draws from its own random stream,
//! so omitting one leaves the others mostly unchanged, and the failure usually survives.

use std::fmt;

/// Selects the parts of a run to omit. The default omits nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Restricting a run")]
pub struct Mask {
    /// Run only the stations with these zero-based indices, such as 0,2. The others never start.
    #[arg(long = "stations-only", value_delimiter = ',')]
    pub stations: Option<Vec<u64>>,
    /// Inject only the faults with these zero-based indices, in the order in which they become
    /// due. The list may be empty.
    #[arg(long = "faults-only", value_delimiter = ',', num_args = 0..=1)]
    pub faults: Option<Vec<u64>>,
    /// Stop fault injection and the random workload after event N.
    #[arg(long, value_name = "N")]
    pub until_event: Option<u64>,
    /// Teams only: run a short program on N stations, one of which crashes.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub team_size: Option<u16>,
}

impl Mask {
    pub(crate) fn has_station(&self, index: usize) -> bool {
        let only = self.stations.as_ref();
        only.is_none_or(|only| only.contains(&(index as u64)))
    }

    pub(crate) fn has_fault(&self, index: u64) -> bool {
        let only = self.faults.as_ref();
        only.is_none_or(|only| only.contains(&index))
    }

    pub(crate) fn ends_chaos(&self, events: u64) -> bool {
        self.until_event.is_some_and(|until| events >= until)
    }
}

/// Formats the mask as command-line options, each preceded by a space.
impl fmt::Display for Mask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(size) = self.team_size {
            write!(f, " --team-size {size}")?;
        }
        for (name, only) in [("stations", &self.stations), ("faults", &self.faults)] {
            if let Some(only) = only {
                let only: Vec<_> = only.iter().map(u64::to_string).collect();
                write!(f, " --{name}-only {}", only.join(","))?;
            }
        }
        if let Some(until) = self.until_event {
            write!(f, " --until-event {until}")?;
        }
        Ok(())
    }
}
