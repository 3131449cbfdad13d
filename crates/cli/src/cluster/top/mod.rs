//! `plurix cluster top`: shows live statistics of stations and teams.
//!
//! ```text
//!  teams ──slots in the heap──► Observer ───► Screen ──┬─► text lines ──┬─► terminal UI
//!  stations ──► page server ──► (a thread)             └─► JSON         └─► plain tables
//! ```

mod heap;
mod rates;
mod sampler;
mod screen;
mod teams;

use std::io::IsTerminal;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use crossterm::event::{self, Event as Input};
use plurix::net::Address;

use crate::client::join::{is_shutdown, observer_options};
use crate::client::observer::ObserverArgs;
use crate::threads::spawn;
use crate::units::{format_duration, parse_duration};
use crate::{Exit, output, signals};
use sampler::{Observer, Sample, Sampler};
use screen::{Screen, Terminal, View};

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
const DRAW_ERROR: &str = "cannot draw on this terminal; try --once";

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

/// An event for the display loop.
enum Event {
    Sample(plurix::Result<Box<Sample>>),
    Input(Input),
    /// SIGINT or SIGTERM was received.
    Stop,
}

/// Parses `--interval`, which must be at least [`MIN_INTERVAL`].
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

/// Joins the cluster as an observer, and shows its statistics once or periodically.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (address, credentials) = options.target.resolve()?;
    let mut observer = Observer::join(address.clone(), observer_options(credentials))?;
    let mut screen = Screen::default();
    screen.view = options.view;
    if options.once {
        screen.update(observer.sample()?);
        print(options, &mut screen);
        return Ok(Exit::Done);
    }

    watch(options, &address, observer, screen)
}

/// Shows a new sample after each interval, until the user quits or the page server shuts down.
fn watch(
    options: &Options,
    address: &Address,
    observer: Observer,
    mut screen: Screen,
) -> anyhow::Result<Exit> {
    // A send fails only after the loop below has ended.
    let (sender, events) = mpsc::channel();
    let stop = sender.clone();
    let samples = sender.clone();
    signals::on_stop(move || _ = stop.send(Event::Stop))?;
    let report = move |it: plurix::Result<_>| _ = samples.send(Event::Sample(it.map(Box::new)));
    let _sampler = Sampler::spawn(observer, options.interval, report)?;
    let mut terminal = None;
    if !options.json && std::io::stdout().is_terminal() {
        terminal = Some(Terminal::open().context(DRAW_ERROR)?);
        spawn("plurix-keys", move || {
            while let Ok(input) = event::read() {
                if sender.send(Event::Input(input)).is_err() {
                    break;
                }
            }
        })?;
    }
    loop {
        if let Some(terminal) = &terminal {
            let interval = format_duration(options.interval);
            let sort = screen.sort_column();
            let keys = format!("q quits, v view, s sort ({sort}), r reverse");
            let title = format!("plurix cluster top  {address}, every {interval}; {keys}");
            terminal.draw(title, screen.lines()).context(DRAW_ERROR)?;
        }
        match events.recv()? {
            Event::Sample(Err(error)) if is_shutdown(&error) => break,
            Event::Sample(sample) => {
                screen.update(*sample?);
                if terminal.is_none() && !print(options, &mut screen) {
                    return Ok(Exit::Done);
                }
            }
            Event::Input(input) => {
                if let Some(exit) = input.as_key_event().and_then(|it| screen.handle_key(it)) {
                    return Ok(exit);
                }
            }
            Event::Stop => return Ok(Exit::Interrupted),
        }
    }
    drop(terminal);
    output::eprint_line("the page server has shut down");
    Ok(Exit::Done)
}

/// Prints the latest sample. Returns `false` if that has failed.
fn print(options: &Options, screen: &mut Screen) -> bool {
    if options.json {
        return output::print_bytes(format!("{}\n", screen.json()).as_bytes());
    }
    let lines = screen.lines().into_iter();
    let mut text = String::from_iter(lines.map(|it| format!("{}\n", it.content().trim_end())));
    // An empty line separates the samples.
    if !options.once {
        text.push('\n');
    }
    output::print_bytes(text.as_bytes())
}
