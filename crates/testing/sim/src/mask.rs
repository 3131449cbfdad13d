//! Masks that omit stations, faults or the tail of a run, for shrinking.
//!
//! A run is a function of its seed and its mask. Each component draws from its own random stream,
//! so omitting one leaves the others mostly unchanged, and the failure usually survives.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// Selects the parts of a run to omit. The default omits nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mask {
    /// Zero-based indices of the stations that take part. The others never start.
    pub stations: Option<NumberSet>,
    /// Zero-based indices of the faults to inject, in the order in which they become due.
    pub faults: Option<NumberSet>,
    /// Number of events after which fault injection and the random workload stop.
    pub until_event: Option<u64>,
    /// Number of stations in a team, instead of the few that the seed selects. Such a team runs a
    /// short program, and loses one station.
    pub team_size: Option<u16>,
}

impl Mask {
    pub(crate) fn has_station(&self, index: usize) -> bool {
        let only = self.stations.as_ref();
        only.is_none_or(|only| only.0.contains(&(index as u64)))
    }

    pub(crate) fn has_fault(&self, fault_index: u64) -> bool {
        let only = self.faults.as_ref();
        only.is_none_or(|only| only.0.contains(&fault_index))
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
        if let Some(stations) = &self.stations {
            write!(f, " --stations-only {stations}")?;
        }
        if let Some(faults) = &self.faults {
            write!(f, " --faults-only {faults}")?;
        }
        if let Some(until) = self.until_event {
            write!(f, " --until-event {until}")?;
        }
        Ok(())
    }
}

/// A set of numbers, written as `0,2,5-9`, or as `none`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NumberSet(pub BTreeSet<u64>);

impl FromIterator<u64> for NumberSet {
    fn from_iter<I: IntoIterator<Item = u64>>(numbers: I) -> Self {
        Self(numbers.into_iter().collect())
    }
}

/// The error returned when parsing a [`NumberSet`] fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid number or range {0:?}: expected a list such as 0,2,5-9, or none")]
pub struct ParseNumberSetError(String);

/// Maximum length of a range. A longer one is probably a typo and would exhaust memory.
const RANGE_MAX: u64 = 1_000_000;

impl FromStr for NumberSet {
    type Err = ParseNumberSetError;

    fn from_str(text: &str) -> Result<Self, ParseNumberSetError> {
        if text == "none" {
            return Ok(Self::default());
        }
        let mut numbers = BTreeSet::new();
        for piece in text.split(',') {
            let invalid = || ParseNumberSetError(piece.to_owned());
            let number = |digits: &str| digits.trim().parse::<u64>().map_err(|_| invalid());
            let (first, last) = match piece.split_once('-') {
                Some((first, last)) => (number(first)?, number(last)?),
                None => (number(piece)?, number(piece)?),
            };
            if last < first || last - first > RANGE_MAX {
                return Err(invalid());
            }
            numbers.extend(first..=last);
        }
        Ok(Self(numbers))
    }
}

impl fmt::Display for NumberSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        let mut numbers = self.0.iter().copied().peekable();
        let mut comma = "";
        while let Some(first) = numbers.next() {
            let mut last = first;
            while numbers.next_if_eq(&(last + 1)).is_some() {
                last += 1;
            }
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
            comma = ",";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_and_parse_round_trip() {
        for text in ["none", "0", "0,2,5-9", "3,4", "7,9-11,20"] {
            let numbers: NumberSet = text.parse().expect("a list");
            assert_eq!(numbers.to_string(), text);
        }
        let numbers: NumberSet = "5,0-2,1".parse().expect("a list");
        assert_eq!(numbers, [0, 1, 2, 5].into_iter().collect());
    }

    #[test]
    fn rejects_malformed_lists() {
        for text in ["", "a", "1,,2", "3-1", "-1", "0-18446744073709551615"] {
            assert!(text.parse::<NumberSet>().is_err(), "{text}");
        }
    }
}
