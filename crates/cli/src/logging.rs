//! The `--log` option, which writes `tracing` spans and events to standard error.

use clap::Args;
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
    /// per-module levels, such as warn,plurix::session=debug. Append `,json` for JSON lines.
    #[arg(long, global = true, value_name = "FILTER", env = "PLURIX_LOG")]
    #[arg(value_parser = parse_log)]
    log: Option<(Targets, Format)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    /// Human-readable text.
    Pretty,
    /// One JSON object per line.
    Json,
}

impl LogArgs {
    /// Returns the options of a process that has no command line.
    pub(crate) fn from_environment() -> Self {
        let filter = std::env::var("PLURIX_LOG").ok();
        Self {
            log: filter.and_then(|it| parse_log(&it).ok()),
        }
    }

    /// Installs the global logger. Must be called at most once.
    pub(crate) fn init(&self) {
        // Without `--log`, show only the warnings that say what a process is waiting for.
        let default = Targets::new().with_target("plurix::progress", LevelFilter::WARN);
        let (filter, format) = self.log.clone().unwrap_or((default, Format::Pretty));
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(|| output::StderrWriter)
            .with_ansi(false)
            // Ignore write errors: stderr may be closed.
            .log_internal_errors(false)
            .with_span_events(FmtSpan::CLOSE);
        let layer = match format {
            Format::Pretty => layer.boxed(),
            Format::Json => layer.json().boxed(),
        };
        tracing_subscriber::registry()
            .with(layer.with_filter(filter))
            .init();
    }
}

fn parse_log(text: &str) -> Result<(Targets, Format), &'static str> {
    Ok(match text.strip_suffix(",json") {
        Some(filter) => (parse_filter(filter)?, Format::Json),
        None => (parse_filter(text)?, Format::Pretty),
    })
}

/// Parses a list of levels and `MODULE=LEVEL` pairs. [`Targets`] alone would take a misspelled
/// level for a module.
fn parse_filter(text: &str) -> Result<Targets, &'static str> {
    let is_valid = |directive: &str| {
        let (module, level) = directive.split_once('=').unwrap_or(("*", directive));
        // `LevelFilter` also parses numbers. Reject them, because their order is not obvious.
        let is_level =
            level.starts_with(char::is_alphabetic) && level.parse::<LevelFilter>().is_ok();
        is_level && !module.is_empty()
    };
    let text = text.replace(' ', "");
    match text.parse() {
        Ok(filter) if text.split(',').all(is_valid) => Ok(filter),
        _ => Err("expected a level (off, error, warn, info, debug, trace) or MODULE=LEVEL"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_accepts_default_and_per_target_levels() {
        let filter = parse_filter("warn, plurix::session=debug").unwrap();
        for (target, level, is_enabled) in [
            ("plurix::session", tracing::Level::DEBUG, true),
            ("plurix::server", tracing::Level::INFO, false),
            ("plurix::server", tracing::Level::WARN, true),
        ] {
            let found = filter.would_enable(target, &level);
            assert_eq!(found, is_enabled, "{target}");
        }
        let off = parse_filter("off").unwrap();
        assert_eq!(off.default_level(), Some(LevelFilter::OFF));
        for text in ["", "fly", "3", "a::b", "=debug", "a=fly", "info,,warn"] {
            assert!(parse_filter(text).is_err(), "{text}");
        }
    }
}
