//! How the supervisor starts the members of a run, and handles their messages and exits.

use std::ffi::OsString;
use std::time::Instant;

use anyhow::{anyhow, bail};
use plurix::net::Address;
use plurix::team::TeamError;
use plurix_jobs::native::NO_HOST;
use serde_json::{Map, Value};

use super::Supervisor;
use crate::client::args::PLAIN_WARNING;
use crate::reporter::events::{MemberEvent, MemberLine};
use crate::reporter::ready::Ready;
use crate::resume_gate::station_argument;
use crate::run::emulation::Emulation;
use crate::run::event::ProcessEvent;
use crate::run::kill_spec::MemberId;
use crate::run::process::Process;
use crate::run::stats::Failure;
use crate::units::format_duration;

impl Supervisor {
    /// Starts a process for `member`.
    pub(super) fn launch(&mut self, member: MemberId) -> anyhow::Result<()> {
        let arguments = self.arguments(member)?;
        let (program, arguments) = match &self.emulation {
            Some(emulation) => emulation.command(member, &self.program, &arguments),
            None => (self.program.clone(), arguments),
        };
        let slot = self.slots.entry(member).or_default();
        let process = slot.start(member, &program, &arguments, &self.events)?;
        let (pid, started) = (process.pid(), process.started);
        if slot.start_count == 1 {
            self.recorder.started(member, pid, started);
        }
        if let Some(after) = slot.kill_next_after.take() {
            self.repeat_kills.push((started + after, member));
        }
        Ok(())
    }

    /// Starts the members that need a running page server.
    pub(super) fn launch_clients(&mut self) -> anyhow::Result<()> {
        let stores = self.emulation.as_ref().map_or(0, |it| it.stores);
        let stations = (1..=self.options.stations).map(MemberId::Station);
        let mut members = (1..=stores).map(MemberId::Server).chain(stations);
        members.try_for_each(|member| self.launch(member))
    }

    /// Restarts the members whose back-off has expired.
    pub(super) fn restart_due(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let due = self.slots.iter().filter(|(_, it)| it.is_restart_due(now));
        let due: Vec<_> = due.map(|(member, _)| *member).collect();
        due.into_iter().try_for_each(|member| self.launch(member))
    }

    fn arguments(&self, member: MemberId) -> anyhow::Result<Vec<OsString>> {
        let mut arguments: Vec<OsString> = Vec::new();
        let forwarded = &self.options.forwarded;
        match (member, &self.emulation) {
            (MemberId::Server(number @ 1..), Some(emulation)) => {
                arguments = emulation.store_arguments(number);
                arguments.extend_from_slice(&forwarded.settings);
            }
            (MemberId::Server(number), _) => {
                arguments.extend(["page-server".into(), "--json".into(), "--dir".into()]);
                arguments.push(self.run_dir.dir(number).into());
                // If the OS chose the port, a restarted server must listen on the same one.
                let listen = match &self.server {
                    Some(_) if number == 0 => self.join_address()?,
                    _ => self.run_dir.address(number),
                };
                let peers = self.run_dir.addresses();
                arguments.extend(peers.map(|peers| format!("--peers={peers}").into()));
                arguments.push(format!("--listen={listen}").into());
                arguments.extend_from_slice(&forwarded.settings);
                arguments.extend(self.options.backup.forwarded_args(number));
                // Only the first start applies `--restore`. A restart must not roll back again.
                if self.server.is_none() {
                    arguments.extend_from_slice(&forwarded.restore);
                }
            }
            (MemberId::Station(number), emulation) => {
                arguments.extend(["station".into(), "--json".into()]);
                arguments.push(format!("--station={number}").into());
                arguments.extend(self.resumption.map(|it| station_argument(it.id)));
                let cache = self.options.station_cache_bytes;
                arguments.extend(cache.map(|bytes| format!("--cache-bytes={bytes}").into()));
                let join = match emulation {
                    Some(_) => Emulation::server_address(0).into(),
                    None => self.join_address()?,
                };
                arguments.push(format!("--join={join}").into());
                arguments.extend_from_slice(&forwarded.security);
            }
        }
        arguments.extend_from_slice(&forwarded.logging);
        Ok(arguments)
    }

    /// Returns the address at which processes on this host reach the page servers.
    pub(super) fn join_address(&self) -> anyhow::Result<Address> {
        if let Some(peers) = self.run_dir.addresses() {
            return Ok(peers);
        }
        if self.emulation.is_some() {
            return Ok(self.run_dir.address(0));
        }
        let addresses = self.server.iter().flat_map(|server| &server.addresses);
        // A server on a TCP port may also have a Unix socket, which it lists first.
        let address = addresses
            .last()
            .ok_or_else(|| anyhow!("the page server reported no listen address"))?;
        Ok(address.parse()?)
    }

    pub(super) fn handle_process_event(
        &mut self,
        member: MemberId,
        attempt: u32,
        at: Instant,
        event: ProcessEvent,
    ) -> anyhow::Result<()> {
        let process = self.slots.entry(member).or_default().process.as_ref();
        if process.is_none_or(|it| it.attempt != attempt) {
            return Ok(());
        }
        match event {
            ProcessEvent::Exited => self.handle_exit(member, at)?,
            ProcessEvent::Line(line) => self.handle_line(member, at, line),
        }
        Ok(())
    }

    /// Handles a line of a member's output.
    pub(super) fn handle_line(&mut self, member: MemberId, at: Instant, line: String) {
        if let Some(error) = self.fatal_error_in(member, &line) {
            self.fatal_error = Some(error);
            return;
        }
        match serde_json::from_str(&line) {
            Ok(MemberLine::Ready(ready)) => self.handle_ready(member, at, ready),
            Ok(MemberLine::Signaled { .. }) => self.on_reported_signal(member),
            Ok(MemberLine::Event(event)) => {
                self.recorder.on_event(member, &event);
                if event.is_leadership_start() {
                    self.leader = Some(member);
                }
                self.stats.on_event(member, &event, self.remote.is_none());
                if let MemberEvent::Notice { text, .. } = event {
                    self.show_message(member, text);
                }
            }
            Err(_) => match serde_json::from_str::<Map<String, Value>>(&line) {
                Ok(logged) => self.view.forward_log(member, logged),
                Err(_) if line == PLAIN_WARNING => {}
                Err(_) => self.show_message(member, line),
            },
        }
    }

    /// Returns the error that ends the run, if a member's `line` reports one that no restart fixes.
    fn fatal_error_in(&mut self, member: MemberId, line: &str) -> Option<String> {
        // In a JSON line, the message ends at the closing quote.
        let text_after = |prefix| line.split_once(prefix)?.1.split('"').next();
        for prefix in [NO_HOST, TeamError::CHECKPOINT_UNAVAILABLE] {
            if let Some(reason) = text_after(prefix) {
                return Some(format!("{prefix}{reason}"));
            }
        }
        let reason = text_after(TeamError::UNSUITABLE_HOST)?;
        self.unsuitable.insert(member);
        let is_last = self.unsuitable.len() >= self.options.stations as usize;
        is_last.then(|| format!("{NO_HOST}{reason}"))
    }

    /// Shows a member's message to the user, and remembers it as a possible exit reason.
    fn show_message(&mut self, member: MemberId, text: String) {
        if text.starts_with("warning: ") || text.contains(" WARN ") {
            self.view.announce(format_args!("{member}: {text}"));
        } else {
            self.view.info(format_args!("{member}: {text}"));
        }
        self.slots.entry(member).or_default().last_line = text;
    }

    /// Records the exit of a member's process and restarts it, unless the surviving stations take
    /// over its work.
    fn handle_exit(&mut self, member: MemberId, at: Instant) -> anyhow::Result<()> {
        let slot = self.slots.entry(member).or_default();
        let Some(exit) = slot.exited(member, at)? else {
            return Ok(());
        };
        if member.is_server() && self.server.is_none() && !exit.is_signaled {
            bail!("{}", exit.reason);
        }
        self.recorder.failed(member, &exit, slot.is_killed, at);
        self.record_failure(member, at, &exit.cause);
        if exit.is_signaled {
            self.on_reported_signal(member);
        }
        if let Some(injected_at) = self.faults.injected_at(exit.pid) {
            self.stats.on_detected(member, injected_at);
        }
        self.inject_disk_loss(member);
        if self.options.shrinks_on_failure() && !member.is_server() && self.has_station() {
            self.slots.entry(member).or_default().restart_at = None;
        }
        self.restart_due()
    }

    /// Prints the failure of a member and adds it to the summary.
    pub(super) fn record_failure(&mut self, member: MemberId, at: Instant, cause: &str) {
        let since = self.since_set_up(at);
        let slot = self.slots.entry(member).or_default();
        // If the member fails again before it is ready, its downtime counts from the first failure.
        if slot.failure.is_none() {
            slot.failure = Some((at, self.stats.failures.len()));
            self.stats
                .failures
                .push(Failure::new(member, (at, since), cause));
        }
        let when = since.map_or("before the program was set up".to_owned(), |since| {
            format!("at {:.2} s", since.as_secs_f64())
        });
        self.view
            .info(format_args!("{member} failed ({cause}) {when}"));
    }

    /// Returns whether any station process is running.
    fn has_station(&self) -> bool {
        let mut slots = self.slots.iter();
        slots.any(|(member, slot)| !member.is_server() && slot.process.is_some())
    }

    /// Deletes the data directory of a failed page server. This happens once per `--chaos` run, and
    /// only if the heap is replicated.
    fn inject_disk_loss(&mut self, member: MemberId) {
        let (MemberId::Server(number @ 1..), Some(_)) = (member, &self.chaos) else {
            return;
        };
        let servers = self.slots.iter().filter(|(member, _)| member.is_server());
        let are_others_ready =
            servers.filter(|(_, slot)| slot.is_ready()).count() as u32 >= self.options.page_servers;
        if self.has_lost_disk || !are_others_ready {
            return;
        }
        let dir = self.run_dir.dir(number);
        let message = match std::fs::remove_dir_all(&dir) {
            Ok(()) => {
                self.has_lost_disk = true;
                format!(
                    "simulating disk loss of {member}: deleted {}",
                    dir.display()
                )
            }
            Err(error) => format!("cannot simulate disk loss of {member}: {error}"),
        };
        self.view.info(message);
    }

    /// Handles the ready message of a member.
    fn handle_ready(&mut self, member: MemberId, at: Instant, ready: Ready) {
        let (incarnation, detail) = match &ready {
            Ready::PageServer(server) => {
                let (term, records) = (server.term, server.records);
                let replay = format_duration(server.replay_time());
                let from = match server.checkpoint {
                    Some(id) => format!("from checkpoint {id}, "),
                    None => String::new(),
                };
                let detail =
                    format!("in term {term}: {from}{records} records replayed in {replay}");
                for skipped in &server.skipped {
                    self.view.info(format_args!("{member}: warning: {skipped}"));
                }
                (None, detail)
            }
            Ready::Store(_) => (None, "as a store-only server".to_owned()),
            Ready::Station(station) => {
                let incarnation = station.incarnation;
                (Some(incarnation), format!("as incarnation i{incarnation}"))
            }
        };
        let slot = self.slots.entry(member).or_default();
        slot.ready_at = Some(at);
        let failure = slot.failure.take();
        let pid = slot.process.as_ref().map(Process::pid);
        self.recorder.ready(member, pid, &ready, at);
        if let Some((failed_at, index)) = failure {
            let after = at.duration_since(failed_at);
            let failure = &mut self.stats.failures[index];
            failure.ready_after_ms = Some(after.as_secs_f64() * 1e3);
            failure.incarnation = incarnation;
            let after = format_duration(after);
            self.view
                .info(format_args!("{member} recovered after {after} {detail}"));
        }
        let term = match &ready {
            Ready::PageServer(server) => server.term,
            Ready::Store(_) | Ready::Station(_) => {
                self.server.as_ref().map_or(0, |server| server.term)
            }
        };
        self.faults.on_ready(member, at, &ready, term);
        if let Ready::PageServer(server) = ready {
            self.stats.cluster.clone_from(&server.cluster);
            if server.is_leader {
                self.leader = Some(member);
            }
            let slots = self.slots.iter();
            let servers = slots.filter(|(member, slot)| member.is_server() && slot.is_ready());
            if self.server.is_none() {
                self.view.detail(&server);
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
