//! Reports operations on the program's files that take long.

use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use plurix_checkpointer::Result;
use plurix_jobs::unmodified::tag;

use crate::job_heap::JobHeap;
use crate::lock;

/// Time until the first report. It triples with each report.
const REPORT_AFTER: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// Explains the most common cause of a long wait on NFS.
const NFS_HINT: &str = "; if another host has crashed while it was using them, the NFS server \
                        releases them when that host's lease expires, usually after 90 s";

/// Warns the user while the companion waits for the program's files.
#[derive(Debug, Default)]
pub(crate) struct FileWatchdog {
    wait: Mutex<Option<Wait>>,
}

#[derive(Debug)]
struct Wait {
    start: Instant,
    /// The duration of the wait at the next report.
    report_after: Duration,
}

impl FileWatchdog {
    /// Records that a wait for the program's files starts now.
    pub(crate) fn start_wait(&self) {
        *lock(&self.wait) = Some(Wait {
            start: Instant::now(),
            report_after: REPORT_AFTER,
        });
    }

    /// Records that no wait for the program's files is in progress.
    pub(crate) fn end_wait(&self) {
        *lock(&self.wait) = None;
    }

    /// The body of the watchdog thread. Warns in the job's output, at growing intervals, while an
    /// operation on the program's files is blocked, so that the user knows why the job stalls.
    /// Returns only if the heap cannot be accessed.
    pub(crate) fn run(&self, heap: &JobHeap) -> Result<()> {
        loop {
            std::thread::sleep(POLL_PERIOD);
            let Some(waited) = self.take_due_report() else {
                continue;
            };
            let seconds = waited.as_secs();
            let mut text =
                format!("still waiting for the program's files or file locks after {seconds} s");
            // Unlike `statfs`, reading the mount table cannot block on the file server.
            let mounts = std::fs::read("/proc/self/mounts").unwrap_or_default();
            let directory = heap.transaction(|tx, job| job.directory(tx))?;
            if is_on_nfs(&directory, &String::from_utf8_lossy(&mounts)) {
                text += NFS_HINT;
            }
            heap.notify(tag::WARNING, &text)?;
        }
    }

    /// If an operation on the program's files has been blocked long enough for a warning, returns
    /// for how long. The next warning is then due once the wait has lasted three times as long.
    fn take_due_report(&self) -> Option<Duration> {
        let mut wait = lock(&self.wait);
        let wait = wait.as_mut()?;
        let waited = wait.start.elapsed();
        if waited < wait.report_after {
            return None;
        }
        wait.report_after = waited * 3;
        Some(waited)
    }
}

/// Returns whether the canonical `path` is on NFS, according to `mounts`, which is the text of
/// `/proc/self/mounts`.
fn is_on_nfs(path: &Path, mounts: &str) -> bool {
    let mut innermost_length = 0;
    let mut is_nfs = false;
    for line in mounts.lines() {
        // A line has the device, the mount point and the type, with blanks escaped as `\040`.
        let mut fields = line.split(' ').skip(1);
        let (Some(mount_point), Some(file_system)) = (fields.next(), fields.next()) else {
            continue;
        };
        let mount_point = mount_point.replace(r"\040", " ");
        // The longest matching mount point counts. Among equal ones, the last hides the others.
        if path.starts_with(&mount_point) && mount_point.len() >= innermost_length {
            innermost_length = mount_point.len();
            is_nfs = matches!(file_system, "nfs" | "nfs4");
        }
    }
    is_nfs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_decides_whether_a_path_is_on_nfs() {
        let mounts = "/dev/sda1 / ext4 rw 0 0\n\
                      auto /home autofs rw 0 0\n\
                      server:/home /home nfs4 rw 0 0\n\
                      tmpfs /home/a/tmp tmpfs rw 0 0\n\
                      server:/data /my\\040data nfs rw 0 0\n";
        for (path, expected) in [
            ("/tmp", false),
            ("/home/a", true),
            ("/homework", false),
            ("/home/a/tmp/job", false),
            ("/my data/job", true),
        ] {
            assert_eq!(is_on_nfs(Path::new(path), mounts), expected, "{path}");
        }
    }
}
