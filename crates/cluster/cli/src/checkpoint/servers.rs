//! `plurix checkpoint servers`: shows each page server's newest checkpoint, and the commits that
//! these checkpoints cover together.

use plurix::{ServerStatus, Status};
use serde::Serialize;

use super::calendar;
use super::listing::{CheckpointRow, age, format_position};
use crate::client::args::QueryArgs;
use crate::units::format_bytes;
use crate::{Exit, output, table};

/// The newest checkpoint of one page server.
#[derive(Debug, Serialize)]
struct ServerRow {
    address: String,
    role: String,
    checkpoint: Option<CheckpointRow>,
    /// Number of commits by which this checkpoint is ahead of the next older one on another page
    /// server. If this disk were lost, they would have to be replayed from the log.
    unique_commits: u64,
}

/// The newest checkpoints of all page servers, newest first.
#[derive(Debug, Serialize)]
struct ServersOutput {
    /// All commits up to and including this one are in a checkpoint.
    commit: u64,
    /// The cluster's newest commit.
    newest: u64,
    servers: Vec<ServerRow>,
}

impl ServersOutput {
    fn new(status: &Status) -> Self {
        let position = |server: &ServerStatus| {
            let checkpoint = server.checkpoint.as_ref();
            checkpoint.map(|it| (it.generation, it.commit))
        };
        let mut servers: Vec<_> = status.servers.iter().collect();
        servers.sort_by_key(|server| std::cmp::Reverse(position(server)));
        let position_of = |at: usize| position(servers.get(at)?);
        let commit_of = |at| position_of(at).map_or(0, |(_, commit)| commit);
        let rows = servers.iter().enumerate().map(|(at, server)| ServerRow {
            address: server.address.clone(),
            role: server.role.clone(),
            checkpoint: server.checkpoint.clone().map(CheckpointRow::new),
            unique_commits: commit_of(at).saturating_sub(commit_of(at + 1)),
        });
        Self {
            commit: commit_of(0),
            newest: status.commit,
            servers: rows.collect(),
        }
    }
}

pub(super) fn show(query: &QueryArgs) -> anyhow::Result<Exit> {
    let status = query.server.status()?;
    anyhow::ensure!(
        !status.servers.is_empty(),
        "the page server is standalone; use 'plurix checkpoint list --dir DIR' instead"
    );
    output::print_result(query.json, &ServersOutput::new(&status), |summary| {
        output::print_line(format_args!(
            "checkpoints cover commits up to {} of {}; later commits are in the log",
            summary.commit, summary.newest
        ));
        let header = "page server|role|checkpoint|position|ahead by|size|age";
        table::print(header, summary.servers.iter().map(row));
    })
}

fn row(server: &ServerRow) -> Vec<String> {
    let identity = [server.address.clone(), server.role.clone()];
    let rest = match &server.checkpoint {
        None => ["-"; 5].map(str::to_owned),
        Some(CheckpointRow { status, .. }) => [
            status.id.to_string(),
            format_position(status),
            format!("{} commits", server.unique_commits),
            format_bytes(status.bytes),
            calendar::format_age(age(status)),
        ],
    };
    identity.into_iter().chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use plurix::CheckpointStatus;

    use super::*;

    #[test]
    fn unique_commits_are_relative_to_next_older_checkpoint() {
        let server = |address: &str, commit: Option<u64>| ServerStatus {
            address: address.to_owned(),
            checkpoint: commit.map(|commit| CheckpointStatus {
                commit,
                ..CheckpointStatus::default()
            }),
            ..ServerStatus::default()
        };
        let servers = [("one", Some(40)), ("two", Some(100)), ("three", None)];
        let status = Status {
            commit: 120,
            servers: servers.map(|(name, commit)| server(name, commit)).into(),
            ..Status::default()
        };
        let summary = ServersOutput::new(&status);
        let rows = summary.servers.iter();
        let found: Vec<_> = rows.map(|it| (&*it.address, it.unique_commits)).collect();
        assert_eq!(found, [("two", 60), ("one", 40), ("three", 0)]);
        assert_eq!((summary.commit, summary.newest), (100, 120));
    }
}
