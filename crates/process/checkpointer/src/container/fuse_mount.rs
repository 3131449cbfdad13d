//! Mounts a FUSE connection in a container, for a server that runs outside it.
//!
//! The mount is *detached* at first, so that no process of the job can use it before it is ready.
//! A `Batch` is a list of system calls that a stopped thread is made to run.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use libc::*;
use linux_raw_sys::general::fsconfig_command::{
    FSCONFIG_CMD_CREATE, FSCONFIG_SET_FLAG, FSCONFIG_SET_STRING,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, StatxFlags, statx};
use zerocopy::IntoBytes as _;

use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Events, Tracee};

const ACTION: &str = "mount the image of a container";
const POLL_PERIOD: Duration = Duration::from_millis(1);
/// Maximum time for a server to open its image, which may be on a busy file server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(120);
/// The kernel refuses to read a request into a buffer that could not hold the largest one.
const REQUEST_BYTES_MAX: usize = 2 << 20;

/// A read-only FUSE mount that a stopped thread has open, but has not attached yet.
pub(super) struct DetachedMount {
    holder: Tracee,
    /// The holder's descriptor for the mount.
    number: u64,
    root: File,
}

impl DetachedMount {
    /// Makes `holder` create a mount of the type `fuse.SUBTYPE`, in its own user namespace. Also
    /// returns the connection for the server.
    ///
    /// The mount lacks the usual option `allow_other`. That admits all users, but only within the
    /// user namespace, which excludes the tracer. Without it, the same user is admitted everywhere.
    pub(super) fn create(
        events: &mut Events,
        holder: Tracee,
        subtype: &str,
    ) -> Result<(Self, File)> {
        let mut batch = Batch::default();
        let device = [
            AT_FDCWD as u64,
            batch.put_string("/dev/fuse"),
            O_RDWR as u64,
        ];
        let kind = batch.put_string("fuse");
        let calls = [
            batch.call(
                "open /dev/fuse for a container's image",
                SYS_openat,
                &device,
            ),
            batch.call(ACTION, SYS_fsopen, &[kind]),
            batch.call(ACTION, SYS_getuid, &[]),
            batch.call(ACTION, SYS_getgid, &[]),
        ];
        events.run(holder, &mut batch)?;
        let [device, context, user, group] = calls.map(|call| batch.result(call).unwrap_or(0));
        let connection = holder.descriptor(device as i32).context(ACTION)?;

        let mut batch = Batch::default();
        for (name, value) in [
            ("source", subtype),
            ("subtype", subtype),
            ("rootmode", "40000"),
            ("fd", &device.to_string()),
            ("user_id", &user.to_string()),
            ("group_id", &group.to_string()),
        ] {
            let (name, value) = (batch.put_string(name), batch.put_string(value));
            batch.call(
                ACTION,
                SYS_fsconfig,
                &[context, FSCONFIG_SET_STRING as u64, name, value],
            );
        }
        let read_only = batch.put_string("ro");
        batch.call(
            ACTION,
            SYS_fsconfig,
            &[context, FSCONFIG_SET_FLAG as u64, read_only],
        );
        batch.call(ACTION, SYS_fsconfig, &[context, FSCONFIG_CMD_CREATE as u64]);
        let flags = MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV;
        let mount = batch.call(ACTION, SYS_fsmount, &[context, 0, flags]);
        batch.call(ACTION, SYS_close, &[context]);
        batch.call(ACTION, SYS_close, &[device]);
        events.run(holder, &mut batch)?;

        let number = batch.result(mount).context(ACTION)?;
        let root = holder.descriptor(number as i32).context(ACTION)?;
        let mount = Self {
            holder,
            number,
            root,
        };
        Ok((mount, connection))
    }

    /// Waits until the new `server` of `connection` answers requests. Returns the device number of
    /// the file system.
    pub(super) fn wait_until_served(&self, server: Pid, connection: File) -> io::Result<u64> {
        let first_request = self.query_in_background(StatxFlags::TYPE)?;
        let has_exited = || procfs::stat(server).is_ok_and(|stat| stat.state == 'Z');
        wait_until(|| first_request.is_finished() || has_exited())?;
        if !first_request.is_finished() {
            // Closing the connection ends the request.
            return Err(io::Error::other("its server has exited"));
        }
        let device = join(first_request)?;
        self.disable_statx(server, &connection)?;
        Ok(device)
    }

    /// Makes the kernel never send `FUSE_STATX` on `connection`, by answering one with `ENOSYS`.
    ///
    /// Linux sends that request since 6.6 for a file's time of birth, which images do not store.
    /// Some builds of libfuse 3.18, such as conda-forge's, never answer it, which would block the
    /// tracer forever.
    fn disable_statx(&self, server: Pid, connection: &File) -> io::Result<()> {
        // While the server is stopped, it cannot take the request.
        sys::kill(server, SIGSTOP)?;
        let is_running = |tid| procfs::stat(tid).is_ok_and(|stat| !matches!(stat.state, 'T' | 'Z'));
        wait_until(|| !procfs::ids_in(format!("/proc/{server}/task")).any(is_running))?;
        let query = self.query_in_background(StatxFlags::BTIME)?;
        wait_until(|| query.is_finished() || has_request(connection))?;
        let answered = if query.is_finished() {
            Ok(())
        } else {
            answer_with_enosys(connection)
        };
        sys::kill(server, SIGCONT)?;
        // An older kernel has sent `FUSE_GETATTR` instead, and this query alone fails.
        let _ = join(query);
        answered
    }

    /// Asks the server for the `fields` of the root directory. The result is the device number.
    fn query_in_background(&self, fields: StatxFlags) -> io::Result<JoinHandle<io::Result<u64>>> {
        let root = self.root.try_clone()?;
        thread::Builder::new().spawn(move || {
            let status = statx(
                root,
                "",
                AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC,
                fields,
            )?;
            Ok(makedev(status.stx_dev_major, status.stx_dev_minor))
        })
    }

    /// Makes the holder attach the mount at `point`.
    pub(super) fn attach(self, events: &mut Events, point: &Path) -> Result<()> {
        let mut batch = Batch::default();
        let arguments = [
            self.number,
            batch.put_string(OsStr::new("")),
            AT_FDCWD as u64,
            batch.put_string(point),
            MOVE_MOUNT_F_EMPTY_PATH.into(),
        ];
        batch.call(ACTION, SYS_move_mount, &arguments);
        batch.call(ACTION, SYS_close, &[self.number]);
        events.run(self.holder, &mut batch)
    }
}

/// Polls until `condition`, which depends on the server, holds.
fn wait_until(mut condition: impl FnMut() -> bool) -> io::Result<()> {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() >= SERVER_TIMEOUT {
            let text = format!("its server has not responded for {SERVER_TIMEOUT:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        thread::sleep(POLL_PERIOD);
    }
    Ok(())
}

fn join(query: JoinHandle<io::Result<u64>>) -> io::Result<u64> {
    query
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn has_request(connection: &File) -> bool {
    let mut sources = [PollFd::new(connection, PollFlags::IN)];
    poll(&mut sources, Some(&Timespec::default())) == Ok(1)
}

/// Reads the next request from `connection`, and answers that it is not implemented.
fn answer_with_enosys(mut connection: &File) -> io::Result<()> {
    // The headers of a request and of an answer have 8 bytes of their own, and then the request's
    // id.
    let mut request = vec![0; REQUEST_BYTES_MAX];
    let length = connection.read(&mut request)?;
    let id = request[..length]
        .get(8..16)
        .ok_or(io::ErrorKind::InvalidData)?;
    let length_and_error = [16, -ENOSYS];
    connection.write_all(&[length_and_error.as_bytes(), id].concat())
}
