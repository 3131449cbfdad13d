//! System V semaphore sets, message queues and shared memory segments.

use std::io;

use libc::{IPC_NOWAIT, c_int};
use serde::{Deserialize, Serialize};

use super::check;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Class {
    Semaphores,
    Queue,
    Segment,
}

impl Class {
    /// All classes, in the order of their discriminants.
    pub(crate) const ALL: [Self; 3] = [Self::Semaphores, Self::Queue, Self::Segment];

    /// Creates a System V IPC object of this class under `key`, with the permissions `mode`, and
    /// returns its id. `size` is the number of semaphores or the bytes of a segment; a queue has
    /// none.
    pub(crate) fn create(self, key: c_int, size: u64, mode: c_int) -> io::Result<c_int> {
        // The program may have created a segment that exceeds the memory, and uses only a part.
        let accounting = match self {
            Self::Segment => libc::SHM_NORESERVE,
            Self::Semaphores | Self::Queue => 0,
        };
        let flags = (libc::IPC_CREAT | libc::IPC_EXCL | accounting | mode) as u64;
        let (call, second_argument) = match self {
            Self::Semaphores => (libc::SYS_semget, size),
            // `msgget` takes no size, so its flags come second, and it ignores the third argument.
            Self::Queue => (libc::SYS_msgget, flags),
            Self::Segment => (libc::SYS_shmget, size),
        };
        // SAFETY: the calls take no pointers.
        check(unsafe { libc::syscall(call, key, second_argument, flags) }).map(|it| it as c_int)
    }

    /// Deletes the System V IPC object `id` of this class.
    pub(crate) fn remove(self, id: c_int) -> io::Result<()> {
        let call = match self {
            Self::Semaphores => libc::SYS_semctl,
            Self::Queue => libc::SYS_msgctl,
            Self::Segment => libc::SYS_shmctl,
        };
        // SAFETY: the command takes no pointers. It is passed twice, because `semctl` expects it
        // third, and the others second.
        check(unsafe { libc::syscall(call, id, libc::IPC_RMID, libc::IPC_RMID) }).map(drop)
    }
}

/// Returns the value of one semaphore.
pub(crate) fn value(id: c_int, index: u16) -> io::Result<i16> {
    // SAFETY: the command has no argument.
    check(unsafe { libc::semctl(id, index.into(), libc::GETVAL) }).map(|it| it as i16)
}

pub(crate) fn set_value(id: c_int, index: u16, value: i16) -> io::Result<()> {
    // SAFETY: the command takes an integer.
    check(unsafe { libc::semctl(id, index.into(), libc::SETVAL, c_int::from(value)) }).map(drop)
}

/// Sets the time of the last operation of a new semaphore set, by waiting for zero.
pub(crate) fn touch(id: c_int) -> io::Result<()> {
    // SAFETY: the array has the layout of one `struct sembuf`.
    check(unsafe { libc::semop(id, [0_i16; 3].as_mut_ptr().cast(), 1) }).map(drop)
}

fn queue_status(id: c_int) -> io::Result<libc::msqid_ds> {
    // SAFETY: the structure consists of integers.
    let mut status: libc::msqid_ds = unsafe { std::mem::zeroed() };
    // SAFETY: the command writes only to `status`.
    check(unsafe { libc::msgctl(id, libc::IPC_STAT, &raw mut status) })?;
    Ok(status)
}

/// Returns the capacity in bytes of the message queue `id`.
pub(crate) fn capacity(id: c_int) -> io::Result<u64> {
    Ok(queue_status(id)?.msg_qbytes)
}

/// Sets the capacity of the message queue `id` to `bytes`.
pub(crate) fn set_capacity(id: c_int, bytes: u64) -> io::Result<()> {
    let mut status = queue_status(id)?;
    status.msg_qbytes = bytes;
    // SAFETY: the command only reads `status`.
    check(unsafe { libc::msgctl(id, libc::IPC_SET, &raw mut status) }).map(drop)
}

/// Copies the message at `index`, which has at most `limit` bytes after its type.
pub(crate) fn peek(id: c_int, index: i64, limit: usize) -> io::Result<Vec<u8>> {
    const MSG_COPY: c_int = 0o40000;
    let (mut message, flags) = (vec![0_u8; size_of::<i64>() + limit], MSG_COPY | IPC_NOWAIT);
    // SAFETY: `message` has room for the type and `limit` bytes.
    let length = unsafe { libc::msgrcv(id, message.as_mut_ptr().cast(), limit, index, flags) };
    Ok(message[..size_of::<i64>() + check(length as i64)? as usize].to_vec())
}

/// Sends a message that [`peek`] has returned.
pub(crate) fn send(id: c_int, message: &[u8]) -> io::Result<()> {
    let length = message[size_of::<i64>()..].len();
    // SAFETY: `message` consists of the type and `length` bytes.
    check(unsafe { libc::msgsnd(id, message.as_ptr().cast(), length, IPC_NOWAIT) }).map(drop)
}

/// A shared memory segment that is attached to the companion while the job is stopped.
pub(crate) struct Attachment {
    address: u64,
    size: u64,
}

impl Attachment {
    /// Maps the System V shared memory segment `id` into this process, so that its contents can be
    /// saved or restored. Dropping the result detaches the segment.
    pub(crate) fn new(id: c_int) -> io::Result<Self> {
        // SAFETY: the structure consists of integers.
        let mut status: libc::shmid_ds = unsafe { std::mem::zeroed() };
        // SAFETY: the command writes only to `status`.
        check(unsafe { libc::shmctl(id, libc::IPC_STAT, &raw mut status) })?;
        // SAFETY: the kernel chooses an unused address.
        let address = check(unsafe { libc::shmat(id, std::ptr::null(), 0) } as i64)? as u64;
        Ok(Self {
            address,
            // The kernel maps whole pages, so the program can also use the rest of the last one.
            size: (status.shm_segsz as u64).next_multiple_of(crate::PAGE_BYTES),
        })
    }

    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the pages are mapped, and all other processes that can reach them are stopped.
        unsafe { std::slice::from_raw_parts_mut(self.address as *mut u8, self.size as usize) }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // SAFETY: there are no references to the memory.
        unsafe { libc::shmdt(self.address as *const _) };
    }
}
