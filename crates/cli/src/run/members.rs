//! How the supervisor starts the members of a run, and handles their messages and exits.

use std::ffi::OsString;
use std::time::Instant;

use anyhow::{anyhow, bail};
use plurix::net::Address;
use serde_json::{Map, Value};

use super::event::ProcessEvent;
use super::plan::Who;
use super::process::Process;
use super::slot::Exited;
use super::supervisor::Supervisor;
use super::tally::Death;
use crate::member_events::{MemberEvent, MemberLine};
use crate::ready::Ready;
use crate::units::show_duration;

impl Supervisor {
    /// Starts a process for `who`.
    pub(super) fn launch(&mut self, who: Who) -> anyhow::Result<()> {
        let arguments = self.arguments(who)?;
        let slot = self.slots.entry(who).or_default();
        let process = slot.start(who, &self.program, &arguments, &self.events)?;
        let (pid, started) = (process.pid(), process.started);
        if slot.lives == 1 {
            self.record.started(who, pid, started);
        }
        if let Some(after) = slot.again_after.take() {
            self.successors.push((started + after, who));
        }
        Ok(())
    }

    /// Restarts the members whose back-off has expired.
    pub(super) fn restart_due(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let due = self.slots.iter().filter(|(_, it)| it.is_restart_due(now));
        let due: Vec<_> = due.map(|(who, _)| *who).collect();
        due.into_iter().try_for_each(|who| self.launch(who))
    }

    fn arguments(&self, who: Who) -> anyhow::Result<Vec<OsString>> {
        let mut arguments: Vec<OsString> = Vec::new();
        let passed_on = &self.options.passed_on;
        match who {
            Who::Server(number) => {
                arguments.extend(["page-server".into(), "--json".into(), "--dir".into()]);
                arguments.push(self.place.dir(number).into());
                // A port that was left to the system stays the same for the successor.
                let listen = match &self.server {
                    Some(_) if number == 0 => self.join_address()?,
                    _ => self.place.address(number),
                };
                let peers = self.place.addresses();
                arguments.extend(peers.map(|peers| format!("--peers={peers}").into()));
                arguments.push(format!("--listen={listen}").into());
                arguments.extend_from_slice(&passed_on.settings);
                arguments.extend(self.options.images.passed_on(number));
                // Its successors go on from where it was.
                if self.server.is_none() {
                    arguments.extend_from_slice(&passed_on.restore);
                }
            }
            Who::Station(number) => {
                arguments.extend(["station".into(), "--json".into()]);
                arguments.push(format!("--station={number}").into());
                let cache = self.options.station_cache_bytes;
                arguments.extend(cache.map(|bytes| format!("--cache-bytes={bytes}").into()));
                arguments.push(format!("--join={}", self.join_address()?).into());
                arguments.extend_from_slice(&passed_on.protection);
            }
        }
        arguments.extend_from_slice(&passed_on.logging);
        Ok(arguments)
    }

    /// Where the page server listens indeed.
    pub(super) fn join_address(&self) -> anyhow::Result<Address> {
        if let Some(several) = self.place.addresses() {
            return Ok(several);
        }
        let addresses = self.server.iter().flat_map(|server| &server.addresses);
        // Beside a TCP port it may have made a Unix socket, which it names first.
        let wanted = addresses
            .last()
            .ok_or_else(|| anyhow!("the page server listens nowhere"))?;
        Ok(wanted.parse()?)
    }

    pub(super) fn process_event(
        &mut self,
        who: Who,
        life: u32,
        at: Instant,
        what: ProcessEvent,
    ) -> anyhow::Result<()> {
        if !self.slots.entry(who).or_default().runs(life) {
            return Ok(());
        }
        match what {
            ProcessEvent::Ended => self.died(who, at)?,
            ProcessEvent::Line(line) => self.member_line(who, at, line),
        }
        Ok(())
    }

    /// Handles a line of a member's output.
    pub(super) fn member_line(&mut self, who: Who, at: Instant, line: String) {
        match serde_json::from_str(&line) {
            Ok(MemberLine::Ready(ready)) => self.ready(who, at, ready),
            Ok(MemberLine::Event(event)) => {
                self.record.told(who, &event);
                if event.begins_to_lead() {
                    self.leader = Some(who);
                }
                self.tally.checkpoints.told(&event);
                if let MemberEvent::Notice { text, .. } = event {
                    self.said(who, text);
                }
            }
            Err(_) => match serde_json::from_str::<Map<String, Value>>(&line) {
                Ok(logged) => self.view.logged(who, logged),
                Err(_) => self.said(who, line),
            },
        }
    }

    /// A process has said something that is for people.
    fn said(&mut self, who: Who, text: String) {
        if text.starts_with("warning: ") || text.contains(" WARN ") {
            self.view.announce(format_args!("{who}: {text}"));
        } else {
            self.view.line(format_args!("{who}: {text}"));
        }
        self.slots.entry(who).or_default().last_line = text;
    }

    /// A process has ended: records it and starts its successor, unless others take its work over.
    fn died(&mut self, who: Who, at: Instant) -> anyhow::Result<()> {
        let slot = self.slots.entry(who).or_default();
        let Some(Exited { pid, cause, reason }) = slot.exited(who, at)? else {
            return Ok(());
        };
        if who.is_server() && self.server.is_none() {
            bail!("{reason}");
        }
        self.record.died(who, pid, &cause, slot.is_killed, at);
        self.count_death(who, at, &cause);
        self.lose_disk(who);
        if self.options.spread && !who.is_server() && self.has_station() {
            self.slots.entry(who).or_default().restart_at = None;
        }
        self.restart_due()
    }

    /// Announces the death of a member, and adds it to the summary.
    pub(super) fn count_death(&mut self, who: Who, at: Instant, cause: &str) {
        let since = self.since_set_up(at);
        let slot = self.slots.entry(who).or_default();
        // One that died again before it was back is still away since the first time.
        if slot.death.is_none() {
            slot.death = Some((at, self.tally.deaths.len()));
            self.tally.deaths.push(Death {
                who,
                at_s: since.map(|since| since.as_secs_f64()),
                cause: cause.to_owned(),
                back_after_ms: None,
                incarnation: None,
            });
        }
        let when = since.map_or("before the program was set up".to_owned(), |since| {
            format!("at {:.2} s", since.as_secs_f64())
        });
        self.view.line(format_args!("{who} died ({cause}) {when}"));
    }

    /// Whether some station has a process.
    fn has_station(&self) -> bool {
        let mut slots = self.slots.iter();
        slots.any(|(who, slot)| !who.is_server() && slot.process.is_some())
    }

    /// In chaos one of several page servers loses its disk as well, once.
    fn lose_disk(&mut self, who: Who) {
        let (Who::Server(number @ 1..), Some(_)) = (who, &self.chaos) else {
            return;
        };
        let servers = self.slots.iter().filter(|(who, _)| who.is_server());
        let are_others_there =
            servers.filter(|(_, slot)| slot.is_ready()).count() as u32 >= self.options.page_servers;
        if self.has_lost_disk || !are_others_there {
            return;
        }
        let dir = self.place.dir(number);
        match std::fs::remove_dir_all(&dir) {
            Ok(()) => {
                self.has_lost_disk = true;
                let dir = dir.display();
                self.view
                    .line(format_args!("{who} has lost its disk, too: {dir} is gone"));
            }
            Err(error) => self
                .view
                .line(format_args!("{who} keeps its disk: {error}")),
        }
    }

    /// A process says that it is ready.
    fn ready(&mut self, who: Who, at: Instant, ready: Ready) {
        let (incarnation, told) = match &ready {
            Ready::PageServer(server) => {
                let (term, records) = (server.term, server.records);
                let replay = show_duration(server.replay());
                let from = match server.checkpoint {
                    Some(id) => format!("from checkpoint {id}, "),
                    None => String::new(),
                };
                let told = format!("in term {term}: {from}{records} records replayed in {replay}");
                for passed in &server.passed_over {
                    self.view.line(format_args!("{who}: warning: {passed}"));
                }
                (None, told)
            }
            Ready::Station(station) => {
                let incarnation = station.incarnation;
                (Some(incarnation), format!("as incarnation i{incarnation}"))
            }
        };
        let slot = self.slots.entry(who).or_default();
        slot.ready_at = Some(at);
        let death = slot.death.take();
        let pid = slot.process.as_ref().map(Process::pid);
        self.record.ready(who, pid, &ready, at);
        if let Some((died, index)) = death {
            let after = at.duration_since(died);
            let death = &mut self.tally.deaths[index];
            death.back_after_ms = Some(after.as_secs_f64() * 1e3);
            death.incarnation = incarnation;
            let after = show_duration(after);
            self.view
                .line(format_args!("{who} is back after {after} {told}"));
        }
        let term = match &ready {
            Ready::PageServer(server) => server.term,
            Ready::Station(_) => self.server.as_ref().map_or(0, |server| server.term),
        };
        self.kills.back(who, at, &ready, term);
        if let Ready::PageServer(server) = ready {
            self.tally.cluster.clone_from(&server.cluster);
            if server.leads {
                self.leader = Some(who);
            }
            let slots = self.slots.iter();
            let servers = slots.filter(|(who, slot)| who.is_server() && slot.is_ready());
            if self.server.is_none() {
                self.view.line(&server);
                if servers.count() < self.options.page_servers as usize {
                    return;
                }
            }
            if server.rolled_back {
                self.commit = server.commit;
            }
            self.server = Some(server);
        }
    }
}
