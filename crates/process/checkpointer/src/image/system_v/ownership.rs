//! Decides which System V objects belong to the job. The use of any other prevents checkpoints.
//!
//! A restored job has its own IPC namespace, and owns everything in it. A job's first execution
//! shares the host's namespace, and owns the objects that it creates. With [`SHARE_VARIABLE`], or
//! on a host that could not restore them, a job owns none.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::sync::Mutex;

use libc::{CLONE_NEWIPC, IPC_PRIVATE, SYS_msgget, SYS_semget, SYS_shmat, SYS_shmget, c_int};

use super::{Object, list_visible, open_table, read_table};
use crate::Host;
use crate::container::Namespace;
use crate::error::{Context as _, Result};
use crate::sys::ipc::Class;
use crate::sys::ipc_cleanup::IpcCleanup;
use crate::sys::ptrace::Syscall;
use crate::sys::{lock, namespaces};
use crate::tracer::Tracee;

const SHARE_VARIABLE: &str = "PLURIX_HOST_IPC=1";
const ACTION: &str = "record the program's System V objects";

static OWNED: Mutex<Owned> = Mutex::new(Owned::Nothing);

/// The objects that the job owns.
enum Owned {
    Nothing,
    Created(Created),
    WholeNamespace {
        /// The files in `/proc/sysvipc` of the host's namespace, in the order of [`Class::ALL`].
        host_tables: Vec<File>,
    },
}

/// The objects that the job has created in the host's namespace.
#[derive(Default)]
struct Created {
    ids: BTreeSet<(Class, c_int)>,
    /// The keys that had no object when the job last asked for them.
    unused_keys: BTreeSet<(Class, c_int)>,
    cleanup: Option<IpcCleanup>,
}

impl Created {
    /// Arranges for exactly the objects in `ids` to be removed if the companion fails.
    fn update_cleanup(&mut self) -> io::Result<()> {
        let cleanup = match &self.cleanup {
            Some(cleanup) => cleanup,
            None if self.ids.is_empty() => return Ok(()),
            None => self.cleanup.insert(IpcCleanup::start()?),
        };
        cleanup.set(self.ids.iter().copied())
    }

    /// Forgets the objects of `class` that are not among the `remaining` ones.
    fn forget_removed(&mut self, class: Class, remaining: &[Object]) -> io::Result<()> {
        self.ids.retain(|(other_class, _)| *other_class != class);
        self.ids.extend(remaining.iter().map(|it| (class, it.id)));
        self.update_cleanup()
    }

    /// Records whether `key` has no object yet, in which case a successful call creates one.
    fn record_key_state(&mut self, class: Class, key: c_int) {
        if Name::Key(key).is_absent(class) {
            self.unused_keys.insert((class, key));
        } else {
            self.unused_keys.remove(&(class, key));
        }
    }
}

/// Selects the IPC namespace of this thread and its future children, for a job with `environment`.
pub(crate) fn choose_namespace(environment: &[OsString]) {
    let wants_host_objects = environment.iter().any(|it| it == SHARE_VARIABLE);
    // Without namespaces, this host could not restore any object.
    if wants_host_objects || !namespaces::are_permitted() {
        return;
    }
    // A job's first execution stays in the host's namespace.
    if !namespaces::is_isolated() {
        *lock(&OWNED) = Owned::Created(Created::default());
        return;
    }
    // Open the tables before leaving the host's namespace, so that they continue to show it. After
    // a failure, the job owns nothing.
    if let Ok(host_tables) = Class::ALL.into_iter().map(open_table).collect()
        && namespaces::unshare(CLONE_NEWIPC).is_ok()
    {
        *lock(&OWNED) = Owned::WholeNamespace { host_tables };
    }
}

pub(crate) fn has_own_namespace() -> bool {
    matches!(*lock(&OWNED), Owned::WholeNamespace { .. })
}

pub(crate) fn is_owned(class: Class, id: c_int) -> bool {
    match &*lock(&OWNED) {
        Owned::Nothing => false,
        Owned::Created(created) => created.ids.contains(&(class, id)),
        Owned::WholeNamespace { .. } => true,
    }
}

/// Lists the job's objects of `class`, and forgets those that have been removed.
pub(crate) fn list(class: Class) -> Result<Vec<Object>> {
    match &mut *lock(&OWNED) {
        Owned::WholeNamespace { .. } => list_visible(class),
        Owned::Created(created) if !created.ids.is_empty() => {
            let mut objects = list_visible(class)?;
            objects.retain(|object| created.ids.contains(&(class, object.id)));
            created.forget_removed(class, &objects).context(ACTION)?;
            Ok(objects)
        }
        _ => Ok(Vec::new()),
    }
}

/// Gives up the objects in the host's namespace, so that they outlive the companion.
pub(crate) fn release_all() -> Result<()> {
    if let Owned::Created(created) = &mut *lock(&OWNED) {
        created.ids.clear();
        created.update_cleanup().context(ACTION)?;
    }
    Ok(())
}

/// How a system call names an object.
#[derive(Clone, Copy)]
enum Name {
    Key(c_int),
    Id(c_int),
}

impl Name {
    /// Returns the object that `call` creates, looks up or attaches, if any.
    fn in_call(call: &Syscall) -> Option<(Class, Self)> {
        let argument = call.arguments[0] as c_int;
        match call.number {
            SYS_semget => Some((Class::Semaphores, Self::Key(argument))),
            SYS_msgget => Some((Class::Queue, Self::Key(argument))),
            SYS_shmget => Some((Class::Segment, Self::Key(argument))),
            SYS_shmat => Some((Class::Segment, Self::Id(argument))),
            _ => None,
        }
    }

    fn is_among(self, objects: &[Object]) -> bool {
        objects.iter().any(|object| match self {
            Self::Key(key) => key != IPC_PRIVATE && object.key == key,
            Self::Id(id) => object.id == id,
        })
    }

    /// Returns whether this thread's namespace is known to have no such object of `class`.
    fn is_absent(self, class: Class) -> bool {
        list_visible(class).is_ok_and(|objects| !self.is_among(&objects))
    }
}

/// Returns whether `call` names an object in the IPC namespace of a container that `tracee` is in.
/// The same id may denote an unrelated object here.
pub(crate) fn is_in_other_namespace(tracee: Tracee, call: &Syscall) -> bool {
    Name::in_call(call).is_some() && Namespace::Ipc.is_private(tracee.tid)
}

/// Notes whether a `call` that is about to start would create its object. Warns if it asks for an
/// object of the host that the job's namespace hides.
pub(crate) fn before_call(host: &mut dyn Host, call: &Syscall) {
    let Some((class, name)) = Name::in_call(call) else {
        return;
    };
    match (&mut *lock(&OWNED), name) {
        // This key always creates a new object.
        (_, Name::Key(IPC_PRIVATE)) => {}
        (Owned::Created(created), Name::Key(key)) => created.record_key_state(class, key),
        (Owned::WholeNamespace { host_tables }, _) => {
            warn_if_hidden(host, class, name, &host_tables[class as usize]);
        }
        _ => {}
    }
}

/// Warns if the object `name` is in `host_table`, but not in the job's own namespace.
fn warn_if_hidden(host: &mut dyn Host, class: Class, name: Name, host_table: &File) {
    let on_host = read_table(class, host_table).unwrap_or_default();
    if name.is_among(&on_host) && name.is_absent(class) {
        let (Name::Key(number) | Name::Id(number)) = name;
        host.warn(format!(
            "the program cannot see the System V object {number:#x} of a process outside the job; \
             set {SHARE_VARIABLE} to share such objects, which prevents checkpoints while they \
             exist"
        ));
    }
}

/// Takes ownership of the object `id` if the `call` that has returned it has created it. Returns
/// whether the job owns that object, which is `false` for an unrelated call.
pub(crate) fn claim_result(call: &Syscall, id: c_int) -> bool {
    let Some((class, Name::Key(key))) = Name::in_call(call) else {
        return false;
    };
    if let Owned::Created(created) = &mut *lock(&OWNED) {
        // `before_call` has recorded whether the key was unused. From now on it is in use.
        let is_new = key == IPC_PRIVATE || created.unused_keys.remove(&(class, key));
        if is_new {
            created.ids.insert((class, id));
            // The next checkpoint repeats this, and reports a failure.
            let _ = created.update_cleanup();
        }
    }
    is_owned(class, id)
}
