//! `plurix checkpoint servers`: how far the disks of several page servers reach together, and what each of them adds.

use plurix::{ServerStatus, Status};
use serde::Serialize;

use super::calendar;
use super::listing::{CheckpointRow, age_ms, format_position};
use crate::connect_args::QueryArgs;
use crate::units::format_bytes;
use crate::{Exit, output, table};

/// The newest checkpoint of one page server.
#[derive(Debug, Serialize)]
struct ServerRow {
    address: String,
    role: String,
    checkpoint: Option<CheckpointRow>,
    /// Commits that no older checkpoint of another page server holds: what would have to come from the log if this
    /// disk were lost.
    unique_commits: u64,
}

/// All of them.
#[derive(Debug, Serialize)]
struct ServersOutput {
    /// Everything through this commit is in a checkpoint.
    commit: u64,
    /// The newest commit of all.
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
        let commit_of = |at: usize| {
            servers
                .get(at)
                .and_then(|it| position(it))
                .map_or(0, |it| it.1)
        };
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
    let status = plurix::status(&query.contact.address, query.contact.credentials()?)?;
    anyhow::ensure!(
        !status.servers.is_empty(),
        "there is one page server; plurix checkpoint list --dir DIR shows what it has"
    );
    output::print_result(query.json, &ServersOutput::new(&status), |summary| {
        output::print_line(format_args!(
            "checkpoints hold everything through commit {} of {}; the rest is in the log",
            summary.commit, summary.newest
        ));
        table::print(
            "page server|role|checkpoint|cut|adds|size|age",
            summary.servers.iter().map(row),
        );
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
            calendar::format_age(std::time::Duration::from_millis(age_ms(status))),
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
        let status = Status {
            commit: 120,
            servers: vec![
                server("one", Some(40)),
                server("two", Some(100)),
                server("three", None),
            ],
            ..Status::default()
        };
        let summary = ServersOutput::new(&status);
        let found: Vec<_> = summary
            .servers
            .iter()
            .map(|it| (it.address.as_str(), it.unique_commits))
            .collect();
        assert_eq!(found, [("two", 60), ("one", 40), ("three", 0)]);
        assert_eq!((summary.commit, summary.newest), (100, 120));
    }
}
