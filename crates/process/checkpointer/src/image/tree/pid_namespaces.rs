//! Extends the [plan](mod@super::plan) of a process tree to the PID namespaces of containers.
//!
//! A process is forked into its namespace, and cannot name a session or a group outside it. So the
//! processes of the host's namespace are planned first, and each container then gets a plan of its
//! own. That starts with the fork of its *init*, the process with the inner id 1.

use std::collections::BTreeMap;

use super::plan::{self, Action, INIT, Member};
use crate::container::nested_ids;
use crate::sys::Pid;

/// Like [`plan::plan`], for `members` of which some have `inner_ids` in a nested PID namespace.
pub(super) fn plan(
    root: Pid,
    members: &BTreeMap<Pid, Member>,
    inner_ids: &BTreeMap<Pid, Pid>,
) -> Option<Vec<(Pid, Action)>> {
    let mut on_host = BTreeMap::new();
    let mut by_init = BTreeMap::<Pid, BTreeMap<Pid, Member>>::new();
    for (&pid, &member) in members {
        if inner_ids.contains_key(&pid) {
            let init = find_init(pid, members, inner_ids)?;
            by_init.entry(init).or_default().insert(pid, member);
        } else {
            on_host.insert(pid, member);
        }
    }

    let mut actions = plan::plan(root, &on_host)?;
    for (init, nested) in by_init {
        let creator = nested[&init].parent;
        actions.push((creator, Action::Fork(init)));
        actions.extend(plan_namespace(init, on_host.get(&creator)?, &nested)?);
    }
    Some(actions)
}

/// Returns the ancestor of `pid` that is the init of its namespace, or `None` if `pid` has entered
/// the namespace from outside.
fn find_init(
    mut pid: Pid,
    members: &BTreeMap<Pid, Member>,
    inner_ids: &BTreeMap<Pid, Pid>,
) -> Option<Pid> {
    while *inner_ids.get(&pid)? != nested_ids::INIT {
        pid = members.get(&pid)?.parent;
    }
    Some(pid)
}

/// Plans the `members` of one namespace, whose `init` has just inherited the session and the group
/// of its `creator`.
fn plan_namespace(
    init: Pid,
    creator: &Member,
    members: &BTreeMap<Pid, Member>,
) -> Option<Vec<(Pid, Action)>> {
    let Member { group, session, .. } = members[&init];
    let mut actions = Vec::new();
    if session == init {
        actions.push((init, Action::StartSession));
    } else if group == init && session == creator.session {
        actions.push((init, Action::JoinGroup(init)));
    } else if (group, session) != (creator.group, creator.session) {
        return None;
    }

    // The planner expects a root that leads its session and its group. It never names those in an
    // action, so it suffices to pretend that.
    let or_init = |id: Pid, inherited: Pid| if id == inherited { init } else { id };
    let mut pretended = BTreeMap::new();
    for (&pid, member) in members {
        let member = Member {
            parent: if pid == init { INIT } else { member.parent },
            group: or_init(member.group, group),
            session: or_init(member.session, session),
        };
        pretended.insert(pid, member);
    }
    actions.extend(plan::plan(init, &pretended)?);

    // A helper, which stands in for a leader that has exited, would need an inner id too.
    let has_helper = actions.iter().any(|(_, it)| matches!(it, Action::Exit(_)));
    (!has_helper).then_some(actions)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans the job 10, whose child 11 leads a group and starts a container with the `nested`
    /// processes, each given as `[id, inner id, parent, group, session]`.
    fn plan_container(nested: &[[Pid; 5]]) -> Option<String> {
        let on_host = [[10, 0, INIT, 10, 10], [11, 0, 10, 11, 10]];
        let mut members = BTreeMap::new();
        for &[pid, _, parent, group, session] in on_host.iter().chain(nested) {
            let member = Member {
                parent,
                group,
                session,
            };
            members.insert(pid, member);
        }
        let inner_ids = nested.iter().map(|[pid, id, ..]| (*pid, *id)).collect();
        let actions = plan(10, &members, &inner_ids)?;
        let texts = actions
            .iter()
            .map(|(pid, action)| format!("{pid} {action:?}"));
        Some(Vec::from_iter(texts).join(", "))
    }

    #[test]
    fn a_container_is_forked_once_the_group_that_it_inherits_exists() {
        let actions = plan_container(&[[12, 1, 11, 11, 10], [13, 2, 12, 11, 10]]).unwrap();
        assert!(
            actions.ends_with("11 JoinGroup(11), 11 Fork(12), 12 Fork(13)"),
            "{actions}"
        );
    }

    #[test]
    fn init_starts_its_session_before_it_forks() {
        let actions = plan_container(&[[12, 1, 11, 12, 12], [13, 2, 12, 12, 12]]).unwrap();
        assert!(
            actions.ends_with("11 Fork(12), 12 StartSession, 12 Fork(13)"),
            "{actions}"
        );
    }

    #[test]
    fn what_a_container_cannot_inherit_is_refused() {
        let entered_from_outside = [[12, 1, 11, 11, 10], [13, 2, 11, 11, 10]];
        let in_group_of_stranger = [[12, 1, 11, 11, 10], [13, 2, 12, 10, 10]];
        assert_eq!(plan_container(&entered_from_outside), None);
        assert_eq!(plan_container(&in_group_of_stranger), None);
    }
}
