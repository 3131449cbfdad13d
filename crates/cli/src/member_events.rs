//! What a member says to the supervisor that has started it: lines of JSON on its standard output.
//!
//! ```text
//!   plurix page-server ──{"ready":"page_server",…}──────────────────────► plurix run
//!                      ──{"event":"begin","name":"checkpoint",…}────────►
//!                      ──{"event":"end","name":"checkpoint",…}──────────►
//!                      ──{"event":"notice","at_ns":…,"text":…}──────────►
//! ```
//!
//! Times are of the clock that all processes of a host share. A line that is neither is for people,
//! and so is what a member says that nobody supervises.

use std::fmt::Display;

use plurix::ServerEvent;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::member_timeline::MemberTimeline;
use crate::output;
use crate::ready::Ready;
use crate::timeline::{Details, Lane, MarkKind, SpanKind, Timeline, details};
use crate::timestamp::Timestamp;

/// A line of JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum MemberLine {
    Ready(Ready),
    Event(MemberEvent),
}

/// What has happened in a member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub(crate) enum MemberEvent {
    /// A person should know.
    Notice {
        #[serde(rename = "at_ns")]
        at: Timestamp,
        text: String,
    },
    /// Something begins that takes its time. Told in two events, it is seen even if the process dies in the
    /// middle of it.
    Begin {
        name: String,
        #[serde(rename = "at_ns")]
        at: Timestamp,
        /// Names end in their units.
        #[serde(default)]
        details: Details,
    },
    /// What has begun last under this name ends.
    End {
        name: String,
        #[serde(rename = "at_ns")]
        at: Timestamp,
        /// What is known now, too.
        #[serde(default)]
        details: Details,
    },
}

/// What a checkpoint took.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct CheckpointStats {
    pub(crate) pages_written: u64,
    pub(crate) bytes: u64,
    pub(crate) took_ms: f64,
}

/// As a leadership is called in events.
const LEADERSHIP: &str = "leads";
/// As a checkpoint is called in events.
const CHECKPOINT: &str = "checkpoint";

impl MemberEvent {
    pub(crate) fn notice(text: impl Display) -> Self {
        Self::Notice {
            at: Timestamp::now(),
            text: text.to_string(),
        }
    }

    /// Whether a page server tells that it leads from now on.
    pub(crate) fn is_leadership_start(&self) -> bool {
        matches!(self, Self::Begin { name, .. } if name == LEADERSHIP)
    }

    /// What a page server has noticed just now, if it begins or ends something that lasts.
    fn from_server_event(event: &ServerEvent) -> Option<Self> {
        let (name, at) = (CHECKPOINT.to_owned(), Timestamp::now());
        Some(match event {
            ServerEvent::BecameLeader { term } => Self::Begin {
                name: LEADERSHIP.to_owned(),
                at,
                details: details([("term", term.0.into())]),
            },
            ServerEvent::Restarting => Self::End {
                name: LEADERSHIP.to_owned(),
                at,
                details: Details::new(),
            },
            ServerEvent::CheckpointStarted { id, commit } => Self::Begin {
                name,
                at,
                details: details([("checkpoint", id.0.into()), ("commit", commit.0.into())]),
            },
            ServerEvent::CheckpointCompleted(checkpoint) => Self::End {
                name,
                at,
                details: details([
                    ("pages", checkpoint.pages.into()),
                    (
                        "pages_written",
                        (checkpoint.changed + checkpoint.compacted).into(),
                    ),
                    ("bytes", checkpoint.bytes.into()),
                    ("took_ms", (checkpoint.duration_us as f64 / 1e3).into()),
                ]),
            },
            ServerEvent::CheckpointFailed { error: why, .. } => Self::End {
                name,
                at,
                details: details([("failed", why.to_string().into())]),
            },
            _ => return None,
        })
    }

    /// If a checkpoint ends here: what it took, or nothing if it failed.
    pub(crate) fn checkpoint_end(&self) -> Option<Option<CheckpointStats>> {
        let Self::End { name, details, .. } = self else {
            return None;
        };
        let count = |key: &str| details.get(key).and_then(Value::as_u64);
        let stats = || {
            Some(CheckpointStats {
                pages_written: count("pages_written")?,
                bytes: count("bytes")?,
                took_ms: details.get("took_ms")?.as_f64()?,
            })
        };
        (name == CHECKPOINT).then(stats)
    }

    /// Puts it into a lane.
    pub(crate) fn record(&self, timeline: &mut Timeline, lane: Lane) {
        match self.clone() {
            Self::Notice { at, text } => {
                timeline.mark(lane, MarkKind::Notice, text, at, Details::new());
            }
            Self::Begin { name, at, details } => {
                timeline.open(lane, SpanKind::Reported, name, at, details);
            }
            Self::End { name, at, details } => timeline.close_reported(lane, &name, at, details),
        }
    }
}

/// How a member speaks.
#[derive(Debug, Clone)]
pub(crate) struct Reporter {
    /// Whoever listens reads JSON.
    is_supervised: bool,
    timeline: Option<MemberTimeline>,
}

impl Reporter {
    pub(crate) fn new(is_supervised: bool, timeline: Option<MemberTimeline>) -> Self {
        Self {
            is_supervised,
            timeline,
        }
    }

    /// Says that it is ready, in the first line of all.
    pub(crate) fn ready(&self, ready: &Ready, json: bool) {
        self.timeline
            .iter()
            .for_each(|timeline| timeline.ready(ready));
        if json {
            let json = serde_json::to_string(ready);
            output::print_line(json.expect("strings and numbers are JSON"));
        } else {
            output::print_line(ready);
        }
    }

    /// Says what has happened. People are not told how long everything took.
    pub(crate) fn report(&self, event: MemberEvent) {
        self.timeline
            .iter()
            .for_each(|timeline| timeline.event(&event));
        match event {
            event if self.is_supervised => {
                let json = serde_json::to_string(&MemberLine::Event(event));
                output::print_line(json.expect("strings and numbers are JSON"));
            }
            MemberEvent::Notice { text, .. } => output::eprint_line(text),
            MemberEvent::Begin { .. } | MemberEvent::End { .. } => {}
        }
    }

    /// Says what a page server has noticed just now.
    pub(crate) fn server_event(&self, server_event: &ServerEvent) {
        if let Some(span) = MemberEvent::from_server_event(server_event) {
            self.report(span);
        }
        if server_event.is_notable() {
            self.report(MemberEvent::notice(server_event));
        }
    }

    /// The session is over, and another one shall begin.
    pub(crate) fn session_lost(&self, error: impl Display) {
        self.timeline.iter().for_each(MemberTimeline::session_lost);
        self.report(MemberEvent::notice(format_args!("joining anew: {error}")));
    }

    /// Writes the timeline, if there is one.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        self.timeline
            .as_ref()
            .map_or(Ok(()), MemberTimeline::finish)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ready::StationReady;

    #[test]
    fn member_lines_round_trip_through_json() {
        let now = Timestamp::now();
        let (station, incarnation) = (1, 2);
        for sent in [
            MemberLine::Event(MemberEvent::notice("no room")),
            MemberLine::Event(MemberEvent::Begin {
                name: "checkpoint".to_owned(),
                at: now,
                details: details([("pages", 7.into())]),
            }),
            MemberLine::Event(MemberEvent::End {
                name: "checkpoint".to_owned(),
                at: now,
                details: Details::new(),
            }),
            MemberLine::Ready(Ready::Station(StationReady {
                station,
                incarnation,
            })),
        ] {
            let line = serde_json::to_string(&sent).unwrap();
            let parsed: MemberLine = serde_json::from_str(&line).unwrap();
            assert_eq!(parsed, sent, "{line}");
        }
        for line in ["warning: no room", "7", "{}", r#"{"event":"party"}"#] {
            assert!(serde_json::from_str::<MemberLine>(line).is_err(), "{line}");
        }
    }
}
