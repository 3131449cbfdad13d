//! Plans the system calls that give a set of processes their parents, groups and sessions.
//!
//! A process can neither choose its parent nor join a session. It must be forked by a process in
//! its session. Temporary *helpers* therefore stand in for leaders and parents that have exited.
//!
//! The *members* are the saved processes, and the *root* is the job's first process. A process's
//! *creator* forks it in a restore, and need not be its final parent. `INIT` stands for the
//! *companion*, the process that runs the job and adopts its orphans.
//!
//! The root inherits its session, and starts in a process group of its own. No action names that
//! session, so the planner treats the root as its leader.
//!
//! **Invariant**: the kernel permits each action of a plan, and exactly the members remain.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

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
    is_before_setsid: bool,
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
    let is_valid_root = |it: &Member| (it.parent, it.session) == (INIT, root);
    if !members.get(&root).is_none_or(is_valid_root) {
        return None;
    }
    let mut planner = Planner {
        root,
        members,
        origins: BTreeMap::new(),
        actions: Vec::new(),
    };

    // Choose which process forks each member.
    planner.set_creator_if_absent(root, INIT);
    for (&pid, member) in members {
        if pid != root {
            planner.choose_creator(pid, member.parent)?;
        }
    }
    planner.add_helpers_for_exited_group_leaders();

    // Emit the actions: first all forks and sessions, then the groups, and last the helpers' exits.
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
    /// Lets `creator` fork `pid`, unless `pid` already has a creator.
    fn set_creator_if_absent(&mut self, pid: Pid, creator: Pid) -> &mut Origin {
        self.origins.entry(pid).or_insert(Origin {
            creator,
            is_before_setsid: false,
            adopter: None,
        })
    }

    /// Lets the first member of each group whose leader has exited fork a helper with the leader's
    /// id, which founds the group. Every member must have its creator already.
    fn add_helpers_for_exited_group_leaders(&mut self) {
        for (&pid, member) in self.members {
            let group_leader = member.group;
            self.set_creator_if_absent(group_leader, pid);
        }
    }

    /// Returns the session that process `pid` must be in when a restore forks it, or `None` if any
    /// will do or `pid` is not a member. A session is identified by the id of its leader.
    ///
    /// A process cannot join a session, so that is normally its saved session. A leader starts its
    /// own with `setsid`, so its first session matters only if it has left a child behind in it.
    fn session_at_fork(&self, pid: Pid) -> Option<Pid> {
        let session = self.members.get(&pid)?.session;
        // The root is a session leader from the start, without `setsid`.
        let calls_setsid = session == pid && pid != self.root;
        if !calls_setsid {
            return Some(session);
        }

        // `pid` has called `setsid`. A child that it forked earlier is still in its first session.
        // So look for a session that a child needs, and can only have inherited through `pid`.
        self.members
            .iter()
            .filter(|(_, member)| member.parent == pid)
            .filter_map(|(child, _)| self.session_at_fork(*child))
            .find(|&session| self.comes_from_outside(session, pid))
    }

    /// Returns whether descendants of `pid` must have inherited `session` through `pid`. That is
    /// the case if its leader is outside the subtree of `pid`, and it is the root's session or has
    /// a member outside that subtree.
    fn comes_from_outside(&self, session: Pid, pid: Pid) -> bool {
        let is_outside_member = |(id, member): (&Pid, &Member)| {
            member.session == session && !self.is_in_subtree(*id, pid)
        };
        // A session has the id of its leader.
        !self.is_in_subtree(session, pid)
            && (session == self.root || self.members.iter().any(is_outside_member))
    }

    /// Returns whether `pid` is `ancestor` or one of its descendants.
    fn is_in_subtree(&self, pid: Pid, ancestor: Pid) -> bool {
        let parent = |child: &Pid| Some(self.members.get(child)?.parent);
        std::iter::successors(Some(pid), parent).any(|it| it == ancestor)
    }

    /// Decides which process forks `pid` in a restore, so that `pid` inherits the right session and
    /// ends up as a child of `parent`. Returns `None` if no id is left for a helper process.
    fn choose_creator(&mut self, pid: Pid, parent: Pid) -> Option<()> {
        // `None` means that any session will do.
        let needed_session = self.session_at_fork(pid);
        // `INIT` is not a member, and forks only the root.
        let Some(saved_parent) = self.members.get(&parent) else {
            return self.fork_through_helper(pid, parent, needed_session);
        };

        // A parent that calls `setsid` passes on one session before that call, and another after.
        if needed_session.is_none_or(|session| session == saved_parent.session) {
            self.set_creator_if_absent(pid, parent).is_before_setsid = false;
        } else if needed_session == self.session_at_fork(parent) {
            self.set_creator_if_absent(pid, parent).is_before_setsid = true;
        } else {
            // The parent is never in the needed session.
            self.fork_through_helper(pid, parent, needed_session)?;
        }
        Some(())
    }

    /// Plans the creation of `pid` where its `parent` cannot fork it. The leader of `session`
    /// (`None` if any will do) forks a temporary helper, which forks `pid` and exits, so that
    /// `parent` can adopt the orphan. Returns `None` if no id is left for the helper.
    fn fork_through_helper(&mut self, pid: Pid, parent: Pid, session: Option<Pid>) -> Option<()> {
        // A session has the id of its leader. If any session will do, take the root's.
        let leader = session.unwrap_or(self.root);
        // `INIT` adopts orphans by default. Any other parent must become a subreaper.
        let adopter = (parent != INIT).then_some(parent);
        // If the leader has exited, another helper with its id starts the session. The adopter
        // forks that one, because a subreaper adopts only its own descendants.
        if !self.members.contains_key(&leader) {
            self.set_creator_if_absent(leader, adopter.unwrap_or(self.root));
        }
        let helper = self.unused_id()?;
        // `leader` forks `helper`, and `helper` forks `pid`.
        self.set_creator_if_absent(helper, leader).adopter = adopter;
        self.set_creator_if_absent(pid, helper);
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
        let mut order = Vec::new();
        let mut queue = VecDeque::from([self.root]);
        let mut children = BTreeMap::<Pid, Vec<Pid>>::new();
        for (&pid, origin) in &self.origins {
            children.entry(origin.creator).or_default().push(pid);
        }
        let sessions = BTreeSet::from_iter(self.members.values().map(|member| member.session));
        while let Some(pid) = queue.pop_front() {
            order.push(pid);
            let own_children = children.remove(&pid).unwrap_or_default();
            queue.extend(self.fork_children(pid, &own_children, &sessions));

            let has_reached_all = order.len() == self.origins.len();
            if has_reached_all {
                return Some(order);
            }
        }
        // The remaining processes cannot be reached from the root, so they form a cycle.
        None
    }

    /// Adds the actions with which `pid` forks the `children` whose creator it is, and starts its
    /// session if that is among `sessions`. Returns the children in the order of their creation.
    fn fork_children(&mut self, pid: Pid, children: &[Pid], sessions: &BTreeSet<Pid>) -> Vec<Pid> {
        // Children that are forked before `setsid` stay in the former session.
        let (before_setsid, after_setsid): (Vec<Pid>, Vec<Pid>) = children
            .iter()
            .partition(|child| self.origins[child].is_before_setsid);
        let fork = |child: &Pid| (pid, Action::Fork(*child));

        self.actions.extend(before_setsid.iter().map(fork));
        // A session has the id of its leader. The root has its own session from the start.
        if pid != self.root && sessions.contains(&pid) {
            self.actions.push((pid, Action::StartSession));
        }
        self.actions.extend(after_setsid.iter().map(fork));
        [before_setsid, after_setsid].concat()
    }

    /// Adds the `setpgid` actions to the plan that create the process groups, and move each process
    /// into its saved group. A group's founder is the process whose id the group has. Returns
    /// `None` if founders would have to join each other's groups.
    fn join_groups(&mut self) -> Option<()> {
        // A new process is already in the group of its session's leader, so only the others move.
        let mut to_move = self.members.clone();
        to_move.retain(|_, member| member.group != member.session);

        // Each founder first creates its group, in which it is alone until a process joins.
        let mut lone_founders = BTreeSet::from_iter(to_move.values().map(|member| member.group));
        for &founder in &lone_founders {
            self.actions.push((founder, Action::JoinGroup(founder)));
            // The founder has just left its session leader's group, so it needs a move even if it
            // belongs there. A helper is not a member, and stays until it exits.
            if let Some(member) = self.members.get(&founder) {
                to_move.insert(founder, *member);
            }
        }

        // Move the processes into their saved groups, one at a time. An empty group ceases to
        // exist, so its founder may leave only after another process has joined.
        while !to_move.is_empty() {
            let would_empty_group = |pid: Pid, target: Pid| {
                let leaves_own_group = target != pid;
                leaves_own_group && lone_founders.contains(&pid)
            };
            let (pid, group) = to_move
                .iter()
                .map(|(&pid, member)| (pid, member.group))
                .find(|&(pid, target)| !would_empty_group(pid, target))?;
            to_move.remove(&pid);
            lone_founders.remove(&group);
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
        if !self.is_forked_from(pid, adopter.unwrap_or(INIT)) {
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

    /// Returns whether `pid` is `ancestor`, or a restore forks it from there, directly or not.
    /// Unlike [`Self::is_in_subtree`], this follows the creators instead of the saved parents.
    fn is_forked_from(&self, pid: Pid, ancestor: Pid) -> bool {
        let creator = |child: &Pid| Some(self.origins.get(child)?.creator);
        std::iter::successors(Some(pid), creator).any(|it| it == ancestor)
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
