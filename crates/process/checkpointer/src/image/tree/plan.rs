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
    members.get(&root).is_none_or(is_original).then_some(())?;
    let mut planner = Planner {
        root,
        members,
        origins: BTreeMap::new(),
        actions: Vec::new(),
    };
    planner.add(root, INIT);
    for (&pid, member) in members.iter().filter(|it| *it.0 != root) {
        planner.choose_creator(pid, member.parent)?;
    }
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
        let own = self.members.get(&pid)?.session;
        let is_below = |start: Pid| {
            let parent = |it: &Pid| Some(self.members.get(it)?.parent);
            std::iter::successors(Some(start), parent).any(|it| it == pid)
        };
        let is_older = |session: &Pid| {
            let mut members = self.members.iter().filter(|it| it.1.session == *session);
            *session == self.root || members.any(|it| !is_below(*it.0))
        };
        if own != pid || pid == self.root {
            return Some(own);
        }
        let children = self.members.iter().filter(|it| it.1.parent == pid);
        let mut sessions = children.filter_map(|it| self.first_session(*it.0));
        sessions.find(|it| !is_below(*it) && is_older(it))
    }

    fn choose_creator(&mut self, pid: Pid, parent: Pid) -> Option<()> {
        let session = self.first_session(pid);
        if let Some(member) = self.members.get(&parent) {
            let is_early = session.is_some_and(|it| it != member.session);
            if !is_early || session == self.first_session(parent) {
                self.add(pid, parent).is_early = is_early;
                return Some(());
            }
        }
        let leader = session.unwrap_or(self.root);
        let adopter = (parent != INIT).then_some(parent);
        if !self.members.contains_key(&leader) {
            self.add(leader, adopter.unwrap_or(self.root));
        }
        let used = (self.members.iter()).flat_map(|(pid, it)| [*pid, it.group, it.session]);
        let used = BTreeSet::from_iter(used.chain(self.origins.keys().copied()));
        let helper = (FIRST_PID as Pid..Pid::MAX).find(|it| !used.contains(it))?;
        self.add(helper, leader).adopter = adopter;
        self.add(pid, helper);
        Some(())
    }

    /// Creates all processes and sessions. Returns the processes in the order of their creation.
    fn fork_all(&mut self) -> Option<Vec<Pid>> {
        let mut order = vec![self.root];
        for index in 0..self.origins.len() {
            let pid = *order.get(index)?;
            for is_early in [true, false] {
                for (&child, it) in &self.origins {
                    if (it.creator, it.is_early) == (pid, is_early) {
                        self.actions.push((pid, Action::Fork(child)));
                        order.push(child);
                    }
                }
                if is_early && pid != self.root && self.members.values().any(|it| it.session == pid)
                {
                    self.actions.push((pid, Action::StartSession));
                }
            }
        }
        Some(order)
    }

    fn join_groups(&mut self) -> Option<()> {
        let mut waiting = self.members.clone();
        waiting.retain(|_, it| it.group != it.session);
        let mut founded = BTreeSet::from_iter(waiting.values().map(|it| it.group));
        (self.actions).extend(founded.iter().map(|it| (*it, Action::JoinGroup(*it))));
        let member = |pid: &Pid| Some((*pid, *self.members.get(pid)?));
        waiting.extend(founded.iter().filter_map(member));
        while !waiting.is_empty() {
            // The founder of a group may leave only after a member has joined.
            let can_move =
                |(pid, it): &(&Pid, &Member)| it.group == **pid || !founded.contains(pid);
            let pid = *waiting.iter().find(can_move)?.0;
            let group = waiting.remove(&pid)?.group;
            founded.remove(&group);
            self.actions.push((pid, Action::JoinGroup(group)));
        }
        Some(())
    }

    fn remove_helper(&mut self, pid: Pid) -> Option<()> {
        let (creator, adopter) = (self.origins[&pid].creator, self.origins[&pid].adopter);
        let mut ancestors =
            std::iter::successors(Some(pid), |it| Some(self.origins.get(it)?.creator));
        ancestors.find(|it| *it == adopter.unwrap_or(INIT))?;
        let set = |is_set| adopter.map(|it| (it, Action::SetSubreaper(is_set)));
        let actions = [set(true), Some((pid, Action::Exit(creator))), set(false)];
        self.actions.extend(actions.into_iter().flatten());
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ROOT: Pid = 5;

    /// The kernel's rules for processes and subreapers.
    struct Kernel(BTreeMap<Pid, Member>, BTreeSet<Pid>);

    impl Kernel {
        fn new() -> Self {
            let root = Member {
                parent: INIT,
                group: ROOT,
                session: ROOT,
            };
            Self([(ROOT, root)].into(), BTreeSet::new())
        }

        /// Returns `None` if the action is not permitted.
        fn apply(&mut self, pid: Pid, action: Action) -> Option<()> {
            let mut own = *self.0.get(&pid)?;
            let session_of = |group| Some(self.0.values().find(|it| it.group == group)?.session);
            match action {
                Action::Fork(child) => _ = self.0.insert(child, Member { parent: pid, ..own }),
                Action::StartSession if session_of(pid).is_none() => {
                    (own.group, own.session) = (pid, pid);
                }
                Action::JoinGroup(it)
                    if own.session != pid && (it == pid || session_of(it) == Some(own.session)) =>
                {
                    own.group = it;
                }
                Action::SetSubreaper(true) => _ = self.1.insert(pid),
                Action::SetSubreaper(false) => _ = self.1.remove(&pid),
                Action::Exit(mut adopter) if adopter == own.parent => {
                    while adopter != INIT && !self.1.contains(&adopter) {
                        adopter = self.0[&adopter].parent;
                    }
                    let children = self.0.values_mut().filter(|it| it.parent == pid);
                    children.for_each(|it| it.parent = adopter);
                    return self.0.remove(&pid).map(drop);
                }
                _ => return None,
            }
            self.0.insert(pid, own).map(drop)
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
                let choose = |index| original.0.keys().cycle().nth(index).copied();
                let Some((pid, other)) = choose(actor).zip(choose(other)) else { break };
                let action = match kind {
                    0 => Action::StartSession,
                    1 => Action::JoinGroup(pid),
                    2 if is_exotic => Action::JoinGroup(other),
                    3 if is_exotic => Action::SetSubreaper(true),
                    4 | 5 => Action::Exit(original.0[&pid].parent),
                    _ => Action::Fork(next),
                };
                original.apply(pid, action);
            }
            let Some(actions) = plan(ROOT, &original.0) else {
                prop_assert!(is_exotic, "{:?}", original.0);
                return Ok(());
            };
            for (pid, action) in actions {
                prop_assert!(restored.apply(pid, action).is_some(), "{pid}: {action:?}");
            }
            prop_assert_eq!(restored.0, original.0);
        }
    }
}
