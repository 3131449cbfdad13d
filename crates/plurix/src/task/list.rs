//! Which activities there are, for people.

use plurix_wire::Incarnation;
use serde::Serialize;

use super::queue::{self, Failure, Node, SINCE_SHIFT};
use crate::error::Result;
use crate::heap::layout::STRIPES;
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::station::Station;
use crate::transaction::Transaction;

/// One activity that is not done, or has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TaskInfo {
    /// The name of its function.
    pub name: String,
    /// Where it is in the heap, in bytes; of a failure, where the reason is.
    pub offset: u64,
    /// How it stands.
    #[serde(flatten)]
    pub state: TaskState,
}

/// How an activity stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[non_exhaustive]
pub enum TaskState {
    /// It waits for a station.
    Pending {
        /// How often a station had claimed it and died, or given it back.
        claims: u64,
    },
    /// A station runs it.
    Claimed {
        /// Which life of a station.
        incarnation: u64,
        /// Whether that one lives.
        is_alive: bool,
        /// The commit at which it was claimed; 0 if that is not known.
        since: u64,
        /// How often it was claimed, this time among them.
        claims: u64,
    },
    /// It ended with an error.
    Failed {
        /// Which.
        reason: String,
    },
}

impl Station {
    /// The activities that wait, that are being run, and that have failed, as of one snapshot: up to
    /// `limit` of each of the three.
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

/// Lists up to `limit` of what is linked from `at` on: `describe` returns the next one, name and state.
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
    use super::super::{Done, Task, TaskContext};
    use super::*;
    use crate::Cluster;

    struct Fails;

    impl Task for Fails {
        const NAME: &'static str = "fails";
        type Argument = u64;
        type Output = u64;

        fn run(context: TaskContext<'_, Self>, _: u64) -> Result<Done<Self>> {
            context.complete(|tx| Err(tx.abort("as it should")))
        }
    }

    #[test]
    fn lists_pending_claimed_and_failed_tasks() {
        let mut cluster = Cluster::local(1).unwrap();
        let station = &mut cluster.stations()[0];
        station.register::<Fails>();
        let list = |station: &mut Station| station.list_tasks(10).unwrap();
        assert_eq!(list(station), []);
        let spawned = station.transaction(|tx| {
            tx.spawn::<Fails>(1)?;
            tx.spawn::<Fails>(2)
        });
        spawned.unwrap();
        let waiting = TaskState::Pending { claims: 0 };
        let found = list(station);
        assert_eq!(found.len(), 2);
        assert!(
            found
                .iter()
                .all(|one| one.state == waiting && one.name == "fails")
        );
        assert_eq!(station.list_tasks(1).unwrap().len(), 1);

        let before = station.snapshot().0;
        let incarnation = station.incarnation().0;
        let claimed = station.transaction(|tx| {
            for index in 0..STRIPES {
                if queue::claim(tx, index)?.is_some() {
                    return Ok(());
                }
            }
            panic!("nothing to claim")
        });
        claimed.unwrap();
        let claimed = list(station).into_iter().map(|one| one.state);
        let claimed: Vec<_> = claimed.filter(|state| *state != waiting).collect();
        let expected = TaskState::Claimed {
            incarnation: incarnation,
            is_alive: true,
            since: before,
            claims: 1,
        };
        assert_eq!(claimed, [expected]);
        assert!(station.run_next_task().unwrap());
        let failed = list(station).into_iter().map(|one| one.state);
        let failed: Vec<_> = failed
            .filter(|s| matches!(s, TaskState::Failed { .. }))
            .collect();
        let [TaskState::Failed { reason }] = failed.as_slice() else {
            panic!("{failed:?}")
        };
        assert!(reason.contains("as it should"), "{reason}");
    }
}
