//! The host name, the parent process, the session and the [resources](super::resources) that a job
//! sees. None of them changes when it is restored.
//!
//! Scripts put the host name into the names of their files. Servers resolve it to find an address
//! to listen on, so a job that has moved reads an `/etc/hosts` in which its name leads to the new
//! host.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::mem::offset_of;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::LazyLock;
use std::thread;

use libc::{O_ACCMODE, O_RDONLY, SYS_openat, utsname};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use super::{Resources, Tracee, translation};
use crate::container::is_contained;
use crate::sys::ptrace::Syscall;
use crate::sys::{Pid, namespaces};
use crate::{arch, procfs};

/// A field of `struct utsname`, padded with zeros.
type NameField = [u8; 65];

static HOST_NAME: LazyLock<String> = LazyLock::new(|| {
    let line = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    line.trim_end().to_owned()
});
static ADDRESS: LazyLock<IpAddr> = LazyLock::new(own_address);

/// What a job has seen of its surroundings when it started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    host_name: String,
    /// The id of the companion that has started the job's first process.
    parent: Pid,
    /// The id of the session in which that process has started.
    pub(super) session: Pid,
    pub(super) resources: Resources,
}

impl Identity {
    /// Returns the identity of a job that this process starts.
    pub(super) fn of_new_job(resources: Resources) -> Self {
        Self {
            host_name: HOST_NAME.clone(),
            parent: std::process::id() as Pid,
            session: translation::own_session(),
            resources,
        }
    }

    /// Returns whether the job has started on a host with another name.
    pub(super) fn has_moved(&self) -> bool {
        self.host_name != *HOST_NAME
    }

    /// Gives the id of the job's original parent to an idle thread, so that a watchdog such as
    /// `kill -0 $PPID` still finds it. Does nothing in the host's PID namespace.
    pub(super) fn impersonate_parent(&self) -> io::Result<()> {
        let parent = self.parent;
        if !namespaces::is_isolated() || Path::new(&format!("/proc/{parent}")).exists() {
            return Ok(());
        }
        namespaces::set_last_pid(parent - 1)?;
        let idle = move || {
            // The id may exceed this host's `kernel.pid_max`.
            if rustix::thread::gettid().as_raw_nonzero().get() == parent {
                loop {
                    thread::park();
                }
            }
        };
        thread::Builder::new().spawn(idle).map(drop)
    }

    /// Returns the result of `getppid` for process `pid`, or `None` if the kernel's is right.
    /// `first_pid` is the job's first process.
    pub(super) fn parent_of(&self, pid: Pid, first_pid: Pid) -> Option<Pid> {
        if pid == first_pid {
            return Some(self.parent);
        }
        let (_, real_parent) = procfs::process_and_parent(pid)?;
        if real_parent as u32 == std::process::id() {
            // The companion adopts orphans, which recognize their state by the id of `init`.
            return Some(1);
        }
        // The job still sees a parent's former id if a restore has had to give it another.
        let visible_parent = translation::visible(real_parent);
        (visible_parent != real_parent).then_some(visible_parent)
    }

    /// Puts the job's host name into the result of a successful `call` of `uname`. A container
    /// that has set its own name keeps that.
    pub(super) fn correct_uname(&self, tracee: Tracee, call: &Syscall) -> io::Result<()> {
        let address = call.arguments[0] + offset_of!(utsname, nodename) as u64;
        if tracee.read::<NameField>(address)? == to_field(&HOST_NAME) {
            tracee.write(address, &to_field(&self.host_name))?;
        }
        Ok(())
    }

    /// If `call` opens a file for reading whose text must differ for the job, such as `/etc/hosts`
    /// after a move, returns the file to open instead.
    pub(super) fn substitute_file(&self, tracee: Tracee, call: &Syscall) -> Option<File> {
        let call = arch::to_portable(call);
        let [_, path, flags, ..] = call.arguments;
        let is_read = call.number == SYS_openat && flags as i32 & O_ACCMODE == O_RDONLY;
        if !is_read || !(self.has_moved() || self.resources.exceed_host()) {
            return None;
        }
        let path = tracee.read_path(path).ok()?;
        let contents = match self.resources.substitute_text(&path) {
            Some(text) => text.into(),
            None => self.substitute_host_name(&path)?,
        };
        // A container has its own versions of these files, and cannot open the tracer's.
        if is_contained(tracee.tid) {
            return None;
        }
        let mut file = File::from(memfd_create("system-file", MemfdFlags::CLOEXEC).ok()?);
        file.write_all(&contents).ok()?;
        Some(file)
    }

    fn substitute_host_name(&self, path: &Path) -> Option<Vec<u8>> {
        if !self.has_moved() {
            return None;
        }
        let name = &self.host_name;
        match path.to_str()? {
            "/etc/hostname" | "/proc/sys/kernel/hostname" => Some(format!("{name}\n").into()),
            "/etc/hosts" => {
                let table = fs::read(path).unwrap_or_default();
                Some(with_address(&String::from_utf8_lossy(&table), name, *ADDRESS).into())
            }
            _ => None,
        }
    }
}

fn to_field(name: &str) -> NameField {
    std::array::from_fn(|index| name.as_bytes().get(index).copied().unwrap_or(0))
}

/// Returns the IPv4 address to which this host's name resolves, or else the loopback address.
fn own_address() -> IpAddr {
    let addresses = (HOST_NAME.as_str(), 0)
        .to_socket_addrs()
        .into_iter()
        .flatten();
    let address = addresses.map(|address| address.ip()).find(IpAddr::is_ipv4);
    address.unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns the `table` of `/etc/hosts` with `address` as the only one for `name`.
fn with_address(table: &str, name: &str, address: IpAddr) -> String {
    let mut changed = format!("{address} {name}\n");
    for line in table.lines() {
        changed += &Vec::from_iter(line.split_whitespace().filter(|word| *word != name)).join(" ");
        changed.push('\n');
    }
    changed
}
