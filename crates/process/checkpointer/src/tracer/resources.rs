//! Shows a job the CPUs and the memory of all its hosts, so that programs choose their number of
//! threads and the sizes of their buffers for all of them.
//!
//! The CPUs of the other hosts get the lowest ids that the job cannot use on this one. The totals
//! are determined when the job starts, and do not change when it is restored.

use std::fs;
use std::io;
use std::mem::offset_of;
use std::path::Path;
use std::sync::LazyLock;

use rustix::thread::{CpuSet, sched_getaffinity};
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes as _;

use super::Tracee;
use crate::files::Outcome;
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;

/// Number of CPUs in one word of an affinity mask.
const WORD_BITS: usize = u64::BITS as usize;
/// The id that stands for the calling thread.
const CALLING_THREAD: Pid = 0;

/// The CPUs that the job may use on this host. They are read before the job starts, because
/// distribution later restricts the tracer's own thread.
static HOST_CPUS: LazyLock<Vec<usize>> = LazyLock::new(|| cpus_of(CALLING_THREAD));

/// What the hosts of a job have together. The default shows each host as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Number of CPUs that the job may use on all hosts.
    pub cpus: usize,
    /// Number of bytes of memory that it may use on the other machines.
    pub remote_memory: u64,
}

impl Resources {
    /// Returns whether the job must see more than this host has.
    pub(super) fn exceed_host(self) -> bool {
        self.cpus > HOST_CPUS.len() || self.remote_memory > 0
    }

    /// Handles a `call` of `sched_getaffinity` or `sched_setaffinity`. A thread that is not bound
    /// to particular CPUs may use those of all hosts, and binding it to another host has no effect.
    pub(super) fn emulate_affinity(self, tracee: Tracee, call: &Syscall) -> Outcome {
        let [id, bytes, address, ..] = call.arguments;
        let words = bytes as u32 as usize / size_of::<u64>();
        let all_cpus = with_remote_cpus(&HOST_CPUS, self.cpus);
        let mut mask = to_mask(&all_cpus);

        if call.number == libc::SYS_sched_setaffinity {
            mask.truncate(words);
            let is_valid = tracee.read_bytes(address, mask.as_mut_bytes()).is_ok();
            let mut remote_cpus = all_cpus.iter().filter(|cpu| !HOST_CPUS.contains(cpu));
            if is_valid && remote_cpus.any(|cpu| has_cpu(&mask, *cpu)) {
                return Outcome::Return(0);
            }
            return Outcome::Proceed;
        }

        let tid = match id as Pid {
            CALLING_THREAD => tracee.tid,
            tid => tid,
        };
        if all_cpus.len() == HOST_CPUS.len() || cpus_of(tid) != *HOST_CPUS {
            return Outcome::Proceed;
        }
        // A program finds the size of the kernel's masks by trying larger ones.
        if words < mask.len() {
            return Outcome::Return(-i64::from(libc::EINVAL));
        }
        mask.resize(mask.len().max(kernel_mask_words()).min(words), 0);
        match tracee.write(address, &mask[..]) {
            Ok(()) => Outcome::Return(size_of_val(&mask[..]) as i64),
            Err(_) => Outcome::Proceed,
        }
    }

    /// Adds the other machines' memory to the result of a successful `call` of `sysinfo`.
    pub(super) fn correct_sysinfo(self, tracee: Tracee, call: &Syscall) -> io::Result<()> {
        // On a 64-bit system, the unit of these fields is one byte.
        for field in [
            offset_of!(libc::sysinfo, totalram),
            offset_of!(libc::sysinfo, freeram),
        ] {
            let address = call.arguments[0] + field as u64;
            tracee.write(
                address,
                &(tracee.read::<u64>(address)? + self.remote_memory),
            )?;
        }
        Ok(())
    }

    /// Returns the text that the job reads from the file at `path`, unless that is the kernel's.
    pub(super) fn substitute_text(self, path: &Path) -> Option<String> {
        let correct = match path.to_str()? {
            "/sys/devices/system/cpu/online"
            | "/sys/devices/system/cpu/possible"
            | "/sys/devices/system/cpu/present" => Self::extend_cpu_list,
            "/proc/cpuinfo" => Self::extend_cpuinfo,
            "/proc/meminfo" => Self::extend_meminfo,
            _ => return None,
        };
        if !self.exceed_host() {
            return None;
        }
        correct(self, &fs::read_to_string(path).ok()?)
    }

    /// Extends a list of CPUs, such as `0-3`, if it has fewer than the job.
    fn extend_cpu_list(self, text: &str) -> Option<String> {
        (self.cpus > length_of_cpu_list(text)?).then(|| format!("0-{}\n", self.cpus - 1))
    }

    /// Adds a copy of the last CPU's description for each missing one. Each copy is a core in a
    /// further socket.
    fn extend_cpuinfo(self, text: &str) -> Option<String> {
        let descriptions = Vec::from_iter(text.split_terminator("\n\n"));
        let last = descriptions.last()?;
        let next_id = |key: &str| {
            let ids = text.lines().filter_map(|line| number_after(key, line));
            ids.max().map_or(0, |highest| highest + 1)
        };
        let [processor, socket, apic] = ["processor", "physical id", "apicid"].map(next_id);
        let missing = self.cpus.checked_sub(descriptions.len())? as u64;

        let mut extended = text.to_owned();
        for index in 0..missing {
            for line in last.lines() {
                let label = line.split(':').next().unwrap_or_default();
                let value = match label.trim() {
                    "processor" => Some(processor + index),
                    "physical id" => Some(socket),
                    "core id" => Some(index),
                    "siblings" | "cpu cores" => Some(missing),
                    "apicid" | "initial apicid" => Some(apic + index),
                    _ => None,
                };
                extended += &value.map_or(format!("{line}\n"), |it| format!("{label}: {it}\n"));
            }
            extended.push('\n');
        }
        Some(extended)
    }

    fn extend_meminfo(self, text: &str) -> Option<String> {
        let extend = |line: &str| {
            for key in ["MemTotal", "MemFree", "MemAvailable"] {
                if let Some(kibibytes) = number_after(key, line) {
                    let total = kibibytes + (self.remote_memory >> 10);
                    return format!("{:<15} {total:>8} kB\n", format!("{key}:"));
                }
            }
            format!("{line}\n")
        };
        (self.remote_memory > 0).then(|| text.lines().map(extend).collect())
    }
}

/// Returns the number in a `line` such as `key : 12 kB`, if the line has this `key`.
fn number_after(key: &str, line: &str) -> Option<u64> {
    let value = line.strip_prefix(key)?.trim_start().strip_prefix(':')?;
    value.split_whitespace().next()?.parse().ok()
}

/// Returns one more than the highest id in a list of CPUs, such as `0-3,8-11`.
fn length_of_cpu_list(text: &str) -> Option<usize> {
    let highest: usize = text.trim_end().rsplit([',', '-']).next()?.parse().ok()?;
    Some(highest + 1)
}

/// Returns the number of words in the kernel's affinity masks.
fn kernel_mask_words() -> usize {
    let possible = fs::read_to_string("/sys/devices/system/cpu/possible").unwrap_or_default();
    length_of_cpu_list(&possible)
        .unwrap_or(1)
        .div_ceil(WORD_BITS)
}

/// Returns the CPUs on which thread `tid` may run, in ascending order.
fn cpus_of(tid: Pid) -> Vec<usize> {
    let id = rustix::process::Pid::from_raw(tid.max(CALLING_THREAD));
    let set = sched_getaffinity(id).unwrap_or_default();
    Vec::from_iter((0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)))
}

/// Returns the ids of `total` CPUs: those of the `host`, and then the lowest others.
fn with_remote_cpus(host: &[usize], total: usize) -> Vec<usize> {
    let unused = (0..).filter(|cpu| !host.contains(cpu));
    let remote = unused.take(total.saturating_sub(host.len()));
    host.iter().copied().chain(remote).collect()
}

fn to_mask(cpus: &[usize]) -> Vec<u64> {
    let highest = cpus.iter().max().copied().unwrap_or(0);
    let mut mask = vec![0; highest / WORD_BITS + 1];
    for cpu in cpus {
        mask[cpu / WORD_BITS] |= 1 << (cpu % WORD_BITS);
    }
    mask
}

fn has_cpu(mask: &[u64], cpu: usize) -> bool {
    let word = mask.get(cpu / WORD_BITS);
    word.is_some_and(|word| word >> (cpu % WORD_BITS) & 1 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOUR_CPUS: Resources = Resources {
        cpus: 4,
        remote_memory: 1 << 20,
    };

    #[test]
    fn remote_cpus_get_the_lowest_unused_ids() {
        assert_eq!(to_mask(&with_remote_cpus(&[1, 65], 4)), [0b111, 0b10]);
        assert_eq!(with_remote_cpus(&[2, 3], 1), [2, 3]);
    }

    #[test]
    fn only_a_shorter_list_of_cpus_is_extended() {
        assert_eq!(FOUR_CPUS.extend_cpu_list("0\n").unwrap(), "0-3\n");
        assert_eq!(FOUR_CPUS.extend_cpu_list("0-1,4-7\n"), None);
    }

    #[test]
    fn remote_cpus_are_cores_of_another_socket() {
        let describe = |[id, socket, core]: [u32; 3]| {
            format!(
                "processor\t: {id}\nmodel\t: 17\nphysical id\t: {socket}\ncore id\t: {core}\n\n"
            )
        };
        let cpus = [[0, 0, 0], [1, 0, 1], [2, 1, 0], [3, 1, 1]].map(describe);
        let extended = FOUR_CPUS.extend_cpuinfo(&cpus[..2].concat());
        assert_eq!(extended.unwrap(), cpus.concat());
    }

    #[test]
    fn remote_memory_is_added_to_the_totals() {
        let extended = FOUR_CPUS.extend_meminfo("MemTotal:           1000 kB\nCached: 7 kB\n");
        assert_eq!(
            extended.unwrap(),
            "MemTotal:           2024 kB\nCached: 7 kB\n"
        );
    }
}
