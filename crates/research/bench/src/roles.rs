//! Roles of the helper processes. A benchmark spawns this executable and passes it a role as JSON.

use std::process::Command;

use anyhow::Result;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use crate::benchmarks::{counters, recovery, team, team_checkpoint, team_vs_threads};
use crate::echo::EchoServer;
use crate::process::{Process, print_event};
use crate::server::ServerRole;
use crate::timing::monotonic_ns;

/// What a helper process runs. Helpers report to the benchmark by printing lines to stdout.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Role {
    /// A page server. Prints its address, and then each completed checkpoint.
    PageServer(ServerRole),
    /// An echo server for fixed-size messages. Prints its address.
    Echo(EchoServer),
    /// A client that increments random counters, in rounds whose duration it reads from stdin.
    CounterClient(counters::Client),
    /// A station that prints the time of its first commit.
    FirstCommit(recovery::station::FirstCommit),
    /// A station that joins the given address, prints its number, and blocks forever in a task.
    TaskVictim(String),
    /// The station that responds in a team microbenchmark, while the other station measures.
    TeamResponder(team::Responder),
    /// A team station that runs a whole program and prints the elapsed time.
    ProgramMember(team_vs_threads::Member),
    /// A station of a team that takes checkpoints.
    CheckpointStation(team_checkpoint::CheckpointStation),
    /// A process that only prints its start time.
    Noop,
}

impl Role {
    /// Builds the command that runs this executable in this role.
    pub(crate) fn command(&self) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("helper").arg(serde_json::to_string(self)?);
        Ok(command)
    }

    /// Spawns a helper, which inherits this thread's CPU affinity.
    pub(crate) fn spawn(&self) -> Result<Process> {
        Process::spawn(self.command()?)
    }

    /// Spawns a helper, and waits for the line with which it reports being ready.
    pub(crate) fn spawn_ready(&self) -> Result<Process> {
        let mut process = self.spawn()?;
        process.read_line()?;
        Ok(process)
    }

    /// Runs the role to completion in this process.
    pub(crate) fn run(self) -> Result<()> {
        // Do not outlive the benchmark process, even if it crashes.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        match self {
            Self::PageServer(server) => server.run(),
            Self::Echo(server) => server.run(),
            Self::CounterClient(client) => client.run(),
            Self::FirstCommit(station) => station.run(),
            Self::TaskVictim(join) => recovery::task_takeover::run_victim(&join.parse()?),
            Self::TeamResponder(responder) => responder.run(),
            Self::ProgramMember(member) => member.run(),
            Self::CheckpointStation(station) => station.run(),
            Self::Noop => {
                print_event(&monotonic_ns());
                Ok(())
            }
        }
    }
}
