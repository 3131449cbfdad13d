//! `plurix top`: what stations and running teams do, again and again.
//!
//! ```text
//!  teams ──slots in the heap──► Observer ──► Overview ──┬─► lines ──┬─► the terminal
//!  stations ──► page server ──► (a thread)   HeapView   │           └─► plain tables
//!                                            (two looks)└─► JSON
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

use crate::observer::ObserverArgs;
use crate::units::{format_duration, parse_duration};
use crate::{Exit, output, signals};
use heap_stats::HeapView;
use sampler::{Event, Observer, Sample, Sampler};
use screen::ExitReason;
use team_stats::TeamsView;
use team_table::{Line, LineKind};

const EXAMPLES: &str = "\
Examples:
  plurix top 127.0.0.1:7700
  plurix top node-1:7700 --keys keys --every 5s
  plurix top unix:heap/socket --once
  plurix top node-1:7700 --json | jq '.teams[] | [.name, .phases, .imbalance]'
  plurix top node-1:7700 --json | jq '.stations[] | [.station, .recent.commits_per_s]'

On a terminal, q, Esc and Ctrl-C end it, v switches between stations, teams and both, s sorts stations by
another column, r reverses them; elsewhere it writes a table each time, until it is
interrupted or the page server ends. Of what was done between two looks it shows rates; the first look
tells them since each team began, or the page server, and so does that at a team which has ended.
Stations say four times a second what they did for a team, and once a second what else.";

/// Stations tell no more often.
const MIN_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    target: ObserverArgs,
    /// How often to look.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_interval)]
    every: Duration,
    /// What to show.
    #[arg(long, value_enum, default_value_t)]
    view: View,
    /// Look once.
    #[arg(long)]
    once: bool,
    /// Print JSON: a line for each look.
    #[arg(long)]
    json: bool,
}

/// What is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum View {
    /// Stations and teams.
    #[default]
    All,
    /// The heap and its stations.
    Stations,
    /// Teams alone.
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

    fn shows_stations(self) -> bool {
        self != Self::Teams
    }

    fn shows_teams(self) -> bool {
        self != Self::Stations
    }

    /// The lines of what it shows.
    fn lines(self, heap: &HeapView, teams: &TeamsView, commits: &[f64]) -> Vec<Line> {
        let mut shown = Vec::new();
        if self.shows_stations() {
            shown.extend(heap_table::lines(heap, commits));
        }
        if self == Self::All {
            shown.push(Line {
                kind: LineKind::Plain,
                text: String::new(),
            });
        }
        if self.shows_teams() {
            shown.extend(team_table::lines(teams));
        }
        shown
    }
}

/// A look in JSON.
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
            "stations tell what they do every {minimum}; give at least that"
        ));
    }
    Ok(interval)
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let address = options.target.address();
    let mut config = plurix::Options::default();
    config.credentials = options.target.credentials()?;
    let mut observer = Observer::join(address.clone(), config)?;
    if options.once {
        Printer::new(options).print(observer.sample()?);
        return Ok(Exit::Done);
    }
    let (events, receiver) = mpsc::channel();
    let stop = events.clone();
    signals::on_stop(move || {
        // It has ended already if nobody hears it.
        let _ = stop.send(Event::Stop);
    })?;
    let _sampler =
        Sampler::spawn(observer, options.every, events).context("cannot start a thread")?;
    let reason = if options.json || !std::io::stdout().is_terminal() {
        print_all(Printer::new(options), &receiver)
    } else {
        screen::show(address.to_string(), options, &receiver)
            .context("cannot draw on this terminal; try --once")?
    };
    match reason {
        ExitReason::User(exit) => Ok(exit),
        ExitReason::Sampler(Event::Failed(error)) => Err(error.into()),
        ExitReason::Sampler(_) => {
            output::eprint_line("the page server has ended");
            Ok(Exit::Done)
        }
    }
}

/// Prints what is seen, until there is no more of it or nobody reads it.
fn print_all(mut printer: Printer, receiver: &Receiver<Event>) -> ExitReason {
    for event in receiver {
        match event {
            Event::Sample(sample) => {
                if !printer.print(*sample) {
                    return ExitReason::User(Exit::Done);
                }
            }
            Event::Stop => return ExitReason::User(Exit::Interrupted),
            Event::ServerShutdown | Event::Failed(_) => return ExitReason::Sampler(event),
        }
    }
    // The watch has failed; what it printed says why.
    ExitReason::User(Exit::Failed)
}

/// Writes looks to standard output.
struct Printer {
    as_json: bool,
    view: View,
    previous: Option<Sample>,
}

impl Printer {
    fn new(options: &Options) -> Self {
        Self {
            as_json: options.json,
            view: options.view,
            previous: None,
        }
    }

    /// Returns whether anybody reads it.
    fn print(&mut self, sample: Sample) -> bool {
        let previous = self.previous.as_ref();
        let previous_teams = previous.map_or(&[][..], |earlier| &earlier.teams);
        let teams = TeamsView::new(previous_teams, &sample.teams);
        let heap = HeapView::new(previous.map(|earlier| &earlier.status), &sample.status);
        let mut text = String::new();
        if self.as_json {
            text += &serde_json::to_string(&Output {
                heap: &heap,
                teams: &teams,
            })
            .expect("numbers and names are JSON");
            text.push('\n');
        } else {
            if previous.is_some() {
                text.push('\n');
            }
            for line in self.view.lines(&heap, &teams, &[]) {
                text += line.text.trim_end();
                text.push('\n');
            }
        }
        self.previous = Some(sample);
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_bytes())
            .and_then(|()| out.flush())
            .is_ok()
    }
}
