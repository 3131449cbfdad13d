//! `plurix report`: draws a job's history as a [timeline](crate::timeline).

use std::io::{BufRead as _, BufReader};

use clap::Args;
use serde_json::json;

use super::status::Summary;
use crate::control_directory::record::{Event, State};
use crate::control_directory::{Directory, EVENTS};
use crate::timeline::{Kind, Lane, Timeline, TimelineFile};
use crate::timestamp::Timestamp;
use crate::units::format_span;
use crate::{Exit, output};

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    job: Directory,
    /// The file to write: .html, .svg, or .json for ui.perfetto.dev.
    #[arg(long, short, value_name = "FILE", default_value = "report.html")]
    output: TimelineFile,
}

/// Reads the job's history, and writes it as a timeline.
pub(super) fn run(options: &Options) -> anyhow::Result<Exit> {
    let directory = &options.job;
    let summary = Summary::new(directory, directory.record()?);
    let files = directory.open_log(EVENTS).into_iter().flatten();
    let lines = files.flat_map(|it| BufReader::new(it).split(b'\n').map_while(Result::ok));
    // A crash can leave an incomplete line.
    let mut events: Vec<(u64, Event)> = lines.flat_map(|it| serde_json::from_slice(&it)).collect();
    // Some events are appended only when their consequences are known.
    events.sort_by_key(|(at, _)| *at);
    options.output.write(&draw(&summary, events))?;
    output::print_line(format_args!("wrote {}", options.output.path.display()));
    Ok(Exit::Done)
}

/// Draws the job's `events`, which are sorted by their times, and lists the important ones as text.
fn draw(summary: &Summary, events: Vec<(u64, Event)>) -> Timeline {
    let time = Timestamp::from_millis;
    let record = &summary.record;
    let begin = events.first().map_or(record.updated_unix_ms, |(at, _)| *at);
    let mut timeline = Timeline::new(time(begin));
    let mut history = Vec::new();
    // Show these lanes even if they stay empty.
    for lane in [Lane::Job, Lane::Checkpoints, Lane::Repeated] {
        timeline.track(lane);
    }
    for (at, event) in events {
        let until_now = |duration_ms| time(at.saturating_sub(duration_ms))..time(at);
        let text = match event {
            Event::Start { host } => {
                let track = timeline.track(Lane::Job);
                track.switch(Kind::Running, &host, time(at), json!({}));
                format!("a run starts on {host}")
            }
            Event::End { state } => {
                timeline.track(Lane::Job).close(time(at));
                match state {
                    State::Finished => "the job finishes",
                    State::Failed => "the run fails",
                    State::Lost => "the run is killed",
                    _ => "the run stops",
                }
                .to_owned()
            }
            Event::Checkpoint {
                number,
                duration_ms,
            } => {
                let name = format!("checkpoint {number}");
                let track = timeline.track(Lane::Checkpoints);
                track.span(Kind::Running, &name, until_now(duration_ms));
                continue;
            }
            Event::Process { name, duration_ms } => {
                let track = timeline.track(Lane::Job);
                track.span(Kind::Reported, &name, until_now(duration_ms));
                continue;
            }
            Event::Recovery {
                failed_unix_ms,
                lost_ms,
            } => {
                let lost = format_span(lost_ms);
                let failed = time(failed_unix_ms);
                let track = timeline.track(Lane::Job);
                track.mark(Kind::Kill, "failure", failed, json!({}));
                let track = timeline.track(Lane::Repeated);
                track.span(Kind::Recovery, &lost, time(at)..time(at + lost_ms));
                format!("the program recovers, and repeats {lost} of work")
            }
            Event::Message { text } => text.trim_end().to_owned(),
        };
        let at = std::time::UNIX_EPOCH + std::time::Duration::from_millis(at);
        history.push(format!("{}  {text}", humantime::format_rfc3339_seconds(at)));
    }
    let text = [summary.lines().join("\n"), history.join("\n")].join("\n\n");
    let command = record.command.replace(": ", " ");
    let title = format!("{command}: {}", summary.headline());
    timeline.finish(time(record.updated_unix_ms), title, Some(text));
    timeline
}
