//! The `--log` options, which write `tracing` spans and events to standard error.

use std::str::FromStr;

use clap::{Args, ValueEnum};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::output;

/// Log filter and format.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Logging")]
pub(crate) struct LogArgs {
    /// Log to standard error. FILTER is a level (error, warn, info, debug, trace) or a list with
    /// per-module levels, such as warn,plurix::session=debug.
    #[arg(long, global = true, value_name = "FILTER", env = "PLURIX_LOG")]
    log: Option<Filter>,
    /// Format of log lines.
    #[arg(long, global = true, value_name = "FORMAT", env = "PLURIX_LOG_FORMAT")]
    #[arg(value_enum, default_value_t = Format::Pretty)]
    log_format: Format,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable text.
    #[default]
    Pretty,
    /// One JSON object per line.
    Json,
}

impl LogArgs {
    /// Returns the options of a process that has no command line.
    pub(crate) fn from_environment() -> Self {
        let filter = std::env::var("PLURIX_LOG").ok();
        Self {
            log: filter.and_then(|it| it.parse().ok()),
            ..Self::default()
        }
    }

    pub(crate) fn init(&self) {
        // Without `--log`, show only the warnings that say what a process is waiting for.
        let default_filter =
            || Filter(Targets::new().with_target("plurix::progress", LevelFilter::WARN));
        let filter = self.log.clone().unwrap_or_else(default_filter);
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(|| output::StderrWriter)
            .with_ansi(false)
            // Ignore write errors: stderr may be closed.
            .log_internal_errors(false)
            .with_span_events(FmtSpan::CLOSE);
        let layer = match self.log_format {
            Format::Pretty => layer.boxed(),
            Format::Json => layer.json().boxed(),
        };
        tracing_subscriber::registry()
            .with(layer.with_filter(filter.0))
            .init();
    }
}

/// Which spans and events are logged.
#[derive(Debug, Clone)]
struct Filter(Targets);

/// An invalid directive in a log filter.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid log filter '{0}': expected a level (off, error, warn, info, debug, trace) or \
     MODULE=LEVEL, such as plurix::session=debug"
)]
struct FilterError(String);

impl FromStr for Filter {
    type Err = FilterError;

    fn from_str(text: &str) -> Result<Self, FilterError> {
        let mut targets = Targets::new();
        for directive in text.split(',').map(str::trim) {
            let invalid = || FilterError(directive.to_owned());
            let (target, level) = match directive.split_once('=') {
                Some((target, level)) => (Some(target), level),
                None => (None, directive),
            };
            // `LevelFilter` also parses numbers. Reject them, because their order is not obvious.
            if !level.starts_with(|first: char| first.is_ascii_alphabetic()) {
                return Err(invalid());
            }
            let level: LevelFilter = level.parse().map_err(|_| invalid())?;
            targets = match target {
                Some("") => return Err(invalid()),
                Some(target) => targets.with_target(target, level),
                None => targets.with_default(level),
            };
        }
        Ok(Self(targets))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_accepts_default_and_per_target_levels() {
        let filter: Filter = "warn, plurix::session=debug".parse().unwrap();
        for (target, level, is_enabled) in [
            ("plurix::session", tracing::Level::DEBUG, true),
            ("plurix::server", tracing::Level::INFO, false),
            ("plurix::server", tracing::Level::WARN, true),
        ] {
            let found = filter.0.would_enable(target, &level);
            assert_eq!(found, is_enabled, "{target}");
        }
        let off: Filter = "off".parse().unwrap();
        assert_eq!(off.0.default_level(), Some(LevelFilter::OFF));
    }

    #[test]
    fn invalid_filter_is_rejected() {
        for text in [
            "",
            "fly",
            "3",
            "plurix::session",
            "=debug",
            "plurix=fly",
            "info,,warn",
        ] {
            let error = text.parse::<Filter>().unwrap_err();
            assert!(error.to_string().contains("expected a level"), "{text}");
        }
    }
}
