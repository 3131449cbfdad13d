//! Supervises one host's part of a job: its page server, its stations, and the stations that it
//! takes over from failed hosts. All decisions about stations follow the cluster's membership.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::{Status, TemporaryDir};
use rustix::process::Signal;

use super::handover::Handover;
use super::presence::Presence;
use super::replicas;
use super::voters::VoterRepair;
use crate::backup::{FINAL_BACKUP_GRACE, FINAL_BACKUP_UNCONFIRMED, is_final_backup_error};
use crate::reporter::events::{MemberEvent, MemberLine};
use crate::run::event::{Event, ProcessEvent};
use crate::run::hosts::keys::temporary_dir;
use crate::run::hosts::layout::{HostState, Layout};
use crate::run::hosts::network::local_addresses;
use crate::run::hosts::placement::place;
use crate::run::hosts::protocol::{Job, Reply, Server, Stations, agent_number};
use crate::run::kill_spec::MemberId;
use crate::run::process::Process;
use crate::run::slot::{self, SERVER_GRACE, STATION_GRACE, Slot};
use crate::run::status_probe::{Probe, leader_first};
use crate::signals::SHUT_DOWN;

/// Interval between status requests while all stations are connected.
const STATUS_PERIOD: Duration = Duration::from_secs(1);
/// Interval between checks of the processes, and between status requests while one is missing.
const CHECK_PERIOD: Duration = Duration::from_millis(50);
/// Maximum time to wait for the last lines of output of a page server that has exited.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

/// The processes of a job on this host. Durations named `_at` are on the daemon's clock.
pub(super) struct Members {
    pub(super) job: Job,
    pub(super) host: usize,
    pub(super) slots: BTreeMap<MemberId, Slot>,
    events: Sender<Event>,
    inbox: Receiver<Event>,
    probe: Probe,
    pub(super) presence: Presence,
    pub(super) handover: Handover,
    voters: VoterRepair,
    /// The stations as last reported to the launchers.
    reported: Stations,
    /// The page servers, with the last known leader first.
    pub(super) address: Address,
    /// Number of stations in the last status, or `None` if any station was missing from it.
    settled: Option<usize>,
    /// Set while the page server runs standalone once, so that a resumed replica forgets the peers
    /// of its earlier cluster.
    is_seeding: bool,
    /// Why this host runs no more stations.
    pub(super) retired: Option<String>,
    /// Set when a member has reported a stop signal.
    pub(super) is_signaled: bool,
    pub(super) credentials: Credentials,
    /// When a leader last reported a cluster that has stations.
    status_at: Duration,
    checked_at: Duration,
    reported_at: Duration,
    idle_at: Option<Duration>,
    /// Holds the links to the executable and the keys, and the heap if the job has no directory.
    runtime: TemporaryDir,
    _key_files: Vec<File>,
}

impl Members {
    pub(super) fn start(job: Job, host: usize, now: Duration) -> anyhow::Result<Self> {
        let runtime = temporary_dir()?;
        // The agent's executable may be an unlinked copy, or be replaced during a long job.
        let executable = format!("/proc/{}/exe", std::process::id());
        symlink(executable, runtime.pinned_path().join("plurix"))?;
        let keys = runtime.pinned_path().join("keys");
        let key_files = if job.revision == 0 {
            job.keys.expose(&keys)?
        } else {
            // The job's certificate may not name this host.
            let addresses = local_addresses().iter().map(ToString::to_string).collect();
            job.keys.reissue(addresses)?.expose(&keys)?
        };
        let credentials = Credentials::from_dir(&keys)?;
        let (events, inbox) = channel();
        let address = job.address();
        let probe = Probe::spawn(&address, &credentials, STATUS_PERIOD, &events)?;
        let mut members = Self {
            probe,
            presence: Presence::spawn(&address, &credentials, Some(agent_number(host)))?,
            credentials,
            handover: Handover::default(),
            voters: VoterRepair::default(),
            reported: Stations::default(),
            retired: None,
            is_signaled: false,
            job,
            host,
            slots: BTreeMap::new(),
            events,
            inbox,
            address,
            settled: None,
            is_seeding: false,
            status_at: now,
            checked_at: now,
            reported_at: now,
            idle_at: None,
            runtime,
            _key_files: key_files,
        };
        if let Some(server) = members.server().cloned() {
            let job = &members.job;
            members.is_seeding = server.is_seed && !job.is_committed && job.servers.len() > 1;
            members.launch(server.member)?;
        }
        Ok(members)
    }

    fn server(&self) -> Option<&Server> {
        self.job.server_on(self.host)
    }

    /// Records that all members of the new cluster have joined, and removes the replica directories
    /// of earlier launches.
    pub(super) fn commit(&mut self) {
        if !std::mem::replace(&mut self.job.is_committed, true)
            && let Some(dir) = &self.job.dir
        {
            let current = self.job.all_servers().map(|it| it.name.clone());
            replicas::remove_obsolete(dir.into(), current.collect());
        }
    }

    /// Applies a new layout. Restarts the page server if it has become a voter, or if its store has
    /// to accept shards again.
    fn adopt(&mut self, layout: Layout, replies: &mut Vec<Reply>) {
        let name = |members: &Self| members.server().map(|it| it.name.clone());
        let (old_name, old_state) = (name(self), self.job.states[self.host]);
        if !self.job.adopt(layout) {
            return;
        }
        let is_resumed =
            old_state == HostState::Draining && self.job.states[self.host] == HostState::Active;
        if is_resumed || name(self) != old_name {
            for (_, slot) in self.slots.iter_mut().filter(|(it, _)| it.is_server()) {
                slot.is_killed = true;
                slot.process.iter().for_each(|it| it.signal(Signal::KILL));
            }
        }
        self.settled = None;
        replies.push(Reply::Layout(Box::new(self.job.layout())));
    }

    /// Sends a signal to the process of `member`, if it has one.
    pub(super) fn signal(&self, member: MemberId, signal: Signal) {
        let slot = self.slots.get(&member);
        if let Some(process) = slot.and_then(|it| it.process.as_ref()) {
            process.signal(signal);
        }
    }

    fn stations(&self) -> Stations {
        let numbers = self.slots.keys().filter_map(|member| match member {
            MemberId::Station(number) => Some(*number),
            MemberId::Server(_) => None,
        });
        Stations {
            revision: self.job.revision,
            numbers: numbers.collect(),
            is_handing_over: self.handover.is_in_progress() || self.presence.view().wants_rebalance,
        }
    }

    fn launch(&mut self, member: MemberId) -> anyhow::Result<()> {
        let runtime = self.runtime.pinned_path();
        let mut arguments: Vec<OsString> = Vec::new();
        if let MemberId::Station(number) = member {
            arguments.extend(["station".into(), format!("--station={number}").into()]);
            arguments.push(format!("--join={}", self.address).into());
            arguments.extend_from_slice(&self.job.station_arguments);
            self.handover.seeds.insert(member, self.address.clone());
        } else if let Some(server) = self.server() {
            let dir = (self.job.dir.as_ref()).map_or_else(|| self.runtime.heap(), PathBuf::from);
            replicas::inherit_shards(&dir, server)?;
            let dir = dir.join(&server.name);
            arguments.extend(["page-server".into(), "--dir".into(), dir.into()]);
            if self.is_seeding {
                let listen = format!("--listen=unix:@plurix-seed-{:x}", self.job.id);
                arguments.extend(["--force-new-cluster".into(), listen.into()]);
            } else if self.job.stores.iter().any(|it| it.host == self.host) {
                arguments.push(format!("--listen={}", server.address).into());
                let join = format!("--join={}", self.address);
                arguments.extend(["--store-only".into(), join.into()]);
            } else {
                arguments.push(format!("--listen={}", server.address).into());
                arguments.push(match self.job.address() {
                    peers @ Address::Any(_) => format!("--peers={peers}").into(),
                    _ => "--force-new-cluster".into(),
                });
            }
            // Omit `--durability` while the page server runs standalone to seed a new cluster,
            // because a standalone server rejects the replicated levels.
            let applies = |it: &&OsString| {
                !self.is_seeding || !it.as_encoded_bytes().starts_with(b"--durability=")
            };
            arguments.extend(server.arguments.iter().filter(applies).cloned());
        }
        let keys = runtime.join("keys");
        arguments.extend(["--json".into(), "--keys".into(), keys.into()]);
        let slot = self.slots.entry(member).or_default();
        slot.start(member, &runtime.join("plurix"), &arguments, &self.events)?;
        Ok(())
    }

    /// Handles all pending events, and appends what launchers should see to `replies`.
    ///
    /// # Errors
    /// If a process cannot be kept running on this host.
    pub(super) fn poll(&mut self, now: Duration, replies: &mut Vec<Reply>) -> anyhow::Result<()> {
        if let Some(layout) = self.presence.take_layout() {
            self.adopt(layout, replies);
        }
        while let Ok(event) = self.inbox.try_recv() {
            match event {
                Event::Process { member, .. } if !self.slots.contains_key(&member) => {}
                Event::Process {
                    member, at, event, ..
                } => match event {
                    ProcessEvent::Line(text) => self.handle_line(member, at, text, replies),
                    ProcessEvent::Exited => self.handle_exit(member, at, replies)?,
                },
                Event::Probe {
                    requested_at,
                    status,
                    ..
                } => {
                    if status.stations.iter().any(|it| !it.observer) {
                        self.status_at = now;
                    }
                    self.reconcile(requested_at, &status, replies)?;
                }
                _ => {}
            }
        }
        if let Some(member) = self.server().map(|it| it.member)
            && (self.slots.get(&member)).is_none_or(|it| it.is_restart_due(Instant::now()))
        {
            self.launch(member)?;
        }
        if now - self.checked_at >= CHECK_PERIOD {
            self.checked_at = now;
            let killed = slot::kill_stopped(&mut self.slots, now, self.job.failure_timeout);
            replies.extend(killed.into_iter().map(Reply::Notice));
            self.kill_overdue();
            let stations = self.stations();
            if stations != std::mem::replace(&mut self.reported, stations.clone()) {
                replies.push(Reply::Stations(stations));
            }
            if self.retired.is_none() && self.settled != Some(self.presence.view().stations) {
                self.probe.poll_now();
            }
        }
        if now - self.reported_at >= STATUS_PERIOD {
            self.reported_at = now;
            replies.push(Reply::Memory {
                station_bytes: slot::peak_bytes(&self.slots, false),
                server_bytes: slot::peak_bytes(&self.slots, true),
            });
            replies.push(Reply::Stations(self.reported.clone()));
            replies.extend(self.presence.take_problem().map(Reply::Notice));
        }
        Ok(())
    }

    fn handle_line(
        &mut self,
        member: MemberId,
        at: Instant,
        text: String,
        replies: &mut Vec<Reply>,
    ) {
        let slot = self.slots.entry(member).or_default();
        match serde_json::from_str(&text) {
            Ok(MemberLine::Ready(_)) if member.is_server() && self.is_seeding => {
                (self.is_seeding, slot.is_killed) = (false, true);
                slot.process.iter().for_each(|it| it.signal(SHUT_DOWN));
                return;
            }
            Ok(MemberLine::Ready(_)) => slot.ready_at = Some(at),
            Ok(MemberLine::Event(MemberEvent::Notice { text, .. })) => slot.last_line = text,
            Ok(MemberLine::Signaled { .. }) => {
                self.is_signaled = true;
                return;
            }
            Ok(MemberLine::Event(_)) => {}
            Err(_) => slot.last_line.clone_from(&text),
        }
        replies.push(Reply::Line { member, text });
    }

    fn handle_exit(
        &mut self,
        member: MemberId,
        at: Instant,
        replies: &mut Vec<Reply>,
    ) -> anyhow::Result<()> {
        if self.handover.on_exit(member, at) {
            let process = self.slots.remove(&member).and_then(|slot| slot.process);
            terminate(process.into_iter().collect(), Duration::ZERO);
            return Ok(());
        }
        let slot = self.slots.entry(member).or_default();
        let exited = match slot.exited(member, at) {
            Err(error) if !member.is_server() && self.job.is_committed => {
                return self.retire(error.to_string(), replies);
            }
            exited => exited?,
        };
        if let Some(exited) = exited
            && !slot.is_killed
        {
            let cause = format!("{} on host {}", exited.cause, self.job.hosts[self.host]);
            replies.push(Reply::Exited { member, cause });
        }
        self.settled = None;
        self.probe.poll_now();
        Ok(())
    }

    /// Stops this host's stations and releases the agent's station number, so that the other hosts
    /// take the stations over.
    fn retire(&mut self, reason: String, replies: &mut Vec<Reply>) -> anyhow::Result<()> {
        let stations = self.slots.extract_if(.., |member, _| !member.is_server());
        let processes = stations.filter_map(|(_, slot)| slot.process).collect();
        terminate(processes, Duration::ZERO);
        self.handover = Handover::default();
        self.presence = Presence::spawn(&self.address, &self.credentials, None)?;
        replies.push(Reply::Retired(reason.clone()));
        self.retired = Some(reason);
        Ok(())
    }

    /// Starts and kills stations according to a status that was requested at `requested_at`.
    fn reconcile(
        &mut self,
        requested_at: Instant,
        status: &Status,
        replies: &mut Vec<Reply>,
    ) -> anyhow::Result<()> {
        self.address = leader_first(self.address.clone(), status);
        self.presence.set_address(&self.address);
        let cluster = (&self.address, &self.credentials);
        (self.voters).on_status((&self.job, self.host), cluster, status, replies);
        if self.retired.is_some() {
            return Ok(());
        }
        let killed = slot::kill_dropped(&mut self.slots, requested_at, status);
        replies.extend(killed.into_iter().map(Reply::Notice));
        let members = status.stations.iter().map(|it| (it.station, it.connected));
        let connected: BTreeMap<_, _> = members.collect();
        // Take over other hosts' stations only after this agent has been a member for one failure
        // timeout. After a restart of the whole cluster, the other agents need that time to rejoin.
        let joined_at = self.presence.view().joined_at;
        let may_take_over = self.job.is_committed
            && joined_at.is_some_and(|at| requested_at > at + self.job.failure_timeout);
        let is_alive = |host| !may_take_over || connected.contains_key(&agent_number(host));
        let usable = self.job.usable_hosts(is_alive);
        let placed = place(&self.job.homes, &usable);
        let mut is_complete = !self.hand_over(&placed, (requested_at, status), replies);
        for (number, host) in (1..).zip(placed) {
            let member = MemberId::Station(number);
            let listed = connected.get(&number).copied();
            is_complete &= listed == Some(true);
            match self.slots.get(&member) {
                Some(slot) if !slot.is_restart_due(requested_at) => {
                    is_complete &= slot.process.is_some();
                }
                // Another host has taken the station over.
                Some(_) if listed == Some(true) => drop(self.slots.remove(&member)),
                Some(_) => self.launch(member)?,
                None if host != self.host || listed == Some(true) => {}
                // Do not replace a disconnected station, because it may reconnect. The exception is
                // cluster start-up, when such an entry is left over from an earlier run.
                None if listed.is_some() && self.job.is_committed => {}
                None => {
                    let home = self.job.homes[number as usize - 1];
                    if home != self.host && self.job.states[home] == HostState::Active {
                        let (home, here) = (&self.job.hosts[home], &self.job.hosts[self.host]);
                        let cause = format!("host {home} failed; restarting on host {here}");
                        replies.push(Reply::Exited { member, cause });
                    }
                    self.launch(member)?;
                }
            }
        }
        let stations = status.stations.iter().filter(|it| !it.observer);
        self.settled = is_complete.then(|| stations.count());
        Ok(())
    }

    /// Time for which the cluster has had no reachable leader, or no station.
    pub(super) fn blocked_for(&self, now: Duration) -> Duration {
        now - self.status_at
    }

    /// Returns how long the heap has held no unfinished work. Passing `false` for `is_wanted` turns
    /// the check off and resets the time to zero.
    pub(super) fn idle_for(&mut self, now: Duration, is_wanted: bool) -> Duration {
        let is_idle = self.presence.is_idle(is_wanted);
        self.idle_at = is_idle.then(|| self.idle_at.unwrap_or(now));
        self.idle_at.map_or(Duration::ZERO, |since| now - since)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.job.states[self.host] == HostState::Drained
    }

    /// Kills the processes of a drained host, and removes its page server's directory.
    pub(super) fn leave(mut self) {
        self.probe.stop();
        let slots = std::mem::take(&mut self.slots).into_values();
        terminate(slots.filter_map(|it| it.process).collect(), Duration::ZERO);
        if let Some((dir, server)) = self.job.dir.as_ref().zip(self.server()) {
            replicas::remove_drained(Path::new(dir), server);
        }
    }

    /// Stops the stations and then the page server, and removes the temporary files. Returns the
    /// page server's error message if its final backup failed.
    pub(super) fn stop(mut self) -> Option<String> {
        self.probe.stop();
        let is_backup = |it: &OsString| it.as_encoded_bytes().starts_with(b"--backup-to=");
        // A store-only page server keeps running for the final backups of the voting ones.
        let has_backup = (self.job.servers.iter()).any(|it| it.arguments.iter().any(is_backup));
        // A temporary heap needs a final checkpoint only for its backup.
        let is_graceful = self.job.dir.is_some() || has_backup;
        let server_grace = match has_backup {
            true => FINAL_BACKUP_GRACE,
            false => SERVER_GRACE,
        };
        for (servers, grace) in [(false, STATION_GRACE), (true, server_grace)] {
            let slots = self.slots.iter_mut();
            let slots = slots.filter(|(member, _)| member.is_server() == servers);
            let processes = slots.filter_map(|(_, slot)| slot.process.take()).collect();
            let have_exited =
                terminate(processes, if is_graceful { grace } else { Duration::ZERO });
            if servers && has_backup && !have_exited {
                return Some(FINAL_BACKUP_UNCONFIRMED.to_owned());
            }
        }
        while has_backup
            && self.server().is_some()
            && let Ok(event) = self.inbox.recv_timeout(LAST_OUTPUT_TIMEOUT)
        {
            match event {
                Event::Process { member, event, .. } if member.is_server() => match event {
                    ProcessEvent::Line(line) if is_final_backup_error(&line) => {
                        return Some(line);
                    }
                    ProcessEvent::Line(_) => {}
                    ProcessEvent::Exited => break,
                },
                _ => {}
            }
        }
        None
    }
}

/// Asks processes to exit, kills those that remain after `grace`, and reaps them all. Returns
/// whether all of them exited in time.
fn terminate(mut processes: Vec<Process>, grace: Duration) -> bool {
    for process in &processes {
        // A stopped process handles the signal only after SIGCONT.
        process.signal(SHUT_DOWN);
        process.signal(Signal::CONT);
    }
    let deadline = Instant::now() + grace;
    while !processes.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(2));
        processes.retain_mut(|process| !process.has_exited());
    }
    let have_exited = processes.is_empty();
    for process in processes {
        process.signal(Signal::KILL);
        // There is nothing left to do about a process that cannot be reaped.
        let _ = process.wait();
    }
    have_exited
}
