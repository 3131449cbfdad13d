//! The queue of messages to the leader.
//!
//! The encoder borrows messages instead of taking them. A commit request is needed until its result
//! arrives, both to resend it after a reconnect and to reapply its writes among other stations'
//! updates. Cloning it would cost several allocations per commit.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, IncarnationTag, Request, ToLeader};
use plurix_wire::{CommitSequence, Generation};

use crate::state_hash::Unhashed;

/// Outgoing messages, in send order.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct SendQueue {
    queue: VecDeque<Entry>,
    /// The message that the caller of `pop` is borrowing.
    current: Unhashed<Option<ToLeader>>,
}

#[derive(Debug, Clone, Hash)]
enum Entry {
    Message(ToLeader),
    /// An in-flight commit, whose message is stored in its [`PendingCommit`].
    Commit(CommitSequence),
}

impl SendQueue {
    pub(super) fn push(&mut self, message: ToLeader) {
        self.queue.push_back(Entry::Message(message));
    }

    pub(super) fn push_commit(&mut self, sequence: CommitSequence) {
        self.queue.push_back(Entry::Commit(sequence));
    }

    /// Discards all unsent messages.
    pub(super) fn clear(&mut self) {
        self.queue.clear();
    }

    /// Returns the next message. `find_commit` looks up in-flight commits. Commits that were
    /// abandoned before being sent are skipped.
    pub(super) fn pop<'a>(
        &'a mut self,
        find_commit: impl Fn(CommitSequence) -> Option<&'a PendingCommit>,
    ) -> Option<&'a ToLeader> {
        loop {
            match self.queue.pop_front()? {
                Entry::Message(message) => return Some(self.current.insert(message)),
                Entry::Commit(sequence) => {
                    if let Some(submitted) = find_commit(sequence) {
                        return Some(&submitted.message);
                    }
                }
            }
        }
    }
}

/// An in-flight commit, stored as its request message.
#[derive(Debug, Clone, Hash)]
pub(super) struct PendingCommit {
    message: ToLeader,
}

impl PendingCommit {
    pub(super) fn new(tag: IncarnationTag, commit: Commit) -> Self {
        let message = ToLeader::Request(tag, Request::Commit(commit));
        Self { message }
    }

    pub(super) fn commit(&self) -> &Commit {
        self.message.commit().expect("a commit request").1
    }

    /// Updates the request's generation after the session has resumed.
    pub(super) fn set_generation(&mut self, generation: Generation) {
        if let ToLeader::Request(tag, _) = &mut self.message {
            tag.generation = generation;
        }
    }
}
