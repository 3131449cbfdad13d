//! Events that a member process reports to its supervisor, as JSON lines on standard output.
//!
//! ```text
//!   plurix page-server ──{"ready":"page_server",…}──────────────────────► plurix run
//!                      ──{"Begin":[TIME,"Checkpoint",{…}]}──────────────►
//!                      ──{"End":[TIME,"Checkpoint",{…}]}────────────────►
//!                      ──{"Notice":[TIME,"…"]}──────────────────────────►
//! ```
//!
//! Timestamps use the host's monotonic clock, which all its processes share. Any other line is
//! plain text for the user. A member without a supervisor prints its notices as plain text.

use std::fmt::Display;
use std::time::Duration;

use plurix::ServerEvent;
use plurix::team::Recovery;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::reporter::ready::Ready;
use crate::timeline::{Kind, Track};
use crate::timestamp::Timestamp;

/// One JSON line of a member's output.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum MemberLine {
    Ready(Ready),
    Event(MemberEvent),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum MemberEvent {
    /// A message for the user.
    Notice(Timestamp, String),
    /// A message that is shown even with `--quiet`.
    Warning(Timestamp, String),
    /// Start of an operation, with an object of attributes. Start and end are separate events, so
    /// that the operation is recorded even if the process crashes during it.
    Begin(Timestamp, Operation, Value),
    /// End of the latest operation of this kind, with the attributes that are known only now.
    End(Timestamp, Operation, Value),
    /// The station's team has caught up after a failure. Holds the time at which the team was
    /// complete again, and the durations of its restore and its recomputation.
    Recovered(Timestamp, [Duration; 2]),
}

/// A long-running operation of a page server.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Operation {
    Replay,
    Leader,
    Checkpoint,
}

impl MemberEvent {
    pub(crate) fn notice(text: impl Display) -> Self {
        Self::Notice(Timestamp::now(), text.to_string())
    }

    pub(crate) fn warning(text: impl Display) -> Self {
        Self::Warning(Timestamp::now(), text.to_string())
    }

    /// Describes a recovery that has just ended.
    pub(crate) fn recovered(it: Recovery) -> Self {
        let formed = Timestamp::now().before(it.restore + it.recomputation);
        Self::Recovered(formed, [it.restore, it.recomputation])
    }

    /// Converts a page server event that starts or ends a leadership or a checkpoint.
    pub(super) fn from_server_event(event: &ServerEvent) -> Option<Self> {
        use Operation::{Checkpoint, Leader};
        let at = Timestamp::now();
        Some(match event {
            ServerEvent::BecameLeader { term } => Self::Begin(at, Leader, json!({"term": term.0})),
            ServerEvent::Restarting => Self::End(at, Leader, json!({})),
            ServerEvent::CheckpointStarted { id, commit } => {
                let details = json!({"checkpoint": id.0, "commit": commit.0});
                Self::Begin(at, Checkpoint, details)
            }
            ServerEvent::CheckpointCompleted(taken) => {
                let details = json!({
                    "pages": taken.pages,
                    "pages_written": taken.changed + taken.compacted,
                    "bytes": taken.bytes,
                    "duration_ms": taken.duration_us as f64 / 1e3,
                });
                Self::End(at, Checkpoint, details)
            }
            ServerEvent::CheckpointFailed { error, .. } => {
                Self::End(at, Checkpoint, json!({"failed": error.to_string()}))
            }
            _ => return None,
        })
    }

    /// Adds this event to the timeline `track` of the member that has reported it.
    pub(crate) fn record(&self, track: &mut Track) {
        let name = |operation: Operation| format!("{operation:?}").to_lowercase();
        match self.clone() {
            Self::Notice(at, text) | Self::Warning(at, text) => {
                track.mark(Kind::Notice, &text, at, json!({}));
            }
            Self::Begin(at, it, details) => track.open(Kind::Reported, &name(it), at, details),
            Self::End(at, it, details) => track.close_reported(&name(it), at, details),
            Self::Recovered(..) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_lines_round_trip_through_json() {
        let now = Timestamp::now();
        let ready = Ready::Station {
            station: 1,
            incarnation: 2,
        };
        for sent in [
            MemberLine::Event(MemberEvent::warning("disk full")),
            MemberLine::Event(MemberEvent::Begin(now, Operation::Replay, json!({"a": 7}))),
            MemberLine::Event(MemberEvent::End(now, Operation::Replay, json!({}))),
            MemberLine::Ready(ready),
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
