//! The log of a server that follows: what the leader says is appended, or the log is cut where it goes on otherwise.

use noraft::{LogEntries, Message};
use plurix_wire::message::replication::{Append, Appended, ToServer};
use plurix_wire::record::Body;
use plurix_wire::{ServerId, Term};

use super::{Command, Replica, entry, log, node_id, place, position, raft_term};
use crate::{Span, Time};

impl Replica {
    pub(super) fn follow(&mut self, now: Time, from: ServerId, append: Append) {
        let Ok(mut records) = log::decode(&append.records) else {
            return; // It was checked on its way; whoever says this is no page server.
        };
        let is_known = append.term >= self.term() && self.log.contains(append.after);
        let entries = match is_known {
            true => LogEntries::from_iter(position(append.after), records.iter().map(entry)),
            // The node learns who leads, and nothing of the log.
            false => LogEntries::new(self.node.log().snapshot_position()),
        };
        let end = place(entries.last_position());
        let committed = if is_known { append.committed } else { 0 };
        let call = Message::AppendEntriesCall {
            from: node_id(from),
            term: raft_term(append.term),
            commit_index: noraft::LogIndex::new(committed),
            entries,
        };
        if self.node.handle_message(&call).is_err() {
            // What this server's checkpoint holds is not what the others have.
            self.commands.push_back(Command::Copy(from));
            self.is_over = true;
            return;
        }
        if self.leadership.is_some() {
            return; // Deposed: see `settle`.
        }
        let is_current = append.term == self.term();
        if is_current {
            if self.leader != Some(from) {
                self.base_told = None;
            }
            (self.leader, self.is_leader_dead) = (Some(from), false);
            self.election_timeout = self
                .settings
                .silence_max
                .max(Span(append.election_timeout_ns));
            self.wait_for_leader(now);
        }
        if let Some(taken) = self.node.actions_mut().append_log_entries.take() {
            let anchor = taken.prev_position().index.get();
            if anchor < self.checkpoint {
                // A majority had it, and has lost it with its power.
                self.commands.push_back(Command::Copy(from));
                self.is_over = true;
                return;
            }
            if anchor < self.log.end().records {
                self.ballot.cut = Some(anchor);
                self.save();
                return self.restart();
            }
            let known = (anchor - append.after.records) as usize;
            records.drain(..known);
            for record in &records {
                self.log.push(record.clone());
                self.generation = self.generation.max(record.stamp.generation);
                if let Body::Servers(servers) = &record.body {
                    (self.servers, self.servers_at) = (servers.clone(), self.log.end().records);
                }
            }
            self.commands.push_back(Command::Append(records));
        }
        let last = match is_known {
            true => end,
            false => match self.log.last_before(append.after) {
                Some(common) => common,
                None if is_current && self.base_told.is_some_and(|told| told < append.round) => {
                    // The leader does not have the oldest place that is known here, either.
                    self.commands.push_back(Command::Copy(from));
                    self.is_over = true;
                    return;
                }
                None => {
                    self.base_told = Some(append.round);
                    self.log.base()
                }
            },
        };
        if is_known {
            self.base_told = None;
        }
        let answer = Appended {
            term: self.term(),
            last,
            is_taken: is_known,
            round: append.round,
            clock: append.clock,
        };
        self.send(from, ToServer::Appended(answer));
        if is_known && is_current {
            if end == self.log.end() {
                self.agreed_in = self.term();
            }
            self.overcome_doubt(append.end);
        }
    }

    /// The newest leadership whose log this server's is the beginning of, if another server leads.
    #[must_use]
    pub fn agrees_with(&self) -> Option<Term> {
        let follows = self.leadership.is_none() && !self.is_over && self.agreed_in > Term(0);
        follows.then_some(self.agreed_in)
    }

    /// The leader's log, which ends after so many records, has all that was ever confirmed.
    fn overcome_doubt(&mut self, leaders_end: u64) {
        let whole_at = *self.whole_at.get_or_insert(leaders_end);
        if self.ballot.is_doubtful && self.log.end().records >= whole_at {
            self.ballot.is_doubtful = false;
            self.save();
        }
    }
}
