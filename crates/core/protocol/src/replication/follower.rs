//! The follower's side of log replication. It appends the leader's records, and truncates its own
//! log where the two diverge.

use noraft::{LogEntries, Message};
use plurix_wire::ServerId;
use plurix_wire::message::replication::{Append, AppendResponse, LogId, ToServer};
use plurix_wire::wal_record::{Body, Record};

use super::{
    Command, Replica, from_raft_position, log, node_id, raft_entry, raft_term, to_raft_position,
};
use crate::{Span, Time};

impl Replica {
    pub(super) fn on_append(&mut self, now: Time, from: ServerId, append: Append) {
        let Ok(records) = log::decode(&append.records) else {
            return; // The transport detects corruption, so the sender is not a valid page server.
        };
        let is_match = append.term >= self.term() && self.log.contains(append.previous);
        let entries = match is_match {
            true => LogEntries::from_iter(
                to_raft_position(append.previous),
                records.iter().map(raft_entry),
            ),
            // Let the Raft node learn the leader and the term without changing its log.
            false => LogEntries::new(self.node.log().snapshot_position()),
        };
        let end = from_raft_position(entries.last_position());
        let call = Message::AppendEntriesCall {
            from: node_id(from),
            term: raft_term(append.term),
            commit_index: noraft::LogIndex::new(if is_match { append.committed } else { 0 }),
            entries,
        };
        if self.node.handle_message(&call).is_err() {
            // This server's checkpoint conflicts with the leader's log.
            return self.request_snapshot(from);
        }
        if self.leadership.is_some() {
            return; // This server was deposed. `process_node_actions` restarts it.
        }
        let is_current = append.term == self.term();
        if is_current {
            self.follow(now, from, Span(append.election_timeout_ns));
        }
        self.append_new_records(from, append.previous, records);
        if self.is_stopped {
            return;
        }
        let last = if is_match {
            self.base_sent_in_round = None;
            end
        } else if let Some(common) = self.log.find_common_position(append.previous) {
            common
        } else if is_current && self.base_sent_in_round.is_some_and(|it| it < append.round) {
            // This server already reported its oldest log position in an earlier round, and the
            // leader's log does not contain it. Only a snapshot can resynchronize the logs.
            return self.request_snapshot(from);
        } else {
            self.base_sent_in_round = Some(append.round);
            self.log.base()
        };
        let reply = AppendResponse {
            term: self.term(),
            last,
            success: is_match,
            round: append.round,
            clock: append.clock,
        };
        self.send(from, ToServer::AppendResponse(reply));
        if is_match && is_current {
            self.update_recovery(append.end);
        }
    }

    /// Recognizes `leader`, whose election timeout is `timeout`, as the leader of the current term.
    fn follow(&mut self, now: Time, leader: ServerId, timeout: Span) {
        if self.leader.replace(leader) != Some(leader) {
            self.base_sent_in_round = None;
        }
        self.has_leader_exited = false;
        self.election_timeout = self.settings.election_timeout.max(timeout);
        self.wait_for_leader(now);
    }

    /// Appends those of `records`, which follow position `previous`, that the Raft node has
    /// accepted as new. Stops the replica if its log diverges from that of `leader`.
    fn append_new_records(&mut self, leader: ServerId, previous: LogId, mut records: Vec<Record>) {
        let Some(new_entries) = self.node.actions_mut().append_log_entries.take() else {
            return;
        };
        let common = new_entries.prev_position().index.get();
        if common < self.checkpoint {
            // The logs diverge before the checkpoint: a quorum lost committed records in a power
            // failure.
            return self.request_snapshot(leader);
        }
        if common < self.log.last_position().index {
            self.hard_state.truncate_to = Some(common);
            self.save_hard_state();
            return self.restart();
        }
        records.drain(..(common - previous.index) as usize);
        for record in &records {
            self.log.push(record.clone());
            self.generation = self.generation.max(record.stamp.generation);
            if let Body::Servers(servers) = &record.body {
                self.servers = servers.clone();
                self.servers_index = self.log.last_position().index;
            }
        }
        self.commands.push_back(Command::Append(records));
    }

    /// Ends recovery once this log has caught up with the length that the leader first reported.
    /// That prefix contains every record that this server can have acknowledged.
    fn update_recovery(&mut self, leader_last_index: u64) {
        let target = *self.recovery_target.get_or_insert(leader_last_index);
        if self.hard_state.is_recovering && self.log.last_position().index >= target {
            self.hard_state.is_recovering = false;
            self.save_hard_state();
        }
    }
}
