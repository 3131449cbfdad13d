//! Events that a member process reports to its supervisor, as JSON lines on standard output.
//!
//! ```text
//!   plurix page-server ──{"ready":"page_server",…}──────────────────────► plurix run
//!                      ──{"event":"begin","name":"checkpoint",…}────────►
//!                      ──{"event":"end","name":"checkpoint",…}──────────►
//!                      ──{"event":"notice","at_ns":…,"text":…}──────────►
//! ```
//!
//! Timestamps use the host's monotonic clock, which all its processes share. Any other line is
//! plain text for the user. A member without a supervisor prints its notices as plain text.

use std::fmt::Display;

use plurix::ServerEvent;
use plurix::team::Recovery;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::reporter::ready::Ready;
use crate::timeline::{Details, MarkKind, SpanKind, Track, details};
use crate::timestamp::Timestamp;

/// One JSON line of a member's output.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum MemberLine {
    Ready(Ready),
    Event(MemberEvent),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub(crate) enum MemberEvent {
    /// A message for the user.
    Notice {
        #[serde(rename = "at_ns")]
        at: Timestamp,
        text: String,
        /// Whether the message is shown even with `--quiet`.
        is_warning: bool,
    },
    /// Start of a long-running operation. Start and end are separate events, so that the operation
    /// is recorded even if the process crashes during it.
    Begin {
        name: String,
        #[serde(rename = "at_ns")]
        at: Timestamp,
        /// Attributes of the operation. Keys end in their unit, such as `_ms`.
        #[serde(default)]
        details: Details,
    },
    /// End of the most recently started operation with this name.
    End {
        name: String,
        #[serde(rename = "at_ns")]
        at: Timestamp,
        /// Additional attributes, known only at the end.
        #[serde(default)]
        details: Details,
    },
    /// The station's team has caught up after a failure. See [`Recovery`].
    Recovered {
        /// When the team was complete again.
        #[serde(rename = "formed_ns")]
        formed: Timestamp,
        restore_ms: f64,
        recomputation_ms: f64,
    },
}

/// Event name for the period in which a page server is the leader.
const LEADERSHIP: &str = "leader";
/// Event name for a checkpoint.
pub(crate) const CHECKPOINT: &str = "checkpoint";

impl MemberEvent {
    pub(crate) fn notice(text: impl Display, is_warning: bool) -> Self {
        let (at, text) = (Timestamp::now(), text.to_string());
        Self::Notice {
            at,
            text,
            is_warning,
        }
    }

    /// Describes a recovery that has just ended.
    pub(crate) fn recovered(recovery: Recovery) -> Self {
        Self::Recovered {
            formed: Timestamp::now().before(recovery.restore + recovery.recomputation),
            restore_ms: recovery.restore.as_secs_f64() * 1e3,
            recomputation_ms: recovery.recomputation.as_secs_f64() * 1e3,
        }
    }

    pub(crate) fn begin<const N: usize>(name: &str, at: Timestamp, of: [(&str, Value); N]) -> Self {
        let (name, details) = (name.to_owned(), details(of));
        Self::Begin { name, at, details }
    }

    pub(crate) fn end<const N: usize>(name: &str, at: Timestamp, of: [(&str, Value); N]) -> Self {
        let (name, details) = (name.to_owned(), details(of));
        Self::End { name, at, details }
    }

    /// Returns whether this event reports that the page server has become the leader.
    pub(crate) fn is_leadership_start(&self) -> bool {
        matches!(self, Self::Begin { name, .. } if name == LEADERSHIP)
    }

    /// Converts a page server event that starts or ends a leadership or a checkpoint.
    pub(super) fn from_server_event(event: &ServerEvent) -> Option<Self> {
        let at = Timestamp::now();
        Some(match event {
            ServerEvent::BecameLeader { term } => {
                Self::begin(LEADERSHIP, at, [("term", term.0.into())])
            }
            ServerEvent::Restarting => Self::end(LEADERSHIP, at, []),
            ServerEvent::CheckpointStarted { id, commit } => {
                let details = [("checkpoint", id.0.into()), ("commit", commit.0.into())];
                Self::begin(CHECKPOINT, at, details)
            }
            ServerEvent::CheckpointCompleted(taken) => {
                let details = [
                    ("pages", taken.pages.into()),
                    ("pages_written", (taken.changed + taken.compacted).into()),
                    ("bytes", taken.bytes.into()),
                    ("duration_ms", (taken.duration_us as f64 / 1e3).into()),
                ];
                Self::end(CHECKPOINT, at, details)
            }
            ServerEvent::CheckpointFailed { error, .. } => {
                Self::end(CHECKPOINT, at, [("failed", error.to_string().into())])
            }
            _ => return None,
        })
    }

    pub(crate) fn record(&self, track: &mut Track) {
        match self.clone() {
            Self::Notice { at, text, .. } => track.mark(MarkKind::Notice, &text, at, details([])),
            Self::Begin { name, at, details } => track.open(SpanKind::Reported, &name, at, details),
            Self::End { name, at, details } => track.close_reported(&name, at, details),
            Self::Recovered { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reporter::ready::StationReady;

    #[test]
    fn member_lines_round_trip_through_json() {
        let now = Timestamp::now();
        let ready = StationReady {
            station: 1,
            incarnation: 2,
        };
        for sent in [
            MemberLine::Event(MemberEvent::notice("disk full", true)),
            MemberLine::Event(MemberEvent::begin("checkpoint", now, [("pages", 7.into())])),
            MemberLine::Event(MemberEvent::end("checkpoint", now, [])),
            MemberLine::Ready(Ready::Station(ready)),
        ] {
            let line = serde_json::to_string(&sent).unwrap();
            let parsed: MemberLine = serde_json::from_str(&line).unwrap();
            assert_eq!(parsed, sent, "{line}");
        }
        for line in ["warning: disk full", "7", "{}", r#"{"event":"party"}"#] {
            assert!(serde_json::from_str::<MemberLine>(line).is_err(), "{line}");
        }
    }
}
