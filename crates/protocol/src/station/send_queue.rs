//! What a station has to say. Messages are lent to whoever encodes them, not given away: a commit
//! is needed until it is answered, to be sent again after a resume and to be put beneath the changes
//! of others, and a copy of it would cost several allocations each time.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, IncarnationTag, Request, ToLeader};
use plurix_wire::{Coherence, CommitSequence, Generation};

use crate::state_hash::Unhashed;

/// Messages in the order in which they are to be sent.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct SendQueue {
    queue: VecDeque<Entry>,
    /// The message that is lent now.
    current: Unhashed<Option<ToLeader>>,
}

#[derive(Debug, Clone, Hash)]
enum Entry {
    Message(ToLeader),
    /// A commit under way, whose message is kept until it is answered.
    Commit(CommitSequence),
}

impl SendQueue {
    pub(super) fn push(&mut self, message: ToLeader) {
        self.queue.push_back(Entry::Message(message));
    }

    pub(super) fn push_commit(&mut self, sequence: CommitSequence) {
        self.queue.push_back(Entry::Commit(sequence));
    }

    /// Forgets what was not sent.
    pub(super) fn clear(&mut self) {
        self.queue.clear();
    }

    /// The next message; `submitted` are the commits under way. One that was given up before it was
    /// sent is passed over.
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

/// A commit with the message that asks for it.
#[derive(Debug, Clone, Hash)]
pub(super) struct PendingCommit {
    message: ToLeader,
}

impl PendingCommit {
    pub(super) fn new(tag: IncarnationTag, mut commit: Commit, coherence: Coherence) -> Self {
        if coherence == Coherence::Invalidate {
            commit.dirty = commit.written_cache_lines().collect();
        }
        let message = ToLeader::Request(tag, Request::Commit(commit));
        Self { message }
    }

    pub(super) fn commit(&self) -> &Commit {
        let (_, commit) = self.message.commit().expect("made of a commit");
        commit
    }

    /// The session goes on in this generation.
    pub(super) fn set_generation(&mut self, generation: Generation) {
        if let ToLeader::Request(tag, _) = &mut self.message {
            tag.generation = generation;
        }
    }
}
