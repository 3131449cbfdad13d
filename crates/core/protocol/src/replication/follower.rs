//! The follower's side of log replication. It appends the leader's records, and truncates its own
//! log where the two diverge.

use noraft::{LogEntries, Message};
use plurix_wire::message::replication::{Append, AppendResponse, ToServer};
use plurix_wire::wal_record::Body;
use plurix_wire::{ServerId, Term};

use super::{
    Command, Replica, from_raft_position, log, node_id, raft_entry, raft_term, to_raft_position,
};
use crate::{Span, Time};

impl Replica {
    pub(super) fn handle_append(&mut self, now: Time, from: ServerId, append: Append) {
        let Ok(mut records) = log::decode(&append.records) else {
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
        let committed = if is_match { append.committed } else { 0 };
        let call = Message::AppendEntriesCall {
            from: node_id(from),
            term: raft_term(append.term),
            commit_index: noraft::LogIndex::new(committed),
            entries,
        };
        if self.node.handle_message(&call).is_err() {
            // This server's checkpoint conflicts with the leader's log.
            self.commands.push_back(Command::RequestSnapshot(from));
            self.is_stopped = true;
            return;
        }
        if self.leadership.is_some() {
            return; // This server was deposed. `process_node_actions` restarts it.
        }
        let is_current = append.term == self.term();
        if is_current {
            if self.leader != Some(from) {
                self.base_sent_in_round = None;
            }
            (self.leader, self.has_leader_exited) = (Some(from), false);
            self.election_timeout = self
                .settings
                .election_timeout
                .max(Span(append.election_timeout_ns));
            self.wait_for_leader(now);
        }
        if let Some(new_entries) = self.node.actions_mut().append_log_entries.take() {
            let prev_index = new_entries.prev_position().index.get();
            if prev_index < self.checkpoint {
                // The logs diverge before the checkpoint: a quorum lost committed records in a
                // power failure.
                self.commands.push_back(Command::RequestSnapshot(from));
                self.is_stopped = true;
                return;
            }
            if prev_index < self.log.last_position().index {
                self.hard_state.truncate_to = Some(prev_index);
                self.save_hard_state();
                return self.restart();
            }
            let duplicates = (prev_index - append.previous.index) as usize;
            records.drain(..duplicates);
            for record in &records {
                self.log.push(record.clone());
                self.generation = self.generation.max(record.stamp.generation);
                if let Body::Servers(servers) = &record.body {
                    (self.servers, self.servers_index) =
                        (servers.clone(), self.log.last_position().index);
                }
            }
            self.commands.push_back(Command::Append(records));
        }
        let last = match is_match {
            true => end,
            false => match self.log.find_common_position(append.previous) {
                Some(common) => common,
                None if is_current
                    && self
                        .base_sent_in_round
                        .is_some_and(|sent_round| sent_round < append.round) =>
                {
                    // The leader's log does not contain this server's oldest position either.
                    self.commands.push_back(Command::RequestSnapshot(from));
                    self.is_stopped = true;
                    return;
                }
                None => {
                    self.base_sent_in_round = Some(append.round);
                    self.log.base()
                }
            },
        };
        if is_match {
            self.base_sent_in_round = None;
        }
        let reply = AppendResponse {
            term: self.term(),
            last,
            success: is_match,
            round: append.round,
            clock: append.clock,
        };
        self.send(from, ToServer::AppendResponse(reply));
        if is_match && is_current {
            if end == self.log.last_position() {
                self.matched_term = self.term();
            }
            self.update_recovery(append.end);
        }
    }

    /// On a follower, returns the latest term in which its log was a prefix of the leader's log.
    #[must_use]
    pub fn matched_term(&self) -> Option<Term> {
        let is_follower =
            self.leadership.is_none() && !self.is_stopped && self.matched_term > Term(0);
        is_follower.then_some(self.matched_term)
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
