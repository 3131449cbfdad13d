//! Simulates one host: how its agent executes the supervisor's commands, how its processes start
//! and exit, and how it communicates with the cluster. `index` is always the number of that host.
//! The parent module defines the terms.

use super::*;

impl World {
    /// Passes `event` to the supervisor of host number `index`, and applies its commands to the
    /// simulated host. Fails with the invariant that a command violates.
    pub(super) fn deliver(&mut self, index: usize, event: Event) -> Verdict {
        // Read this once, because one checkpoint covers all stations that this event hands over.
        let had_checkpoint = self.hosts[index].has_unused_checkpoint;
        let host = &mut self.hosts[index];
        for command in self.supervisors[index].handle(self.now, event) {
            match command {
                Command::Start(member) => {
                    let previous = host.processes.insert(member, Process::Starting);
                    require(ONE_PROCESS, previous.is_none())?;
                    require(ORDERED_SHUTDOWN, !host.is_stopping)?;
                }
                Command::ShutDown(member) => {
                    // A page server must outlive the stations of its host.
                    let has_station = host.processes.keys().any(|it| !it.is_server());
                    require(ORDERED_SHUTDOWN, !member.is_server() || !has_station)?;
                    // Outside a shutdown, this is a handover, which needs a new checkpoint.
                    require(LOSSLESS_HANDOVER, host.is_stopping || had_checkpoint)?;
                    host.has_unused_checkpoint = false;
                    host.request_exit(member);
                }
                Command::Kill(member) => {
                    let exiting = Process::Exiting(ExitCause::Killed);
                    let killed = host.processes.insert(member, exiting);
                    let is_listed = self
                        .sessions
                        .get(&member)
                        .is_some_and(|it| it.host == index);
                    let is_working = is_listed && killed == Some(Process::Ready);
                    // Only a host on which station starts fail may kill a working one, to retire.
                    require(NO_FALSE_KILLS, !is_working || host.failed_starts.is_some())?;
                }
                Command::PollStatus(period) => host.poll_period = Some(period),
                Command::Run(task) => host.tasks.push(task),
                Command::Reply(Reply::Retired(_)) => host.is_retired = true,
                Command::Reply(Reply::BackupFailed(_)) => host.reported_no_backup = true,
                Command::Reply(_) => {}
                Command::Exit => host.has_exited = true,
            }
        }
        Ok(())
    }

    /// Advances the simulated process of `member` on host number `index` by one time step: a ready
    /// station renews its session, a starting process fails or becomes ready, and an exiting
    /// process is reported to the supervisor. Starts and exits take a random time.
    pub(super) fn run_process(&mut self, index: usize, member: MemberId) -> Verdict {
        // In half of the steps, a start or an exit makes no progress.
        let is_slow = self.random_below(2) == 0;
        match &self.hosts[index].processes[&member] {
            Process::Ready => {
                if self.is_online(index) && self.session_host(member) == Some(index) {
                    self.renew_session(index, member);
                }
            }
            Process::Hung => {}
            Process::Starting | Process::Exiting(_) if is_slow => {}
            Process::Starting => self.advance_start(index, member)?,
            Process::Exiting(cause) => {
                let event = Event::Exited(member, cause.clone(), String::new());
                self.hosts[index].processes.remove(&member);
                self.deliver(index, event)?;
            }
        }
        Ok(())
    }

    /// Lets the starting process of `member` fail, become ready, or wait for the network.
    fn advance_start(&mut self, index: usize, member: MemberId) -> Verdict {
        let runs_elsewhere = self
            .session_host(member)
            .is_some_and(|it| it != index && self.hosts[it].processes.contains_key(&member));
        let is_online = self.is_online(index);
        let host = &mut self.hosts[index];
        let is_host_broken = host.failed_starts.is_some();

        if !member.is_server() && (is_host_broken || runs_elsewhere) {
            if let Some(attempts) = &mut host.failed_starts {
                *attempts += 1;
                // On a broken host, the supervisor must give up after five starts per station.
                require(BOUNDED_RESTARTS, *attempts <= 5 * STATIONS)?;
            }
            host.processes
                .insert(member, Process::Exiting(ExitCause::Code(1)));
        } else if is_online {
            host.processes.insert(member, Process::Ready);
            if !member.is_server() {
                self.renew_session(index, member);
            }
            self.deliver(index, Event::Ready(member))?;
        }
        Ok(())
    }

    fn is_online(&self, index: usize) -> bool {
        self.hosts[index].offline_until <= self.now
    }

    /// Returns the host on which the cluster lists `member`. A page server is never listed.
    fn session_host(&self, member: MemberId) -> Option<usize> {
        self.sessions.get(&member).map(|it| it.host)
    }

    fn renew_session(&mut self, index: usize, station: MemberId) {
        let session = Session {
            host: index,
            seen_at: self.now,
        };
        self.sessions.insert(station, session);
    }

    /// Simulates a background `task` of the agent on host number `index`, and reports the outcome
    /// to its supervisor. One in four tasks fails at random.
    fn run_task(&mut self, index: usize, task: Task) -> Verdict {
        let mut is_ok = self.random_below(4) > 0;
        // Like the real agent, refuse an action that the latest layout no longer calls for.
        if let Task::Voters(action) = task {
            is_ok &=
                voter_replacement::next_action(&self.job, index, &self.status()) == Some(action);
        }

        // `Invite` and `Remove` change the Raft membership. `Replace` changes the layout: this
        // host's server becomes a voter instead of the one on the host `lost`.
        match task {
            Task::Checkpoint => self.hosts[index].has_unused_checkpoint = is_ok,
            Task::Voters(Action::Invite(host)) if is_ok => _ = self.voters.insert(host),
            Task::Voters(Action::Remove(host)) if is_ok => _ = self.voters.remove(&host),
            Task::Voters(Action::Replace(lost)) if is_ok => {
                // A voter may be replaced only after a long absence of its host.
                let absence = self.now - self.hosts[lost].seen_at;
                require(STABLE_VOTERS, absence >= 3 * FAILURE_TIMEOUT)?;
                self.job.replace_voter(lost, index);
                self.job.revision += 1;
            }
            _ => {}
        }
        let outcome = if is_ok {
            TaskOutcome::Succeeded
        } else {
            TaskOutcome::Failed
        };
        self.deliver(index, Event::Finished { task, outcome })
    }

    /// Simulates one time step of the network between host number `index` and the cluster. Unless
    /// the host is offline, one randomly chosen thing happens, which gives each message a random
    /// delay: the agent sees the membership and layout, a task completes, or a status request
    /// advances.
    pub(super) fn communicate(&mut self, index: usize) -> Verdict {
        // A host that has been silent for a failure timeout has lost its session.
        if !self.is_reachable(index) {
            self.deliver(index, Event::StationCount(None))?;
        }
        let choice = self.random_below(4);
        if !self.is_online(index) {
            return Ok(());
        }
        self.hosts[index].seen_at = self.now;

        if choice == 0 {
            self.deliver(index, Event::StationCount(Some(self.sessions.len())))?;
            self.deliver(index, Event::Layout(Box::new(self.job.layout())))
        } else if choice == 1
            && let Some(task) = self.hosts[index].tasks.pop()
        {
            self.run_task(index, task)
        } else {
            self.advance_status_request(index)
        }
    }

    /// Delivers the pending status, or requests one if it is due. A status is computed in one step
    /// and delivered in a later one, so it can be stale.
    fn advance_status_request(&mut self, index: usize) -> Verdict {
        let host = &mut self.hosts[index];
        if let Some(pending_status) = host.status.take() {
            return self.deliver(index, pending_status);
        }
        if host
            .poll_period
            .is_some_and(|it| self.now >= host.polled_at + it)
        {
            host.polled_at = self.now;
            self.hosts[index].status = Some(Event::Status(self.now, Box::new(self.status())));
        }
        Ok(())
    }
}

impl Host {
    /// Asks the process of `member` to exit. Only a ready process writes a final backup, and a hung
    /// one ignores the request.
    fn request_exit(&mut self, member: MemberId) {
        let process = self.processes.get_mut(&member).unwrap();
        if *process == Process::Ready {
            self.backed_up.insert(member);
        }
        if matches!(process, Process::Ready | Process::Starting) {
            *process = Process::Exiting(ExitCause::Code(0));
        }
    }
}
