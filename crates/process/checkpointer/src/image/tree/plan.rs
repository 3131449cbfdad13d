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

/// Plans how a restore rebuilds a process tree. It starts with only `root`, a session leader, and
/// must end with exactly `members`, each with its parent, group and session. Temporary helper
/// processes stand in for leaders and parents that have exited.
///
/// Returns the list of actions, each with the process that performs it, or `None` for a tree that
/// this planner cannot construct.
pub(super) fn plan(root: Pid, members: &BTreeMap<Pid, Member>) -> Option<Vec<(Pid, Action)>> {
    // If the root still exists, it must be a child of the companion, and lead its session.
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

    // Choose which process forks each member.
    planner.add(root, INIT);
    for (&pid, member) in members {
        if pid != root {
            planner.choose_creator(pid, member.parent)?;
        }
    }
    // If the leader of a group has exited, a member forks a helper with the leader's id, which
    // founds the group. `add` ignores a leader that already has a creator.
    for (&pid, member) in members {
        planner.add(member.group, pid);
    }

    let order = planner.fork_all()?;
    planner.join_groups()?;
    // Helpers exit in the reverse order of their creation, so that each is still a descendant of
    // the process that must adopt its children.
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

    /// Returns the session that process `pid` must be in when a restore forks it, or `None` if any
    /// will do. A session is identified by the id of its leader.
    ///
    /// A process cannot join a session, so that is normally its saved session. A leader starts its
    /// own with `setsid`, so its first session matters only if it has left a child behind in it.
    fn first_session(&self, pid: Pid) -> Option<Pid> {
        let session = self.members.get(&pid)?.session;
        if session != pid || pid == self.root {
            return Some(session);
        }
        // Look for a child whose session existed before `pid`, and must have been inherited through
        // it: the root's session, or one that has members outside the subtree of `pid`.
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

    /// Decides which process forks `pid` in a restore, so that `pid` inherits the right session and
    /// ends up as a child of `parent`. Returns `None` if no id is left for a helper process.
    fn choose_creator(&mut self, pid: Pid, parent: Pid) -> Option<()> {
        let session = self.first_session(pid);
        // The parent itself will do if it is in that session. It also does if it was in that
        // session before its own `setsid`; then it forks `pid` early, before that call.
        if let Some(member) = self.members.get(&parent) {
            let is_early = session.is_some_and(|it| it != member.session);
            if !is_early || session == self.first_session(parent) {
                self.add(pid, parent).is_early = is_early;
                return Some(());
            }
        }

        // Otherwise, the session's leader forks a temporary helper, which forks `pid` and exits.
        // `parent` adopts the orphan as a subreaper; the companion (`INIT`) does so by default.
        let leader = session.unwrap_or(self.root);
        let adopter = (parent != INIT).then_some(parent);
        // If the leader has exited, another helper with its id starts the session.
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

    /// Adds the `fork` and `setsid` actions for all processes to the plan, breadth-first from the
    /// root. `self.origins` has the creator of each process. Returns the processes in the order of
    /// their creation, or `None` if the creators form a cycle.
    fn fork_all(&mut self) -> Option<Vec<Pid>> {
        let mut order = vec![self.root];
        for index in 0..self.origins.len() {
            // Processes in a cycle are never reached from the root, so `order` runs out.
            let pid = *order.get(index)?;
            // Early children are forked before `setsid`, so that they stay in the former session.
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

    /// Adds the `setpgid` actions to the plan that create the process groups, and move each process
    /// into its saved group. A group's founder is the process whose id the group has. Returns
    /// `None` if founders would have to join each other's groups.
    fn join_groups(&mut self) -> Option<()> {
        // A new process is already in the group of its session's leader, so only the others move.
        let mut waiting = self.members.clone();
        waiting.retain(|_, member| member.group != member.session);

        // Each founder first creates its group. It may itself belong in another group, so it waits
        // for its final move like the others. `unjoined` has the groups without a final member yet.
        let mut unjoined = BTreeSet::from_iter(waiting.values().map(|member| member.group));
        for &founder in &unjoined {
            self.actions.push((founder, Action::JoinGroup(founder)));
            if let Some(member) = self.members.get(&founder) {
                waiting.insert(founder, *member);
            }
        }

        while !waiting.is_empty() {
            // An empty group ceases to exist, so its founder may leave only after a member has
            // joined.
            let can_move =
                |(pid, member): &(&Pid, &Member)| member.group == **pid || !unjoined.contains(pid);
            let (&pid, &Member { group, .. }) = waiting.iter().find(can_move)?;
            waiting.remove(&pid);
            unjoined.remove(&group);
            self.actions.push((pid, Action::JoinGroup(group)));
        }
        Some(())
    }

    /// Adds the actions to the plan with which the temporary process `pid` exits. Its children go
    /// to its adopter, the process that should be their parent, which is a subreaper for that
    /// moment. Without an adopter, they go to the companion (`INIT`).
    ///
    /// Returns `None` if the adopter is not an ancestor of the helper, and so cannot adopt them.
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
