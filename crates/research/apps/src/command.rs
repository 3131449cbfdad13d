//! The registry of built-in applications, used by the command line and by worker stations.

use std::time::Duration;

use plurix::Station;

use crate::app::{App, AppError};
use crate::team::app::TeamApp;
use crate::team::{self, Placement, TeamAppArgs, TeamArguments};
use crate::{
    bank, barnes, fft, jacobi, lu, matmul, radix, raytrace, replay, sor, tsp, water, wordcount,
};

/// An application with its options, as a subcommand.
#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum AppCommand {
    /// Recursive ray tracer whose scene and image are stored in the heap
    Raytrace(raytrace::Options),
    /// Count the words in text files, like `tr | sort | uniq -c`
    Wordcount(wordcount::Options),
    /// Concurrent bank transfers, with audits of the total balance
    Bank(bank::Options),
    /// Jacobi solver for the 2D heat equation; workers share boundary rows
    Jacobi(TeamAppArgs<jacobi::JacobiOptions>),
    /// Red-black successive over-relaxation for the 2D heat equation
    Sor(TeamAppArgs<sor::SorOptions>),
    /// Dense matrix multiplication; all workers read one operand
    Matmul(TeamAppArgs<matmul::MatmulOptions>),
    /// Branch-and-bound traveling salesman search with a lock-protected work queue
    Tsp(TeamAppArgs<tsp::TspOptions>),
    /// Blocked LU factorization of a dense matrix
    Lu(TeamAppArgs<lu::LuOptions>),
    /// Six-step FFT with three all-to-all transposes
    Fft(TeamAppArgs<fft::FftOptions>),
    /// Radix sort with scattered writes
    Radix(TeamAppArgs<radix::RadixOptions>),
    /// Barnes-Hut N-body simulation with a shared octree
    Barnes(TeamAppArgs<barnes::BarnesOptions>),
    /// Molecular dynamics of water; workers accumulate forces under locks
    Water(TeamAppArgs<water::WaterOptions>),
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
            Self::Jacobi(_) => "jacobi",
            Self::Sor(_) => "sor",
            Self::Matmul(_) => "matmul",
            Self::Tsp(_) => "tsp",
            Self::Lu(_) => "lu",
            Self::Fft(_) => "fft",
            Self::Radix(_) => "radix",
            Self::Barnes(_) => "barnes",
            Self::Water(_) => "water",
            Self::Replay(_) => "replay",
        }
    }

    /// Returns the configuration of the application's team, or `None` if it runs as tasks.
    #[must_use]
    pub fn team(&self) -> Option<TeamArguments> {
        match self {
            Self::Wordcount(_) | Self::Bank(_) => None,
            Self::Raytrace(options) => options.model.map(TeamArguments::with_model),
            Self::Jacobi(options) => Some(options.team),
            Self::Sor(options) => Some(options.team),
            Self::Matmul(options) => Some(options.team),
            Self::Tsp(options) => Some(options.team),
            Self::Lu(options) => Some(options.team),
            Self::Fft(options) => Some(options.team),
            Self::Radix(options) => Some(options.team),
            Self::Barnes(options) => Some(options.team),
            Self::Water(options) => Some(options.team),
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
                let raytrace = raytrace::Raytrace::new(options)?;
                let Some(arguments) = team else {
                    return Ok(Box::new(raytrace));
                };
                Box::new(TeamApp::new(raytrace.team_program(), arguments, placement)?)
            }
            Self::Wordcount(options) => Box::new(wordcount::Wordcount::new(options)?),
            Self::Bank(options) => Box::new(bank::BankApp::new(options)?),
            Self::Jacobi(options) => Box::new(options.into_app(placement)?),
            Self::Sor(options) => Box::new(options.into_app(placement)?),
            Self::Matmul(options) => Box::new(options.into_app(placement)?),
            Self::Tsp(options) => Box::new(options.into_app(placement)?),
            Self::Lu(options) => Box::new(options.into_app(placement)?),
            Self::Fft(options) => Box::new(options.into_app(placement)?),
            Self::Radix(options) => Box::new(options.into_app(placement)?),
            Self::Barnes(options) => Box::new(options.into_app(placement)?),
            Self::Water(options) => Box::new(options.into_app(placement)?),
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
    team::app::register::<raytrace::TeamRaytrace>(station);
    team::app::register::<jacobi::Jacobi>(station);
    team::app::register::<sor::Sor>(station);
    team::app::register::<matmul::Matmul>(station);
    team::app::register::<tsp::Tsp>(station);
    team::app::register::<lu::Lu>(station);
    team::app::register::<fft::Fft>(station);
    team::app::register::<radix::Radix>(station);
    team::app::register::<barnes::Barnes>(station);
    team::app::register::<water::Water>(station);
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
        let raytrace = raytrace::Options::new("x");
        let wordcount = wordcount::Options::new(vec!["x".into()]);
        for (line, options) in [
            ("raytrace --out x", AppCommand::Raytrace(raytrace)),
            ("wordcount x", AppCommand::Wordcount(wordcount)),
            ("bank", AppCommand::Bank(bank::Options::default())),
            ("jacobi", AppCommand::Jacobi(TeamAppArgs::default())),
            ("sor", AppCommand::Sor(TeamAppArgs::default())),
            ("matmul", AppCommand::Matmul(TeamAppArgs::default())),
            ("tsp", AppCommand::Tsp(TeamAppArgs::default())),
            ("lu", AppCommand::Lu(TeamAppArgs::default())),
            ("fft", AppCommand::Fft(TeamAppArgs::default())),
            ("radix", AppCommand::Radix(TeamAppArgs::default())),
            ("barnes", AppCommand::Barnes(TeamAppArgs::default())),
            ("water", AppCommand::Water(TeamAppArgs::default())),
        ] {
            assert_eq!(parse(line).expect(line), options);
        }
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
    fn invalid_options_are_rejected_before_startup() {
        for line in [
            "raytrace --out x.png --size 6",
            "raytrace --out x.png --samples 0",
            "raytrace --out x.png --width 0",
            "wordcount /nonexistent",
            "wordcount /",
            "bank --accounts 1",
            "bank --amount-max 0",
            "jacobi --side 2",
            "sor --side 2",
            "sor --omega 2",
            "matmul --side 0",
            "tsp --cities 21",
            "lu --block 17",
            "fft --log-points 15",
            "radix --radix 1000",
            "barnes --bodies 0",
            "water --molecules 0",
            "replay /nonexistent",
            "replay /dev/null",
        ] {
            let app = parse(line).expect(line);
            let name = app.name();
            assert!(app.into_app(Placement::new(2)).is_err(), "{line}");
            assert!(line.starts_with(name));
        }
    }
}
