//! `plurix cluster top`: shows live statistics of stations and teams.
//!
//! ```text
//!  teams ──slots in the heap──► Observer ──► TeamsView ──┬─► text lines ──┬─► terminal UI
//!  stations ──► page server ──► (a thread)   HeapView    │                └─► plain tables
//!                                        (two samples)   └─► JSON
//! ```

mod heap_stats;
mod heap_table;
mod sampler;
mod screen;
mod team_stats;
mod team_table;

use std::io::{IsTerminal, Write};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::client::join::observer_options;
use crate::client::observer::ObserverArgs;
use crate::units::{format_duration, parse_duration};
use crate::{Exit, output, signals};
use heap_stats::HeapView;
use sampler::{Event, Observer, Sample, Sampler};
use screen::ExitReason;
use team_stats::TeamsView;
use team_table::Line;

const EXAMPLES: &str = "\
Examples:
  plurix cluster top 127.0.0.1:7700
  plurix cluster top node-1:7700 --keys keys --interval 5s
  plurix cluster top unix:heap/socket --once
  plurix cluster top --via a --dir job
  plurix cluster top node-1:7700 --json | jq '.teams[] | [.name, .phases, .imbalance]'
  plurix cluster top node-1:7700 --json | jq '.stations[] | [.station, .recent.commits_per_s]'

Keys: q, Esc or Ctrl-C quits, v switches the view, s changes the sort column, r reverses the order.
If stdout is not a terminal, a table is printed for each sample until the command is interrupted or
the page server shuts down.

Rates cover the time between two samples. For the first sample and for finished teams, they cover
the time since the team or the page server started. Stations publish team statistics four times per
second, and other statistics once per second.";

/// Minimum sampling interval. Stations do not publish statistics more often.
const MIN_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    target: ObserverArgs,
    /// Interval between samples.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
    /// Tables to show.
    #[arg(long, value_enum, default_value_t)]
    view: View,
    /// Print one sample and exit.
    #[arg(long)]
    once: bool,
    /// Print one line of JSON per sample.
    #[arg(long)]
    json: bool,
}

/// Selects the tables to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum View {
    /// Stations and teams.
    #[default]
    All,
    /// The heap and its stations.
    Stations,
    /// Teams only.
    Teams,
}

impl View {
    fn next(self) -> Self {
        match self {
            Self::All => Self::Stations,
            Self::Stations => Self::Teams,
            Self::Teams => Self::All,
        }
    }

    fn lines(self, heap: &HeapView, teams: &TeamsView, commits: &[f64]) -> Vec<Line> {
        let (heap, teams) = (heap_table::lines(heap, commits), team_table::lines(teams));
        match self {
            Self::All => [heap, teams].join(&Line::plain("")),
            Self::Stations => heap,
            Self::Teams => teams,
        }
    }
}

/// JSON output for one sample.
#[derive(Debug, Serialize)]
struct Output<'a> {
    #[serde(flatten)]
    heap: &'a HeapView,
    #[serde(flatten)]
    teams: &'a TeamsView,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    if interval < MIN_INTERVAL {
        let minimum = format_duration(MIN_INTERVAL);
        return Err(format!(
            "expected at least {minimum}, the interval at which stations publish statistics"
        ));
    }
    Ok(interval)
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (address, credentials) = options.target.resolve()?;
    let mut observer = Observer::join(address.clone(), observer_options(credentials))?;
    if options.once {
        // Ignore write errors: the reader may have closed the pipe.
        let _ = print_sample(options, None, &observer.sample()?);
        return Ok(Exit::Done);
    }
    let (events, receiver) = mpsc::channel();
    let stop = events.clone();
    signals::on_stop(move || {
        // The main loop may already have exited.
        let _ = stop.send(Event::Stop);
    })?;
    let _sampler =
        Sampler::spawn(observer, options.interval, events).context("cannot start a thread")?;
    let reason = if options.json || !std::io::stdout().is_terminal() {
        print_all(options, &receiver)
    } else {
        screen::show(address.to_string(), options, &receiver)
            .context("cannot draw on this terminal; try --once")?
    };
    match reason {
        ExitReason::User(exit) => Ok(exit),
        ExitReason::Sampler(Event::Failed(error)) => Err(error.into()),
        ExitReason::Sampler(_) => {
            output::eprint_line("the page server has shut down");
            Ok(Exit::Done)
        }
    }
}

/// Prints each sample until sampling ends or stdout is closed.
fn print_all(options: &Options, receiver: &Receiver<Event>) -> ExitReason {
    let mut previous = None;
    for event in receiver {
        match event {
            Event::Sample(sample) => {
                let printed = print_sample(options, previous.as_ref(), &sample);
                if !output::check("standard output", printed) {
                    return ExitReason::User(Exit::Done);
                }
                previous = Some(*sample);
            }
            Event::Stop => return ExitReason::User(Exit::Interrupted),
            Event::ServerShutdown | Event::Failed(_) => return ExitReason::Sampler(event),
        }
    }
    // The sampler thread has panicked and printed the reason.
    ExitReason::User(Exit::Failed)
}

fn print_sample(options: &Options, previous: Option<&Sample>, now: &Sample) -> std::io::Result<()> {
    let (heap, teams) = &now.since(previous);
    let text = if options.json {
        serde_json::to_string(&Output { heap, teams })?
    } else {
        let lines = options.view.lines(heap, teams, &[]);
        let separator = previous.map(|_| "");
        let lines = lines.iter().map(|line| line.text.trim_end());
        let lines: Vec<_> = separator.into_iter().chain(lines).collect();
        lines.join("\n")
    };
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()
}
