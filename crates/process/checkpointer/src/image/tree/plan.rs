//! Plans the system calls that give a set of processes their parents, groups and sessions.
//!
//! A process can neither choose its parent nor join a session. It must be forked by a member of its
//! session. Temporary *helpers* therefore stand in for the leaders and parents that have exited.
//!
//! **Invariant**: the kernel permits each action of a plan, and exactly the members remain.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::sys::Pid;
use crate::tracer::FIRST_PID;

/// The companion, which adopts orphans.
pub(super) const INIT: Pid = 1;

/// The relations of one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) parent: Pid,
    pub(super) group: Pid,
    pub(super) session: Pid,
}

/// A system call that a process makes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Action {
    Fork(Pid),
    StartSession,
    JoinGroup(Pid),
    SetSubreaper(bool),
    /// A helper exits, and this process waits for it.
    Exit(Pid),
}

/// How a process is created.
#[derive(Clone, Copy)]
struct Origin {
    creator: Pid,
    /// Whether the process is forked before its creator starts a session.
    is_early: bool,
    /// For a helper, the subreaper that must adopt its child.
    adopter: Option<Pid>,
}

struct Planner<'a> {
    root: Pid,
    members: &'a BTreeMap<Pid, Member>,
    origins: BTreeMap<Pid, Origin>,
    actions: Vec<(Pid, Action)>,
}

/// Returns the actions that turn `root`, the only process and a session leader, into `members`.
/// Returns `None` for a tree that this planner cannot construct.
pub(super) fn plan(root: Pid, members: &BTreeMap<Pid, Member>) -> Option<Vec<(Pid, Action)>> {
    let is_original = |it: &Member| (it.parent, it.session) == (INIT, root);
    if !members.get(&root).is_none_or(is_original) {
        return None;
    }
    let mut planner = Planner {
        root,
        members,
        origins: BTreeMap::new(),
        actions: Vec::new(),
    };
    planner.add(root, INIT);
    for (&pid, member) in members {
        if pid != root {
            planner.choose_creator(pid, member.parent)?;
        }
    }
    // A helper founds each group whose leader has exited.
    for (&pid, member) in members {
        planner.add(member.group, pid);
    }
    let order = planner.fork_all()?;
    planner.join_groups()?;
    // Descendants exit first, so that each helper is still below its adopter.
    let helpers = order.into_iter().filter(|it| !members.contains_key(it));
    for pid in helpers.rev() {
        planner.remove_helper(pid)?;
    }
    Some(planner.actions)
}

impl Planner<'_> {
    /// Lets `creator` fork `pid`, unless that has a creator.
    fn add(&mut self, pid: Pid, creator: Pid) -> &mut Origin {
        self.origins.entry(pid).or_insert(Origin {
            creator,
            is_early: false,
            adopter: None,
        })
    }

    /// Returns the session in which member `pid` must be forked, if that matters. For a leader, it
    /// is that of the children which it has forked before `setsid`.
    fn first_session(&self, pid: Pid) -> Option<Pid> {
        let session = self.members.get(&pid)?.session;
        if session != pid || pid == self.root {
            return Some(session);
        }
        // A session is older than `pid` if it extends beyond the subtree of `pid`.
        let is_older = |session: Pid| {
            let is_outside = |(id, member): (&Pid, &Member)| {
                member.session == session && !self.is_in_subtree(*id, pid)
            };
            session == self.root || self.members.iter().any(is_outside)
        };
        self.members
            .iter()
            .filter(|(_, member)| member.parent == pid)
            .filter_map(|(child, _)| self.first_session(*child))
            .find(|&leader| !self.is_in_subtree(leader, pid) && is_older(leader))
    }

    /// Returns whether `pid` is `ancestor` or one of its descendants.
    fn is_in_subtree(&self, pid: Pid, ancestor: Pid) -> bool {
        let parent = |child: &Pid| Some(self.members.get(child)?.parent);
        std::iter::successors(Some(pid), parent).any(|it| it == ancestor)
    }

    /// Decides which process forks `pid`, so that it gets its session and ends up below `parent`.
    fn choose_creator(&mut self, pid: Pid, parent: Pid) -> Option<()> {
        let session = self.first_session(pid);
        // The parent will do if it is in that session, or was before its own `setsid`.
        if let Some(member) = self.members.get(&parent) {
            let is_early = session.is_some_and(|it| it != member.session);
            if !is_early || session == self.first_session(parent) {
                self.add(pid, parent).is_early = is_early;
                return Some(());
            }
        }

        // Otherwise the session's leader forks a helper, which forks `pid` and leaves an orphan.
        let leader = session.unwrap_or(self.root);
        let adopter = (parent != INIT).then_some(parent);
        if !self.members.contains_key(&leader) {
            self.add(leader, adopter.unwrap_or(self.root));
        }
        let helper = self.unused_id()?;
        self.add(helper, leader).adopter = adopter;
        self.add(pid, helper);
        Some(())
    }

    /// Returns an id that no process, group, session or helper has.
    fn unused_id(&self) -> Option<Pid> {
        let mut used = BTreeSet::from_iter(self.origins.keys().copied());
        for (pid, member) in self.members {
            used.extend([*pid, member.group, member.session]);
        }
        (FIRST_PID as Pid..Pid::MAX).find(|id| !used.contains(id))
    }

    /// Creates all processes and sessions. Returns the processes in the order of their creation.
    fn fork_all(&mut self) -> Option<Vec<Pid>> {
        let mut order = vec![self.root];
        for index in 0..self.origins.len() {
            // The order ends early if some creators form a cycle.
            let pid = *order.get(index)?;
            let (early, late): (Vec<Pid>, Vec<Pid>) = self
                .origins
                .keys()
                .filter(|child| self.origins[child].creator == pid)
                .partition(|child| self.origins[child].is_early);
            let fork = |child: &Pid| (pid, Action::Fork(*child));

            self.actions.extend(early.iter().map(fork));
            if pid != self.root && self.members.values().any(|it| it.session == pid) {
                self.actions.push((pid, Action::StartSession));
            }
            self.actions.extend(late.iter().map(fork));
            order.extend(early.into_iter().chain(late));
        }
        Some(order)
    }

    /// Creates the process groups, and moves the members into them. Returns `None` if founders
    /// would have to join each other's groups.
    fn join_groups(&mut self) -> Option<()> {
        // A new process is already in the group of its session's leader.
        let mut waiting = self.members.clone();
        waiting.retain(|_, member| member.group != member.session);

        // The id of a group is that of its founder, which may belong in another group.
        let mut unjoined = BTreeSet::from_iter(waiting.values().map(|member| member.group));
        for &founder in &unjoined {
            self.actions.push((founder, Action::JoinGroup(founder)));
            if let Some(member) = self.members.get(&founder) {
                waiting.insert(founder, *member);
            }
        }

        while !waiting.is_empty() {
            // The founder of a group may leave only after a member has joined.
            let can_move =
                |(pid, member): &(&Pid, &Member)| member.group == **pid || !unjoined.contains(pid);
            let (&pid, &Member { group, .. }) = waiting.iter().find(can_move)?;
            waiting.remove(&pid);
            unjoined.remove(&group);
            self.actions.push((pid, Action::JoinGroup(group)));
        }
        Some(())
    }

    /// Lets helper `pid` exit, so that its adopter, or else the companion, gets its children.
    /// Returns `None` if the adopter is not an ancestor of the helper.
    fn remove_helper(&mut self, pid: Pid) -> Option<()> {
        let Origin {
            creator, adopter, ..
        } = self.origins[&pid];
        let creator_of = |child: &Pid| Some(self.origins.get(child)?.creator);
        let mut ancestors = std::iter::successors(Some(pid), creator_of);
        if !ancestors.any(|ancestor| ancestor == adopter.unwrap_or(INIT)) {
            return None;
        }
        let exit = (pid, Action::Exit(creator));
        match adopter {
            Some(adopter) => self.actions.extend([
                (adopter, Action::SetSubreaper(true)),
                exit,
                (adopter, Action::SetSubreaper(false)),
            ]),
            None => self.actions.push(exit),
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ROOT: Pid = 5;

    /// The kernel's rules for processes and subreapers.
    struct Kernel {
        members: BTreeMap<Pid, Member>,
        subreapers: BTreeSet<Pid>,
    }

    impl Kernel {
        fn new() -> Self {
            let root = Member {
                parent: INIT,
                group: ROOT,
                session: ROOT,
            };
            Self {
                members: [(ROOT, root)].into(),
                subreapers: BTreeSet::new(),
            }
        }

        /// Returns `None` if the action is not permitted.
        fn apply(&mut self, pid: Pid, action: Action) -> Option<()> {
            let mut member = *self.members.get(&pid)?;
            let session_of =
                |group| Some(self.members.values().find(|it| it.group == group)?.session);
            match action {
                Action::Fork(child) => {
                    _ = self.members.insert(
                        child,
                        Member {
                            parent: pid,
                            ..member
                        },
                    )
                }
                Action::StartSession if session_of(pid).is_none() => {
                    (member.group, member.session) = (pid, pid);
                }
                Action::JoinGroup(it)
                    if member.session != pid
                        && (it == pid || session_of(it) == Some(member.session)) =>
                {
                    member.group = it;
                }
                Action::SetSubreaper(true) => _ = self.subreapers.insert(pid),
                Action::SetSubreaper(false) => _ = self.subreapers.remove(&pid),
                Action::Exit(mut adopter) if adopter == member.parent => {
                    while adopter != INIT && !self.subreapers.contains(&adopter) {
                        adopter = self.members[&adopter].parent;
                    }
                    let children = self.members.values_mut().filter(|it| it.parent == pid);
                    children.for_each(|it| it.parent = adopter);
                    return self.members.remove(&pid).map(drop);
                }
                _ => return None,
            }
            self.members.insert(pid, member).map(drop)
        }
    }

    proptest! {
        #[test]
        fn a_plan_reproduces_any_history(
            history in prop::collection::vec((0..99_usize, 0..9, 0..99_usize), 0..50),
            is_exotic: bool,
        ) {
            let (mut original, mut restored) = (Kernel::new(), Kernel::new());
            for (next, (actor, kind, other)) in (ROOT + 1..).zip(history) {
                let choose = |index| original.members.keys().cycle().nth(index).copied();
                let Some((pid, other)) = choose(actor).zip(choose(other)) else { break };
                let action = match kind {
                    0 => Action::StartSession,
                    1 => Action::JoinGroup(pid),
                    2 if is_exotic => Action::JoinGroup(other),
                    3 if is_exotic => Action::SetSubreaper(true),
                    4 | 5 => Action::Exit(original.members[&pid].parent),
                    _ => Action::Fork(next),
                };
                original.apply(pid, action);
            }
            let Some(actions) = plan(ROOT, &original.members) else {
                prop_assert!(is_exotic, "{:?}", original.members);
                return Ok(());
            };
            for (pid, action) in actions {
                prop_assert!(restored.apply(pid, action).is_some(), "{pid}: {action:?}");
            }
            prop_assert_eq!(restored.members, original.members);
        }
    }
}
