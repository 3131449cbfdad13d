//! The registry of built-in applications, used by the command line and by worker stations.

use std::time::Duration;

use plurix::Station;

use crate::app::{App, AppError};
use crate::team::app::TeamApp;
use crate::team::{self, Placement, SyntheticCommand, TeamArguments};
use crate::{bank, raytrace, replay, wordcount};

/// An application with its options, as a subcommand.
#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum AppCommand {
    /// Recursive ray tracer whose scene and image are stored in the heap
    Raytrace(raytrace::Options),
    /// Count the words in text files, like `tr | sort | uniq -c`
    Wordcount(wordcount::Options),
    /// Concurrent bank transfers, with audits of the total balance
    Bank(bank::Options),
    /// A team program that generates its own input.
    #[command(flatten)]
    Synthetic(SyntheticCommand<TeamArguments>),
    /// Replay a recorded trace of memory accesses and synchronization
    Replay(replay::Options),
}

impl AppCommand {
    /// Returns the application's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Raytrace(_) => "raytrace",
            Self::Wordcount(_) => "wordcount",
            Self::Bank(_) => "bank",
            Self::Synthetic(command) => command.name(),
            Self::Replay(_) => "replay",
        }
    }

    /// Returns the configuration of the application's team, or `None` if it runs as tasks.
    #[must_use]
    pub fn team(&self) -> Option<TeamArguments> {
        match self {
            Self::Wordcount(_) | Self::Bank(_) => None,
            Self::Raytrace(options) => options.model.map(TeamArguments::with_model),
            Self::Synthetic(command) => Some(command.common()),
            Self::Replay(options) => Some(options.team),
        }
    }

    /// Sets how long the application runs if the user has not specified an amount of work.
    ///
    /// Has no effect on applications whose input determines the amount of work.
    pub fn set_default_duration(&mut self, duration: Duration) {
        if let Self::Bank(options) = self
            && options.transfers.is_none()
        {
            options.seconds.get_or_insert(duration);
        }
    }

    /// Builds the application for `placement`, performing all validation that does not need a heap.
    pub fn into_app(self, placement: Placement) -> Result<Box<dyn App>, AppError> {
        let team = self.team();
        Ok(match self {
            Self::Raytrace(options) => {
                let raytrace = raytrace::Raytrace::new(options.image, options.out)?;
                match team {
                    Some(arguments) => Box::new(TeamApp::new(raytrace, arguments, placement)?),
                    None => Box::new(raytrace),
                }
            }
            Self::Wordcount(options) => Box::new(wordcount::Wordcount::new(options)?),
            Self::Bank(options) => Box::new(bank::BankApp::new(options)?),
            Self::Synthetic(command) => command.to_app(placement)?,
            Self::Replay(options) => Box::new(replay::new(&options, placement)?),
        })
    }
}

/// Registers the task types of all applications with `station`. A worker needs no other
/// configuration, because it reads everything else from the heap.
pub fn register_all(station: &mut Station) {
    raytrace::register(station);
    wordcount::register(station);
    bank::register(station);
    team::app::register::<raytrace::Raytrace>(station);
    team::register_synthetic(station);
    team::app::register::<replay::Replay>(station);
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    /// A parser that embeds the applications.
    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(subcommand)]
        app: AppCommand,
    }

    fn parse(line: &str) -> Result<AppCommand, clap::Error> {
        let words = ["plurix"].into_iter().chain(line.split_whitespace());
        Ok(TestCli::try_parse_from(words)?.app)
    }

    #[test]
    fn subcommands_are_valid_and_have_examples() {
        let command = TestCli::command();
        command.clone().debug_assert();
        let about = command.get_about().unwrap().to_string();
        assert_eq!(about, "A parser that embeds the applications");
        let apps = || command.get_subcommands();
        assert!(apps().all(|app| app.get_after_help().is_some()));
    }

    #[test]
    fn default_options_match_cli_defaults() {
        let options = wordcount::Options::new(vec!["x".into()]);
        assert_eq!(
            parse("wordcount x").unwrap(),
            AppCommand::Wordcount(options)
        );
    }

    #[test]
    fn default_duration_applies_only_without_explicit_limit() {
        let seconds = Duration::from_secs(3);
        for (line, expected) in [
            ("bank", Some(seconds)),
            ("bank --seconds 0.5", Some(Duration::from_millis(500))),
            ("bank --transfers 10", None),
        ] {
            let mut app = parse(line).expect(line);
            app.set_default_duration(seconds);
            let AppCommand::Bank(options) = app else {
                panic!("{line}")
            };
            assert_eq!(options.seconds, expected, "{line}");
        }
        for line in ["bank --seconds 0", "bank --transfers 1 --seconds 2"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn invalid_inputs_are_rejected_before_startup() {
        for line in [
            "wordcount /nonexistent",
            "wordcount /",
            "bank --accounts 1",
            "bank --amount-max 0",
            "replay /nonexistent",
            "replay /dev/null",
        ] {
            let app = parse(line).expect(line);
            assert!(line.starts_with(app.name()));
            assert!(app.into_app(Placement::new(2)).is_err(), "{line}");
        }
    }

    #[test]
    fn invalid_values_are_rejected_and_defaults_accepted() {
        for (program, option, values) in [
            ("raytrace --out /dev/null", "--size", "6"),
            ("raytrace --out /dev/null", "--samples", "0 1000"),
            ("raytrace --out /dev/null", "--width", "0 32769"),
            ("raytrace --out /dev/null", "--height", "0 32769"),
            ("raytrace --out /dev/null", "--tile", "0 513"),
            ("jacobi", "--side", "0 2 32769 18446744073709551615"),
            ("sor", "--side", "0 2 32769 18446744073709551615"),
            ("sor", "--omega", "0 -1 2 inf NaN"),
            ("matmul", "--side", "0 32769 18446744073709551615"),
            ("tsp", "--cities", "0 2 21 18446744073709551615"),
            ("lu", "--side", "0 32769 18446744073709551615"),
            ("lu", "--block", "0 3 15 17 513"),
            ("fft", "--log-points", "0 1 3 15 32 18446744073709551615"),
            ("radix", "--count", "0"),
            ("radix", "--below", "0"),
            ("radix", "--radix", "0 8 17 1000 131072"),
            ("barnes", "--bodies", "0"),
            ("water", "--molecules", "0"),
        ] {
            let build = |line: &str| parse(line).expect(line).into_app(Placement::new(2));
            assert!(program.starts_with(parse(program).unwrap().name()));
            assert!(build(program).is_ok(), "{program}");
            for value in values.split(' ') {
                let line = format!("{program} {option}={value}");
                let error = build(&line).err().expect(&line).to_string();
                assert!(error.contains(&format!("{value} for {option}")), "{error}");
            }
        }
    }
}
