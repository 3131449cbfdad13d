//! Option validation and reporting that all applications share.

use std::fmt::Display;
use std::ops::{Deref, RangeInclusive};

pub use plurix_jobs::app::{App, AppError, Progress, Report};

/// An option has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid value {value} for {option}: expected {expected}")]
pub struct InvalidOption {
    /// The option's name on the command line.
    pub option: &'static str,
    /// The rejected value.
    pub value: String,
    /// A description of the valid values.
    pub expected: String,
}

impl InvalidOption {
    /// Returns an error for `value` unless it `is_valid`.
    pub(crate) fn check(
        is_valid: bool,
        option: &'static str,
        value: impl Display,
        expected: impl Display,
    ) -> Result<(), Self> {
        if is_valid {
            return Ok(());
        }
        Err(Self {
            option,
            value: value.to_string(),
            expected: expected.to_string(),
        })
    }

    /// Returns an error if `value` is outside `range`.
    pub(crate) fn check_range<T: PartialOrd + Display>(
        option: &'static str,
        value: T,
        range: RangeInclusive<T>,
    ) -> Result<(), Self> {
        let expected = format!("{} to {}", range.start(), range.end());
        Self::check(range.contains(&value), option, value, expected)
    }
}

/// Options that must be validated before use.
pub trait Validate: Copy {
    /// Returns an error for the first invalid option.
    fn validate(&self) -> Result<(), InvalidOption>;
}

/// Options that have passed [`Validate::validate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validated<O>(O);

impl<O: Validate> Validated<O> {
    /// Validates `options`.
    pub fn new(options: O) -> Result<Self, InvalidOption> {
        options.validate().map(|()| Self(options))
    }
}

impl<O> Deref for Validated<O> {
    type Target = O;

    fn deref(&self) -> &O {
        &self.0
    }
}

/// Returns the options that the command line yields if none are given, so that each default is
/// stated only once, in its `#[arg]` attribute.
pub fn cli_defaults<T: clap::Args>() -> T {
    parse_options("")
}

/// Parses `line`, whose arguments are separated by spaces.
///
/// # Panics
/// If the arguments are invalid, or a required one is missing.
pub fn parse_options<T: clap::Args>(line: &str) -> T {
    let command = T::augment_args(clap::Command::new("app").no_binary_name(true));
    let matches = command.try_get_matches_from(line.split_whitespace());
    matches.and_then(|it| T::from_arg_matches(&it)).expect(line)
}

/// Creates a report whose first entry is the result's checksum in hexadecimal.
pub(crate) fn checksum_report(checksum: u64) -> Report {
    Report::default().with("checksum", format!("{checksum:016x}"))
}

impl From<InvalidOption> for AppError {
    fn from(error: InvalidOption) -> Self {
        Self::Input(error.to_string())
    }
}
