//! How page servers and stations report events to the user or to their supervisor.

pub(crate) mod events;
pub(crate) mod ready;
pub(crate) mod supervised;

use std::fmt::Display;
use std::sync::{Arc, Mutex};

use plurix::ServerEvent;
use serde_json::json;

use crate::output;
use crate::threads::lock;
use crate::timeline::{Kind, Lane, Timeline, TimelineFile, Track};
use crate::timestamp::Timestamp;
use events::MemberEvent;
use ready::Ready;

/// Reports a member's events to its supervisor or the user, and to its timeline.
#[derive(Debug, Clone)]
pub(crate) struct Reporter {
    /// Set if a supervisor reads the output, in which case events are printed as JSON.
    is_supervised: bool,
    lane: Lane,
    /// The member's own `--timeline`, which clones of this reporter share.
    timeline: Option<(TimelineFile, Arc<Mutex<Timeline>>)>,
}

impl Reporter {
    fn record(&self, record: impl FnOnce(&mut Track, Timestamp)) {
        if let Some((_, timeline)) = &self.timeline {
            record(lock(timeline).track(self.lane), Timestamp::now());
        }
    }

    /// Begins the next stage of this process's life on the timeline.
    fn switch_span(&self, kind: Kind, name: &str) {
        let pid = json!({"pid": std::process::id()});
        self.record(|track, now| track.switch(kind, name, now, pid));
    }

    /// Prints the ready line, which is the first line on the member's standard output.
    pub(crate) fn ready(&self, ready: &Ready, json: bool) {
        self.record(|track, now| ready.record(track, std::process::id(), now));
        if json {
            output::print_line(json!(ready));
        } else {
            output::print_line(ready);
        }
    }

    /// Reports an event. Without a supervisor, only notices are printed.
    pub(crate) fn report(&self, event: MemberEvent) {
        self.record(|track, _| event.record(track));
        if self.is_supervised {
            output::print_line(json!(event));
        } else if let MemberEvent::Notice(_, text) | MemberEvent::Warning(_, text) = event {
            output::eprint_line(text);
        }
    }

    /// Reports a message for the user.
    pub(crate) fn notice(&self, text: impl Display) {
        self.report(MemberEvent::notice(text));
    }

    pub(crate) fn warning(&self, text: impl Display) {
        self.report(MemberEvent::warning(format_args!("warning: {text}")));
    }

    /// Reports a page server event that has just occurred.
    pub(crate) fn server_event(&self, event: &ServerEvent) {
        if let Some(span) = MemberEvent::from_server_event(event) {
            self.report(span);
        }
        if !event.is_notable() {
            return;
        }
        if event.is_warning() {
            self.report(MemberEvent::warning(event));
        } else {
            self.notice(event);
        }
    }

    /// Reports that the session was lost and that the member is rejoining.
    pub(crate) fn session_lost(&self, error: impl Display) {
        self.switch_span(Kind::Recovery, "rejoining");
        self.notice(format_args!("rejoining: {error}"));
    }

    /// Ends the timeline, if there is one, and writes it to its file.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        let Some((file, timeline)) = &self.timeline else {
            return Ok(());
        };
        let mut timeline = lock(timeline);
        let title = format!("plurix {}: pid {}", self.lane.name(), std::process::id());
        timeline.finish(Timestamp::now(), title, None);
        file.write(&timeline)
    }
}
