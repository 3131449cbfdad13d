//! The containers of a job: their namespaces, mounts and private file systems.
//!
//! A *container* consists of the [contained](crate::container) processes that have the same user
//! namespace. A checkpoint stores what they can observe, and not how their runtime has set that up.
//! A restore takes three steps:
//!
//! 1. [`Containers::prepare`] starts a temporary [`Scaffold`] process for each container, which
//!    creates the user namespace and mounts the private file systems.
//! 2. The process tree is forked, which creates the PID namespaces.
//! 3. [`Prepared::enter`] moves the processes into their other namespaces. They have no threads
//!    yet, which `setns(2)` would forbid.
//!
//! # Invariants
//!
//! 1. **No shared namespaces.** All members of a namespace, and all users of a private file system,
//!    belong to one container. A restore can therefore create each user namespace directly below
//!    that of the job, and make it the owner of the other namespaces.
//! 2. **Exact ids.** A contained process keeps its outer id, because the image names private files
//!    by `/proc/PID/root`.

mod file_systems;
mod mounts;
mod namespaces;
mod scaffold;
mod tmpfs;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use serde::{Deserialize, Serialize};

use crate::container::{Membership, Namespace, nested_ids};
use crate::error::{Error, NAMESPACE_REMEDY, Result, unsupported};
use crate::files::Location;
use crate::procfs;
use crate::sys::{self, Pid};
use crate::tracer::translation::{restored as restored_id, translates_ids};
use crate::tracer::{Events, ProcessTree};
use file_systems::{FileSystem, FileSystemCollector};
use mounts::SavedView;
use namespaces::{IdMaps, SavedNamespace};
use scaffold::Scaffold;

const ACTION: &str = "restore a container";

/// All containers of a job.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Containers(Vec<Container>);

#[derive(Debug, Serialize, Deserialize)]
struct Container {
    members: Vec<Pid>,
    /// `None` if the members have the job's user namespace, as in a container that root has
    /// started.
    ids: Option<IdMaps>,
    namespaces: Vec<SavedNamespace>,
    /// Each follows those that it is made of.
    file_systems: Vec<FileSystem>,
    views: Vec<SavedView>,
}

impl Containers {
    /// Describes the containers of the paused job, which `tree.containers` must have been refreshed
    /// for. Adds the files whose contents must be stored as pages to `paged`, with their indexes.
    pub(super) fn capture(tree: &mut ProcessTree, paged: &mut Vec<(usize, File)>) -> Result<Self> {
        check_threads(tree)?;
        let members = tree.containers.members.clone();
        if members.is_empty() {
            return Ok(Self::default());
        }
        if tree.may_distribute {
            return unsupported("runs a container, which needs a job with a single station");
        }
        if !sys::namespaces::are_permitted() || translates_ids() {
            return unsupported(format!("runs a container{NAMESPACE_REMEDY}"));
        }
        check_namespaces_are_not_shared(&members)?;

        let mut containers = Vec::new();
        let mut used_devices = BTreeSet::new();
        for members in group_by(Namespace::User, &members).into_values() {
            let mut collector = FileSystemCollector::new(tree, &members, paged)?;
            let views = SavedView::capture_all(&mut collector, &members)?;
            let (devices, file_systems) = collector.finish();
            if !devices
                .into_iter()
                .all(|device| used_devices.insert(device))
            {
                return refuse_nested();
            }
            containers.push(Container {
                ids: IdMaps::capture(members[0])?,
                namespaces: SavedNamespace::capture_all(tree, &members)?,
                file_systems,
                views,
                members,
            });
        }
        Ok(Self(containers))
    }

    /// Iterates over the indexes of the private files whose contents are stored as pages.
    pub(super) fn paged_files(&self) -> impl Iterator<Item = usize> {
        let file_systems = self.0.iter().flat_map(|it| &it.file_systems);
        file_systems.flat_map(FileSystem::paged_files)
    }

    /// Iterates over those [`paged_files`](Self::paged_files) that an overlay can write. The undo
    /// log attributes such writes to the overlay's own inodes.
    pub(super) fn files_below_overlays(&self) -> impl Iterator<Item = usize> {
        self.0.iter().flat_map(|container| {
            let file_systems = &container.file_systems;
            let uppers = file_systems.iter().filter_map(FileSystem::upper_layer);
            uppers.flat_map(|index| file_systems[index].paged_files())
        })
    }

    /// Iterates over the host's directories that the containers have mounted.
    pub(super) fn host_directories(&self) -> impl Iterator<Item = &Location> {
        let views = self.0.iter().flat_map(|it| &it.views);
        let file_systems = self.0.iter().flat_map(|it| &it.file_systems);
        let layers = file_systems.flat_map(FileSystem::host_layers);
        views.flat_map(SavedView::host_directories).chain(layers)
    }

    /// Creates the user namespaces and the private file systems. `tree` has only its first, empty
    /// process. Temporary processes get the `unused_ids`.
    ///
    /// Adds the files whose contents have yet to be loaded from pages to `paged`.
    pub(super) fn prepare(
        &self,
        tree: &mut ProcessTree,
        mut unused_ids: impl Iterator<Item = Pid>,
        paged: &mut Vec<(usize, File)>,
    ) -> Result<Prepared<'_>> {
        if !self.0.is_empty() && !sys::namespaces::is_isolated() {
            return Err(Error::Unsuitable(
                "the program was running a container, which requires user namespaces; resume the \
                 job on a host that permits them"
                    .to_owned(),
            ));
        }
        let mut prepared = Prepared::default();
        for container in &self.0 {
            let [own_id, spare_id] = std::array::from_fn(|_| unused_ids.next().unwrap_or_default());
            let scaffold = Scaffold::start(tree, own_id, spare_id, container.ids.as_ref())?;
            for (index, file_system) in container.file_systems.iter().enumerate() {
                prepared
                    .unfinished
                    .extend(file_system.create(tree, &scaffold, index, paged)?);
            }
            // The next checkpoint needs these records, as if the job had made the mounts itself.
            (tree.containers.private_mounts).add_new(&mut tree.events, scaffold.tracee())?;
            prepared.scaffolds.push((container, scaffold));
        }
        Ok(prepared)
    }
}

/// The containers of a job that is being restored.
#[derive(Default)]
pub(super) struct Prepared<'a> {
    scaffolds: Vec<(&'a Container, Scaffold)>,
    unfinished: Vec<tmpfs::Unfinished<'a>>,
}

impl Prepared<'_> {
    /// Makes `parent` create the process `init` in a new PID namespace, with `exit_signal`.
    pub(super) fn fork_init(
        &self,
        events: &mut Events,
        parent: Pid,
        init: Pid,
        exit_signal: i32,
    ) -> Result<Pid> {
        let mut scaffolds = self.scaffolds.iter();
        let (_, scaffold) = scaffolds
            .find(|(container, _)| container.members.contains(&init))
            .expect("a process with a nested PID namespace belongs to a container");
        scaffold.fork_init(events, parent, init, exit_signal)
    }

    /// Moves the new, empty processes of `tree` into their containers, and ends the scaffolds.
    pub(super) fn enter(&mut self, tree: &mut ProcessTree) -> Result<()> {
        for (container, scaffold) in std::mem::take(&mut self.scaffolds) {
            check_ids_are_exact(&container.members)?;
            for &pid in &container.members {
                // A process in a nested PID namespace has inherited its user namespace.
                if nested_ids::inner_id(pid).is_none() {
                    scaffold.share_user_namespace(&mut tree.events, pid)?;
                }
                tree.containers.pid_namespaces.on_spawned(pid);
            }
            for namespace in &container.namespaces {
                namespace.restore(tree)?;
            }
            // The mounts come last, because the other steps need the job's `/proc`.
            for view in &container.views {
                view.restore(tree, &scaffold, &container.file_systems)?;
            }
            scaffold.end(&mut tree.events)?;
            tree.file_calls.rights.note_restored_container();
        }
        let processes = tree.ids();
        tree.containers.private_mounts.release_unused(&processes);
        Ok(())
    }

    /// Gives the private files their modes and times, once they have been filled and opened.
    pub(super) fn finish(self) -> Result<()> {
        self.unfinished.iter().try_for_each(|it| it.finish())
    }
}

/// Groups `members` by their namespace of the given `kind`.
fn group_by<'a>(
    kind: Namespace,
    members: impl IntoIterator<Item = (&'a Pid, &'a Membership)>,
) -> BTreeMap<Option<&'a std::path::Path>, Vec<Pid>> {
    let mut groups = BTreeMap::<_, Vec<Pid>>::new();
    for (&pid, membership) in members {
        groups
            .entry(membership.namespace(kind))
            .or_default()
            .push(pid);
    }
    groups
}

/// Refuses the checkpoint if a thread is in other namespaces than the rest of its process.
fn check_threads(tree: &ProcessTree) -> Result<()> {
    // A thread gets its own namespace only with a call that sets this flag.
    if !tree.file_calls.rights.have_changed() {
        return Ok(());
    }
    for task in tree.tasks.iter().filter(|task| task.id.tid != task.id.pid) {
        if Membership::of(task.id.tid) != Membership::of(task.id.pid) {
            let name = procfs::name(task.id.tid);
            return unsupported(format!("has a thread ({name}) with its own namespace"));
        }
    }
    Ok(())
}

/// Refuses the checkpoint unless the namespaces of `members` satisfy [invariant 1](self).
fn check_namespaces_are_not_shared(members: &BTreeMap<Pid, Membership>) -> Result<()> {
    use Namespace::{Cgroup, Ipc, Mount, Network, Pid, User, Uts};
    let host = Membership::of_host();
    for kind in [Mount, Pid, Ipc, Uts, Network, Cgroup] {
        let mut groups = group_by(kind, members);
        groups.remove(&host.namespace(kind));
        for group in groups.into_values() {
            let users = BTreeSet::from_iter(group.iter().map(|pid| members[pid].namespace(User)));
            if users.len() > 1 {
                return refuse_nested();
            }
        }
    }
    if members
        .keys()
        .any(|pid| nested_ids::all_ids(*pid).len() > 2)
    {
        return refuse_nested();
    }
    Ok(())
}

fn refuse_nested<T>() -> Result<T> {
    unsupported("runs a container inside another one; start them one after the other")
}

/// Fails unless the restored `members` satisfy [invariant 2](self).
fn check_ids_are_exact(members: &[Pid]) -> Result<()> {
    match members.iter().find(|pid| restored_id(**pid) != **pid) {
        None => Ok(()),
        Some(pid) => Err(Error::Unsuitable(format!(
            "a process in a container needs the id {pid}, which is not available; resume the job \
             on a host with a higher kernel.pid_max"
        ))),
    }
}
