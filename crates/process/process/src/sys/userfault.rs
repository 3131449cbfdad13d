//! `userfaultfd(2)` and `PAGEMAP_SCAN` on the memory of another process.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use plurix_coherence::{Access, Fault};
use zerocopy::IntoBytes as _;

use super::check;

/// Flags for `userfaultfd(2)`. `UFFD_USER_MODE_ONLY` makes it available without privileges.
pub(crate) const FLAGS: u64 = (libc::O_CLOEXEC | libc::O_NONBLOCK | 1) as u64;
/// The features with which the kernel resolves write-protection faults automatically (Linux 6.7).
pub(crate) const ASYNC_WRITE_PROTECTION: u64 = 1 << 15 | 1 << 13;
/// The features for missing and write-protected shared memory (Linux 5.19), with the thread id and
/// the exact address in each fault.
pub(crate) const SHARED_MEMORY: u64 = 1 << 12 | 1 << 11 | 1 << 8 | 1 << 5 | 1;
pub(crate) const MODE_MISSING: u64 = 1;
pub(crate) const MODE_WRITE_PROTECT: u64 = 2;

/// Page categories of `PAGEMAP_SCAN`.
pub(crate) mod category {
    pub(crate) const TRACKED: u64 = 1;
    pub(crate) const WRITTEN: u64 = 2;
    pub(crate) const FILE: u64 = 4;
    pub(crate) const PRESENT: u64 = 8;
    pub(crate) const SWAPPED: u64 = 16;
    pub(crate) const ZERO: u64 = 32;
}

/// Makes an `ioctl` request whose argument is a structure of `N` words.
///
/// # Safety
/// Every word that the request uses as an address in this process is valid for that use.
unsafe fn ioctl<const N: usize>(
    file: &File,
    request: u64,
    words: &mut [u64; N],
) -> io::Result<usize> {
    let request = request | (N as u64 * 8) << 16;
    // SAFETY: the request encodes the size of `words`. The caller guarantees the rest.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request as _, words.as_mut_ptr()) };
    check(result).map(|it| it as usize)
}

/// A userfaultfd that another process has created.
#[derive(Debug)]
pub(crate) struct Userfault(File);

impl Userfault {
    pub(crate) fn new(file: File, features: u64) -> io::Result<Self> {
        let userfault = Self(file);
        userfault.request(0xc000_aa3f, [0xaa, features, 0])?;
        Ok(userfault)
    }

    fn request<const N: usize>(&self, request: u64, mut words: [u64; N]) -> io::Result<()> {
        // SAFETY: the callers pass addresses in the other process.
        unsafe { ioctl(&self.0, request, &mut words) }.map(drop)
    }

    pub(crate) fn register(&self, range: &Range<u64>, mode: u64) -> io::Result<()> {
        self.request(0xc000_aa00, [range.start, range.end - range.start, mode, 0])
    }

    pub(crate) fn unregister(&self, range: &Range<u64>) -> io::Result<()> {
        self.request(0x8000_aa01, [range.start, range.end - range.start])
    }

    /// Fills missing pages with `bytes`, and wakes the threads that wait for them.
    /// A page that already exists is an error.
    pub(crate) fn copy(&self, address: u64, bytes: &[u8], is_protected: bool) -> io::Result<()> {
        let (source, length) = (bytes.as_ptr() as u64, bytes.len() as u64);
        let mode = u64::from(is_protected) << 1;
        self.fill(0xc000_aa03, |done| {
            [address + done, source + done, length - done, mode, 0]
        })
    }

    /// Repeats a request that has filled only some pages, and has stored their size in its last
    /// word. `words` returns the argument, given the number of bytes that are done.
    fn fill<const N: usize>(
        &self,
        request: u64,
        words: impl Fn(u64) -> [u64; N],
    ) -> io::Result<()> {
        let mut done = 0;
        loop {
            let mut words = words(done);
            // SAFETY: the callers pass addresses in the other process, and `copy` a readable slice.
            match unsafe { ioctl(&self.0, request, &mut words) } {
                Err(_) if words[N - 1] as i64 > 0 => done += words[N - 1],
                result => return result.map(drop),
            }
        }
    }

    /// Write-protects pages, or removes the protection and wakes the threads that wait for them.
    pub(crate) fn protect(&self, range: &Range<u64>, is_protected: bool) -> io::Result<()> {
        let length = range.end - range.start;
        self.request(0xc000_aa06, [range.start, length, is_protected.into()])
    }

    /// Fills missing pages with zeros, and wakes the threads that wait for them.
    pub(crate) fn zero(&self, range: &Range<u64>) -> io::Result<()> {
        let length = range.end - range.start;
        self.fill(0xc000_aa04, |done| {
            [range.start + done, length - done, 0, 0]
        })
    }

    /// Returns some of the faults that threads wait for and that have not been returned yet.
    pub(crate) fn faults(&self) -> io::Result<impl Iterator<Item = Fault> + use<>> {
        let mut messages = [[0_u64; 4]; 16];
        let count = match (&self.0).read(messages.as_mut_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            read => read? / size_of_val(&messages[0]),
        };
        let decode = |[_, flags, address, thread]: [u64; 4]| Fault {
            thread: thread as i32,
            address,
            access: [Access::Read, Access::Write][flags as usize & 1],
        };
        Ok(messages.into_iter().take(count).map(decode))
    }
}

impl AsFd for Userfault {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The pages that [`scan`] selects.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Query {
    /// Categories that a page must have.
    pub(crate) all_of: u64,
    /// Categories that a page must not have.
    pub(crate) none_of: u64,
    /// Categories of which a page must have one, unless this is zero.
    pub(crate) any_of: u64,
    /// Categories whose pages are reported as written, even if they are not.
    pub(crate) suspect: u64,
    /// Whether to write-protect the selected pages. Mappings that are not tracked are then skipped.
    pub(crate) protects: bool,
    /// Maximum number of pages, or zero for no limit.
    pub(crate) pages_max: u64,
}

/// Calls `visit` for each selected range of pages, with whether it has been written since it was
/// last protected. `pagemap` is the process's `/proc/PID/pagemap`.
pub(crate) fn scan(
    pagemap: &File,
    mut range: Range<u64>,
    query: Query,
    mut visit: impl FnMut(Range<u64>, bool),
) -> io::Result<()> {
    let mut found = [[0_u64; 3]; 1024];
    loop {
        let mut words = [
            96,
            query.protects.into(),
            range.start,
            range.end,
            0,
            found.as_mut_ptr() as u64,
            found.len() as u64,
            query.pages_max,
            query.none_of,
            query.none_of | query.all_of,
            query.any_of,
            category::WRITTEN | query.suspect,
        ];
        // SAFETY: the kernel writes at most `found.len()` regions of three words.
        let count = unsafe { ioctl(pagemap, 0xc000_6610, &mut words) }?;
        for [start, end, categories] in &found[..count] {
            visit(*start..*end, *categories != 0);
        }
        if count < found.len() {
            return Ok(());
        }
        range.start = words[4];
    }
}
