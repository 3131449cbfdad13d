//! The supervisor's part in a run on several hosts.

use std::time::Instant;

use super::Supervisor;
use crate::run::event::Event;
use crate::run::hosts::{HostEvent, Interrupted, Launcher};
use crate::run::options::Options;
use crate::run::progress::ProgressView;

impl Launcher for Supervisor {
    fn options(&self) -> &Options {
        &self.options
    }

    fn view(&self) -> &ProgressView {
        &self.view
    }

    fn set_page_servers(&mut self, count: u32) {
        self.options.page_servers = count;
    }

    fn check_continue(&mut self) -> anyhow::Result<()> {
        while let Ok(Event::Stop { is_interrupt }) = self.inbox.try_recv() {
            self.on_stop_signal(is_interrupt);
        }
        if self.poll_preemption() {
            return Err(Interrupted.into());
        }
        self.check_timeout()
    }

    fn handle_host_events(&mut self, events: Vec<HostEvent>) {
        for item in events {
            match item {
                HostEvent::Line(member, line) => self.handle_line(member, Instant::now(), line),
                HostEvent::Exited(member, cause) => {
                    self.record_failure(member, Instant::now(), &cause)
                }
                HostEvent::Signaled(host) => self.on_reported_signal(format_args!("host {host}")),
                HostEvent::Notice(text) => self.view.info(text),
                HostEvent::Warning(text) => self.view.warning(text),
            }
        }
    }
}
