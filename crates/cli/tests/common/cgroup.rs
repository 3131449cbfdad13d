//! Limits on the memory of processes.

use std::fs;
use std::path::{Path, PathBuf};

use super::wait_until;

/// A memory cgroup below this process's, which is removed when this is dropped.
pub(crate) struct Cgroup(pub(crate) PathBuf);

impl Cgroup {
    pub(crate) fn create(name: &str, bytes: u64) -> std::io::Result<Self> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let v1 = own.lines().find_map(|line| line.split_once(":memory:"));
        let name = format!("plurix-{name}-{}", std::process::id());
        let (limit, swap) = v1.map_or(("max", "swap.max"), |_| ("limit_in_bytes", "swappiness"));
        let path = match v1 {
            Some((_, own)) => format!("memory{own}/{name}"),
            // With cgroup v2, create the cgroup under the root, because a cgroup that contains
            // processes cannot delegate the memory controller.
            None => name,
        };
        let cgroup = Self(Path::new("/sys/fs/cgroup").join(path));
        fs::create_dir(&cgroup.0)?;
        fs::write(cgroup.0.join(format!("memory.{limit}")), bytes.to_string())?;
        // The kernel may have been built without swap.
        let _ = fs::write(cgroup.0.join(format!("memory.{swap}")), "0");
        Ok(cgroup)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if self.0.exists() && !std::thread::panicking() {
            wait_until("an empty cgroup", || fs::remove_dir(&self.0).is_ok());
        }
    }
}
