//! The memory limits of this process's cgroup, and the OOM kills in it.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Cgroup v1 reports "no limit" as a number close to `i64::MAX`.
const UNLIMITED: u64 = 1 << 60;

/// The OOM kill count at the moment when a child process started.
///
/// A parent only sees signal 9. The kernel counts OOM kills per memory cgroup, and child processes
/// share their parent's cgroup, so a count that rose while the child ran identifies the cause.
#[derive(Debug, Clone, Copy, Default)]
pub struct OomWatch {
    kills: u64,
}

impl OomWatch {
    /// Records the current number of OOM kills. Call this before starting the child.
    #[must_use]
    pub fn start() -> Self {
        let kills = kills(own_cgroups());
        Self { kills }
    }

    /// Call this for a child that died of SIGKILL. If the OOM killer has run since
    /// [`start`](Self::start), returns a message that names the memory limit.
    #[must_use]
    pub fn cause(self) -> Option<String> {
        let cgroups = own_cgroups();
        (kills(cgroups) > self.kills).then(|| match limit(cgroups) {
            Some((bytes, file)) => format!(
                "out of memory: the cgroup memory limit is {} MiB, set in {}",
                bytes >> 20,
                file.display()
            ),
            None if cgroups.is_empty() => {
                "out of memory: a cgroup limit or the machine's RAM is exhausted".to_owned()
            }
            None => "out of memory: the machine's RAM is exhausted".to_owned(),
        })
    }
}

/// Returns the number of bytes that can be allocated before the host or a cgroup of this process
/// runs out of memory. The page cache counts as available, and swap space does not.
#[must_use]
pub fn available_memory() -> u64 {
    let host = read_to_string("/proc/meminfo").unwrap_or_default();
    let host = field(&host, "MemAvailable:").unwrap_or(0) << 10;
    let cgroups = own_cgroups().iter().filter_map(|it| available_in(it));
    cgroups.fold(host, u64::min)
}

/// Returns the lowest memory limit of this process's cgroups in bytes.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    Some(limit(own_cgroups())?.0)
}

/// Returns the available bytes of one cgroup, if it has a limit.
fn available_in(cgroup: &Path) -> Option<u64> {
    let read = |name: &str| read_to_string(cgroup.join(name)).ok();
    let number = |name: &&str| read(name)?.trim().parse::<u64>().ok();
    let limits = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let limit = (limits.iter().filter_map(number).min()).filter(|it| *it < UNLIMITED)?;
    let usages = ["memory.current", "memory.usage_in_bytes"];
    let usage = usages.iter().find_map(number)?;
    let statistics = read("memory.stat")?;
    // In cgroup v1, only the totals include the descendants.
    let bytes = |name| field(&statistics, &format!("total_{name}")).or(field(&statistics, name));
    let cache = bytes("active_file")? + bytes("inactive_file")?;
    Some((limit + cache).saturating_sub(usage))
}

/// Returns the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines();
    let rest = lines.find_map(|it| it.strip_prefix(name)?.strip_prefix(' '))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Returns the directories of this process's memory cgroup and its ancestors, innermost first.
fn own_cgroups() -> &'static [PathBuf] {
    static CGROUPS: OnceLock<Vec<PathBuf>> = OnceLock::new();
    CGROUPS.get_or_init(|| {
        let read = |file| {
            let bytes = std::fs::read(file).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        };
        cgroups(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo")).unwrap_or_default()
    })
}

fn cgroups(membership: &str, mountinfo: &str) -> Option<Vec<PathBuf>> {
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let lines = membership.lines();
    let mut entries = lines.filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let v1 = entries.clone().find(|(names, _)| has_memory(names));
    let (_, path) = v1.or_else(|| entries.find(|(names, _)| names.is_empty()))?;
    mountinfo.lines().find_map(|line| {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut filesystem = filesystem.split(' ');
        let is_wanted = match (v1, filesystem.next()?) {
            (Some(_), "cgroup") => has_memory(filesystem.nth(1)?),
            (None, "cgroup2") => true,
            _ => false,
        };
        // A container may mount only a subtree of the hierarchy, so remove that subtree's root.
        let mut mount = mount.split(' ').skip(3);
        let (root, directory) = (mount.next()?, Path::new(mount.next()?));
        let below = Path::new(path).strip_prefix(root).ok()?;
        is_wanted.then(|| below.ancestors().map(|it| directory.join(it)).collect())
    })
}

/// Returns the paths of a control file in each of `cgroups`, under its cgroup v2 and v1 `names`.
fn files_in(cgroups: &[PathBuf], names: [&str; 2]) -> impl Iterator<Item = PathBuf> {
    cgroups
        .iter()
        .flat_map(move |it| names.map(|name| it.join(name)))
}

/// Returns the number of OOM kills in the innermost cgroup that counts them, or else on the whole
/// machine.
fn kills(cgroups: &[PathBuf]) -> u64 {
    let files = files_in(cgroups, ["memory.events", "memory.oom_control"]);
    let count = files
        .chain(["/proc/vmstat".into()])
        .find_map(|file| field(&read_to_string(file).ok()?, "oom_kill"));
    count.unwrap_or(0)
}

/// Returns the lowest memory limit of `cgroups` in bytes, and the file that sets it.
fn limit(cgroups: &[PathBuf]) -> Option<(u64, PathBuf)> {
    let files = files_in(cgroups, ["memory.max", "memory.limit_in_bytes"]);
    let limits = files.filter_map(|file| {
        let bytes: u64 = read_to_string(&file).ok()?.trim().parse().ok()?;
        (bytes < UNLIMITED).then_some((bytes, file))
    });
    limits.min_by_key(|(bytes, _)| *bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_limits_are_found_in_both_cgroup_versions() {
        for (membership, filesystem, events, max, unlimited) in [
            (
                "5:cpu:/x\n4:memory:/box/job/step\n0::/",
                "cgroup cgroup rw,memory",
                "memory.oom_control",
                "memory.limit_in_bytes",
                "9223372036854771712",
            ),
            (
                "0::/box/job/step",
                "cgroup2 cgroup2 rw",
                "memory.events",
                "memory.max",
                "max",
            ),
        ] {
            let mount = tempfile::tempdir().unwrap();
            let job = mount.path().join("job");
            let step = job.join("step");
            std::fs::create_dir_all(&step).unwrap();
            std::fs::write(step.join(events), "oom_kill_disable 0\noom 9\noom_kill 3\n").unwrap();
            std::fs::write(step.join(max), unlimited).unwrap();
            let mountinfo = format!(
                "1 0 0:1 / /cpu rw - cgroup cgroup rw,cpu\n2 0 0:2 /box {} rw - {filesystem}",
                mount.path().display()
            );
            let cgroups = cgroups(membership, &mountinfo).unwrap();
            assert_eq!((kills(&cgroups), limit(&cgroups)), (3, None));
            std::fs::write(job.join(max), "200000000\n").unwrap();
            assert_eq!(limit(&cgroups), Some((200_000_000, job.join(max))));
            let (usage, statistics) = match max {
                "memory.max" => ("memory.current", "inactive_file 2\nactive_file 3\n"),
                _ => (
                    "memory.usage_in_bytes",
                    "active_file 1\ntotal_inactive_file 2\ntotal_active_file 3\n",
                ),
            };
            std::fs::write(job.join(usage), "199999000\n").unwrap();
            std::fs::write(job.join("memory.stat"), statistics).unwrap();
            assert_eq!(available_in(&job), Some(1005));
            assert_eq!(available_in(&step), None);
        }
    }
}
