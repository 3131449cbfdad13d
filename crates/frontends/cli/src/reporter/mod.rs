//! How page servers, stations and witnesses report events to the user or to their supervisor.

pub(crate) mod events;
pub(crate) mod ready;
pub(crate) mod supervised;
pub(crate) mod timeline;

use std::fmt::Display;

use plurix::ServerEvent;

use crate::output;
use events::{MemberEvent, MemberLine};
use ready::Ready;
use timeline::MemberTimeline;

/// Reports a member's events to its supervisor or the user, and to its timeline.
#[derive(Debug, Clone)]
pub(crate) struct Reporter {
    /// Set if a supervisor reads the output, in which case events are printed as JSON.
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

    /// Prints the ready line, which is the first line on the member's standard output.
    pub(crate) fn ready(&self, ready: &Ready, json: bool) {
        self.timeline
            .iter()
            .for_each(|timeline| timeline.ready(ready));
        if json {
            let json = serde_json::to_string(ready);
            output::print_line(json.expect("strings and numbers always serialize"));
        } else {
            output::print_line(ready);
        }
    }

    /// Reports an event. Without a supervisor, only notices are printed.
    pub(crate) fn report(&self, event: MemberEvent) {
        self.timeline
            .iter()
            .for_each(|timeline| timeline.event(&event));
        match event {
            event if self.is_supervised => {
                let json = serde_json::to_string(&MemberLine::Event(event));
                output::print_line(json.expect("strings and numbers always serialize"));
            }
            MemberEvent::Notice { text, .. } => output::eprint_line(text),
            MemberEvent::Begin { .. } | MemberEvent::End { .. } => {}
        }
    }

    /// Reports a page server event that has just occurred.
    pub(crate) fn server_event(&self, event: &ServerEvent) {
        if let Some(span) = MemberEvent::from_server_event(event) {
            self.report(span);
        }
        if event.is_notable() {
            self.report(MemberEvent::notice(event));
        }
    }

    /// Reports that the session was lost and that the member is rejoining.
    pub(crate) fn session_lost(&self, error: impl Display) {
        self.timeline.iter().for_each(MemberTimeline::session_lost);
        self.report(MemberEvent::notice(format_args!("rejoining: {error}")));
    }

    /// Writes the timeline, if there is one.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        self.timeline
            .as_ref()
            .map_or(Ok(()), MemberTimeline::finish)
    }
}
