//! The namespaces of a container, apart from its mounts.
//!
//! A `Batch` is a list of system calls that a stopped process is made to run.

use std::collections::BTreeMap;
use std::fs;
use std::mem::offset_of;

use libc::*;
use rustix::process::{getegid, geteuid};
use serde::{Deserialize, Serialize};

use super::scaffold::{join, open_in};
use super::{ACTION, group_by};
use crate::container::{Membership, Namespace, nested_ids};
use crate::error::{Context as _, Result, unsupported};
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::{Batch, Events, ProcessTree, Tracee};

/// The ids that the job's user and group have in a container's user namespace.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct IdMaps {
    user: u32,
    group: u32,
}

impl IdMaps {
    /// Reads the maps of process `pid`, or returns `None` if it has the job's user namespace.
    pub(super) fn capture(pid: Pid) -> Result<Option<Self>> {
        if !Namespace::User.is_private(pid) {
            return Ok(None);
        }
        let user = inner_id(&procfs::read_text(pid, "uid_map")?, geteuid().as_raw());
        let group = inner_id(&procfs::read_text(pid, "gid_map")?, getegid().as_raw());
        match (user, group) {
            (Some(user), Some(group)) => Ok(Some(Self { user, group })),
            _ => unsupported("has a user namespace that does not map exactly your user and group"),
        }
    }

    /// Moves the stopped process `pid` into a new user namespace with these maps.
    pub(super) fn create_namespace(&self, events: &mut Events, pid: Pid) -> Result<()> {
        let mut batch = Batch::default();
        let action = "create the user namespace of a container";
        batch.call(action, SYS_unshare, &[CLONE_NEWUSER as u64]);
        events.run(Tracee::main(pid), &mut batch)?;
        for (name, text) in [
            ("setgroups", "deny".to_owned()),
            ("uid_map", format!("{} {} 1", self.user, geteuid().as_raw())),
            (
                "gid_map",
                format!("{} {} 1", self.group, getegid().as_raw()),
            ),
        ] {
            fs::write(format!("/proc/{pid}/{name}"), text).context(action)?;
        }
        Ok(())
    }
}

/// Returns the id that `map`, a `uid_map` or `gid_map`, gives to the id `outer`. Returns `None`
/// unless that is the only one that it maps.
fn inner_id(map: &str, outer: u32) -> Option<u32> {
    match Vec::from_iter(map.split_whitespace())[..] {
        [inner, mapped, "1"] if mapped.parse() == Ok(outer) => inner.parse().ok(),
        _ => None,
    }
}

/// A namespace that a container does not share with the host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedNamespace {
    /// There is at least one.
    members: Vec<Pid>,
    state: State,
}

#[derive(Debug, Serialize, Deserialize)]
enum State {
    Pid {
        /// The highest inner id that has been assigned.
        latest_id: Pid,
        /// The processes outside the namespace whose future children are in it.
        creators: Vec<Pid>,
    },
    /// It has no objects.
    Ipc,
    Uts {
        host_name: Vec<u8>,
        domain_name: Vec<u8>,
    },
    /// It has no sockets, and no interface other than the loopback device.
    Network {
        is_loopback_up: bool,
    },
    Cgroup,
}

impl SavedNamespace {
    /// Describes the namespaces of the paused `members` of one container.
    pub(super) fn capture_all(tree: &mut ProcessTree, members: &[Pid]) -> Result<Vec<Self>> {
        let mut memberships = tree.containers.members.clone();
        memberships.retain(|pid, _| members.contains(pid));
        let host = Membership::of_host();
        let private_groups = |kind| {
            let mut groups = group_by(kind, &memberships);
            groups.remove(&host.namespace(kind));
            groups.into_values()
        };

        let mut saved = Vec::new();
        for members in private_groups(Namespace::Pid) {
            let state = State::Pid {
                latest_id: latest_id(tree, &members),
                creators: creators_of(members[0], &memberships),
            };
            saved.push(Self { members, state });
        }
        check_creators_are_known(&saved, &memberships)?;
        for members in private_groups(Namespace::Ipc) {
            check_has_no_ipc_objects(&mut tree.events, members[0])?;
            let state = State::Ipc;
            saved.push(Self { members, state });
        }
        for members in private_groups(Namespace::Uts) {
            let state = read_names(&mut tree.events, members[0])?;
            saved.push(Self { members, state });
        }
        for members in private_groups(Namespace::Network) {
            let state = read_network(&members)?;
            saved.push(Self { members, state });
        }
        for members in private_groups(Namespace::Cgroup) {
            let state = State::Cgroup;
            saved.push(Self { members, state });
        }
        Ok(saved)
    }

    /// Makes the first member create the namespace, and the others join it. A PID namespace exists
    /// already, because its members were forked into it.
    pub(super) fn restore(&self, tree: &mut ProcessTree) -> Result<()> {
        let first = self.members[0];
        let mut batch = Batch::default();
        let mut unshare = |flag: c_int| batch.call(ACTION, SYS_unshare, &[flag as u64]);
        let kind = match &self.state {
            State::Pid {
                latest_id,
                creators,
            } => return restore_pid_namespace(tree, first, *latest_id, creators),
            State::Ipc => {
                unshare(CLONE_NEWIPC);
                Namespace::Ipc
            }
            State::Uts {
                host_name,
                domain_name,
            } => {
                unshare(CLONE_NEWUTS);
                for (call, name) in [
                    (SYS_sethostname, host_name),
                    (SYS_setdomainname, domain_name),
                ] {
                    let arguments = [batch.put(&name[..]), name.len() as u64];
                    batch.call(ACTION, call, &arguments);
                }
                Namespace::Uts
            }
            State::Network { .. } => {
                unshare(CLONE_NEWNET);
                Namespace::Network
            }
            State::Cgroup => {
                unshare(CLONE_NEWCGROUP);
                Namespace::Cgroup
            }
        };
        let events = &mut tree.events;
        events.run(Tracee::main(first), &mut batch)?;
        if matches!(self.state, State::Network { is_loopback_up } if is_loopback_up) {
            enable_loopback(events, first)?;
        }
        let mut others = self.members[1..].iter();
        others.try_for_each(|pid| join(events, *pid, kind, first))
    }
}

/// Returns the highest inner id that the PID namespace of the processes `members` has assigned.
fn latest_id(tree: &ProcessTree, members: &[Pid]) -> Pid {
    let threads = members.iter().flat_map(|pid| tree.tasks.threads(*pid));
    let recorded = tree.containers.pid_namespaces.latest_id(members[0]);
    threads
        .filter_map(nested_ids::inner_id)
        .fold(recorded, Pid::max)
}

/// Returns whether the future children of a process are in another PID namespace than the process.
fn is_creator(membership: &Membership) -> bool {
    membership.namespace(Namespace::PidForChildren) != membership.namespace(Namespace::Pid)
}

/// Returns the processes outside the PID namespace of `member` whose future children are in it.
fn creators_of(member: Pid, memberships: &BTreeMap<Pid, Membership>) -> Vec<Pid> {
    let namespace = memberships[&member].namespace(Namespace::Pid);
    memberships
        .iter()
        .filter(|(_, it)| is_creator(it) && it.namespace(Namespace::PidForChildren) == namespace)
        .map(|(pid, _)| *pid)
        .collect()
}

/// Refuses the checkpoint if a process would fork into a PID namespace that is not `saved`, because
/// it has no process.
fn check_creators_are_known(
    saved: &[SavedNamespace],
    memberships: &BTreeMap<Pid, Membership>,
) -> Result<()> {
    let count_creators = |namespace: &SavedNamespace| match &namespace.state {
        State::Pid { creators, .. } => creators.len(),
        _ => 0,
    };
    let known: usize = saved.iter().map(count_creators).sum();
    if memberships.values().filter(|it| is_creator(it)).count() > known {
        return unsupported("has created a PID namespace that has no process");
    }
    Ok(())
}

/// Makes the PID namespace of process `member` continue after `latest_id`, and lets the `creators`
/// fork into it.
fn restore_pid_namespace(
    tree: &mut ProcessTree,
    member: Pid,
    latest_id: Pid,
    creators: &[Pid],
) -> Result<()> {
    tree.containers
        .pid_namespaces
        .raise_latest_id(member, latest_id);
    let events = &mut tree.events;
    // This file refers to the namespace of the process that writes it.
    let number = open_in(events, member, "/proc/sys/kernel/ns_last_pid", O_WRONLY)?;
    let text = latest_id.to_string();
    let mut batch = Batch::default();
    let arguments = [number, batch.put(text.as_bytes()), text.len() as u64];
    // The id may exceed this host's `kernel.pid_max`, and the numbering then starts again.
    batch.try_call(SYS_write, &arguments);
    batch.call(ACTION, SYS_close, &[number]);
    events.run(Tracee::main(member), &mut batch)?;

    let mut creators = creators.iter();
    creators.try_for_each(|pid| join(events, *pid, Namespace::Pid, member))
}

/// Refuses the checkpoint if the IPC namespace of process `pid` has a System V object.
fn check_has_no_ipc_objects(events: &mut Events, pid: Pid) -> Result<()> {
    const SHM_INFO: u64 = 14;
    /// Large enough for a `struct shm_info`, `struct msginfo` and `struct seminfo`.
    type Summary = [c_int; 12];
    let mut batch = Batch::default();
    let segments = batch.query::<Summary>(SYS_shmctl, &[0, SHM_INFO], 2);
    let queues = batch.query::<Summary>(SYS_msgctl, &[0, MSG_INFO as u64], 2);
    let semaphores = batch.query::<Summary>(SYS_semctl, &[0, 0, SEM_INFO as u64], 3);
    events.run(Tracee::main(pid), &mut batch)?;

    // The fields with the number of objects are `used_ids`, `msgpool` and `semusz`.
    let counts = [
        segments,
        queues + offset_of!(msginfo, msgpool) as u64,
        semaphores + offset_of!(seminfo, semusz) as u64,
    ];
    if counts.iter().any(|field| batch.get::<c_int>(*field) != 0) {
        return unsupported(
            "has a System V object in the IPC namespace of a container; let the container share \
             that of the host",
        );
    }
    Ok(())
}

/// Reads the names in the UTS namespace of process `pid`.
fn read_names(events: &mut Events, pid: Pid) -> Result<State> {
    let mut batch = Batch::default();
    let names = batch.query::<utsname>(SYS_uname, &[], 0);
    events.run(Tracee::main(pid), &mut batch)?;
    let name_at = |offset: usize| {
        let field: [u8; 65] = batch.get(names + offset as u64);
        field.into_iter().take_while(|byte| *byte != 0).collect()
    };
    Ok(State::Uts {
        host_name: name_at(offset_of!(utsname, nodename)),
        domain_name: name_at(offset_of!(utsname, domainname)),
    })
}

/// Describes the network namespace of the processes `members`. Refuses the checkpoint if it is in
/// use, because the job's sockets are restored in the host's namespace.
fn read_network(members: &[Pid]) -> Result<State> {
    let is_socket = |link: fs::DirEntry| {
        fs::read_link(link.path()).is_ok_and(|it| it.to_string_lossy().starts_with("socket:"))
    };
    let has_socket = members
        .iter()
        .flat_map(|pid| procfs::descriptors(*pid))
        .any(is_socket);
    // Below its heading, this file lists the routes of all interfaces but the loopback device.
    let has_route = procfs::read_text(members[0], "net/route")?.lines().count() > 1;
    // This file has a line `|-- ADDRESS` for each local IPv4 address.
    let local_addresses = procfs::read_text(members[0], "net/fib_trie")?;
    let mut addresses = local_addresses.split("|-- ").skip(1);
    let has_other_address = addresses.any(|address| !address.starts_with("127."));
    if has_socket || has_route || has_other_address {
        return unsupported(
            "uses the network namespace of a container; let the container share that of the host",
        );
    }
    Ok(State::Network {
        is_loopback_up: local_addresses.contains("127.0.0.1"),
    })
}

/// Makes process `pid` bring up the loopback device of its network namespace.
fn enable_loopback(events: &mut Events, pid: Pid) -> Result<()> {
    let mut batch = Batch::default();
    let call = batch.call(ACTION, SYS_socket, &[AF_INET as u64, SOCK_DGRAM as u64]);
    events.run(Tracee::main(pid), &mut batch)?;
    let socket = batch.result(call).context(ACTION)?;

    // A `struct ifreq` has the name of the interface, followed by its flags.
    let mut request = [0; size_of::<ifreq>()];
    request[..2].copy_from_slice(b"lo");
    request[IFNAMSIZ..][..2].copy_from_slice(&(IFF_UP as c_short).to_ne_bytes());
    let mut batch = Batch::default();
    let arguments = [socket, SIOCSIFFLAGS, batch.put(&request)];
    batch.call(ACTION, SYS_ioctl, &arguments);
    batch.call(ACTION, SYS_close, &[socket]);
    events.run(Tracee::main(pid), &mut batch)
}
