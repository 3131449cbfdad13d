//! Diagnoses file systems that do not support file locks. Locks are mandatory, because two page
//! servers that share a data directory would corrupt it.

use std::ffi::OsStr;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// A mounted file system.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    kind: String,
    mount_point: PathBuf,
}

/// Adds the file system type and a suggested remedy to a failure to lock `path`, which must exist.
pub(crate) fn explain_lock_error(path: &Path, error: io::Error) -> io::Error {
    let mount = find(path);
    let advice = match mount.as_ref().map_or("", |mount| mount.kind.as_str()) {
        "lustre" => "mount it with the flock option",
        "nfs" | "nfs4" => "mount it without the nolock option and run rpc.statd",
        "beegfs" => "set tuneUseGlobalFileLocks in the client configuration",
        "orangefs" | "pvfs2" => {
            "mount it with the local_lock option if only one machine uses the heap"
        }
        _ => "mount it with flock support",
    };
    let file_system = mount.map_or("the file system".to_owned(), |mount| mount.to_string());
    let message = format!(
        "{file_system} does not support file locks ({error}); {advice}, or choose a directory on \
         another file system"
    );
    io::Error::new(error.kind(), message)
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} at {}", self.kind, self.mount_point.display())
    }
}

fn find(path: &Path) -> Option<Mount> {
    let path = path.canonicalize().ok()?;
    parse(&fs::read("/proc/self/mountinfo").ok()?, &path)
}

/// Finds the mount that contains `path` in `list`, which has the format of `/proc/self/mountinfo`.
/// A later mount hides an earlier one at the same mount point.
fn parse(list: &[u8], path: &Path) -> Option<Mount> {
    let lines = list.split(|&byte| byte == b'\n');
    let mounts = lines.filter_map(|line| {
        let mut fields = line.split(|&byte| byte == b' ');
        let mount_point = PathBuf::from(OsStr::from_bytes(&unescape(fields.nth(4)?)));
        // Optional fields end with a dash.
        let kind = fields.skip_while(|field| *field != b"-").nth(1)?;
        let kind = String::from_utf8_lossy(kind).into_owned();
        path.starts_with(&mount_point)
            .then_some(Mount { kind, mount_point })
    });
    mounts.max_by_key(|mount| mount.mount_point.components().count())
}

/// Decodes the three-digit octal escapes that `mountinfo` uses for whitespace and backslashes.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = field;
    while let Some((&byte, tail)) = rest.split_first() {
        let digits = tail.get(..3).filter(|_| byte == b'\\');
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(byte));
        rest = if escaped.is_some() { &tail[3..] } else { tail };
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_innermost_mount() {
        let list = b"21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            40 21 0:40 / /lustre/my\\040work rw - lustre mgs@tcp:/scratch rw,flock\n\
            41 21 0:41 / /home rw shared:7 master:2 - nfs4 server:/home rw\n\
            42 21 0:42 / /home rw - tmpfs tmpfs rw\n";
        let found = |path| parse(list, Path::new(path)).unwrap().to_string();
        let escaped = found("/lustre/my work/heap");
        assert_eq!(escaped, "the lustre at /lustre/my work");
        assert_eq!(found("/home/me"), "the tmpfs at /home");
        assert_eq!(found("/homes"), "the ext4 at /");
    }

    #[test]
    fn lock_error_names_file_system_and_remedy() {
        let error = io::Error::from_raw_os_error(rustix::io::Errno::NOSYS.raw_os_error());
        let message = explain_lock_error(Path::new("/proc"), error).to_string();
        let cause = "the proc at /proc does not support file locks";
        assert!(message.contains(cause), "{message}");
        assert!(message.contains("flock"), "{message}");
    }
}
