//! Lists tasks for inspection.

use plurix_wire::Incarnation;
use serde::Serialize;

use super::queue::{self, Failure, Node, SINCE_SHIFT};
use crate::error::Result;
use crate::heap::layout::STRIPES;
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::station::Station;
use crate::transaction::Transaction;

/// A pending, claimed or failed task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TaskInfo {
    /// Name of the task type.
    pub name: String,
    /// Heap offset of the task in bytes, or of its failure record if it has failed.
    pub offset: u64,
    /// The task's current state.
    #[serde(flatten)]
    pub state: TaskState,
}

/// The state of a listed task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[non_exhaustive]
pub enum TaskState {
    /// The task is waiting for a station.
    Pending {
        /// Number of earlier claims that were released or ended in a station failure.
        claims: u64,
    },
    /// A station has claimed the task.
    Claimed {
        /// The incarnation that holds the claim.
        incarnation: u64,
        /// Whether that incarnation is still a cluster member.
        is_alive: bool,
        /// Commit number at which the task was claimed, or 0 if unknown.
        since: u64,
        /// Number of times the task has been claimed, including this claim.
        claims: u64,
    },
    /// The task ended with an error.
    Failed {
        /// The error message.
        reason: String,
    },
}

impl Station {
    /// Lists the pending, claimed and failed tasks from one snapshot, up to `limit` for each state.
    pub fn list_tasks(&mut self, limit: usize) -> Result<Vec<TaskInfo>> {
        self.transaction(|tx| {
            let node = |node: &Node| {
                let (incarnation, claims) = (node.incarnation, node.claims.into());
                let state = match incarnation {
                    0 => TaskState::Pending { claims },
                    _ => TaskState::Claimed {
                        incarnation,
                        is_alive: tx.is_alive(Incarnation(incarnation)),
                        since: node.stripe >> SINCE_SHIFT,
                        claims,
                    },
                };
                (node.next, queue::unpack_text(&node.name), state)
            };
            let failure = |failure: &Failure| {
                let reason = queue::unpack_text(&failure.reason);
                let state = TaskState::Failed { reason };
                (failure.next, queue::unpack_text(&failure.name), state)
            };
            let (mut pending, mut claimed, mut failed) = (Vec::new(), Vec::new(), Vec::new());
            for stripe in 0..STRIPES {
                let head = tx.get(queue::pending(stripe))?.head;
                collect_list(tx, head, node, limit, &mut pending)?;
                let head = tx.get(queue::claimed(stripe))?.head;
                collect_list(tx, head, node, limit, &mut claimed)?;
                let newest = tx.get(queue::finished(stripe))?.failure;
                collect_list(tx, newest, failure, limit, &mut failed)?;
            }
            Ok([pending, claimed, failed].concat())
        })
    }
}

/// Appends the linked list that starts at `at` to `listed`, until `listed` has `limit` entries.
/// `describe` returns a node's successor, name and state.
fn collect_list<T: Plain>(
    tx: &Transaction<'_>,
    mut at: Ptr<T>,
    describe: impl Fn(&T) -> (Ptr<T>, String, TaskState),
    limit: usize,
    listed: &mut Vec<TaskInfo>,
) -> Result<()> {
    while !at.is_null() && listed.len() < limit {
        let (next, name, state) = describe(tx.get(at)?);
        let offset = at.offset();
        listed.push(TaskInfo {
            name,
            offset,
            state,
        });
        at = next;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{Fail, run, stations};

    #[test]
    fn lists_pending_claimed_and_failed_tasks() {
        let ([station], _) = &mut stations();
        station.register::<Fail>();
        let list = |station: &mut Station| station.list_tasks(10).unwrap();
        assert_eq!(list(station), []);
        run(station, |tx| tx.spawn::<Fail>(1).and(tx.spawn::<Fail>(2)));
        let waiting = TaskState::Pending { claims: 0 };
        let found = list(station);
        assert_eq!(found.len(), 2);
        let is_waiting = |task: &TaskInfo| task.state == waiting && task.name == "fail";
        assert!(found.iter().all(is_waiting));
        assert_eq!(station.list_tasks(1).unwrap().len(), 1);

        let before = station.snapshot().0;
        let incarnation = station.incarnation().0;
        run(station, |tx| match queue::find_work(tx)? {
            queue::SearchResult::Pending(stripe) => queue::claim(tx, stripe).map(drop),
            _ => panic!("nothing to claim"),
        });
        let claimed = list(station).into_iter().map(|one| one.state);
        let claimed: Vec<_> = claimed.filter(|state| *state != waiting).collect();
        let expected = TaskState::Claimed {
            incarnation,
            is_alive: true,
            since: before,
            claims: 1,
        };
        assert_eq!(claimed, [expected]);
        assert!(station.run_next_task().unwrap());
        let mut failed: Vec<_> = list(station).into_iter().map(|one| one.state).collect();
        failed.retain(|state| matches!(state, TaskState::Failed { .. }));
        let [TaskState::Failed { reason }] = failed.as_slice() else {
            panic!("{failed:?}")
        };
        assert!(reason.contains("intentional failure"), "{reason}");
    }
}
