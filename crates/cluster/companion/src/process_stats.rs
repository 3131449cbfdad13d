//! Measures the memory and the CPU time of the program's processes.

use std::time::Duration;

use plurix::ProcessStats;
use plurix_checkpointer::{PAGE_BYTES, read_proc_file};

/// Maximum number of processes in a report.
const PROCESSES_MAX: usize = 32;

/// The numbers of fields in `proc_pid_stat(5)`. The state is the first after the process's name.
const STATE_FIELD: usize = 3;
const USER_TICKS_FIELD: usize = 14;
const SYSTEM_TICKS_FIELD: usize = 15;
const RESIDENT_PAGES_FIELD: usize = 24;

/// Describes those of the processes `ids` that have the most resident memory, for `plurix top`.
pub(crate) fn largest(ids: &[i32]) -> Vec<ProcessStats> {
    let mut processes = Vec::from_iter(ids.iter().copied().filter_map(read_stats));
    processes.sort_by_key(|it| std::cmp::Reverse(it.resident_bytes));
    processes.truncate(PROCESSES_MAX);
    processes
}

/// Returns the CPU time that the job's current processes have used.
pub(crate) fn job_cpu_time() -> Duration {
    let processes = plurix_checkpointer::processes().into_iter();
    Duration::from_millis(processes.filter_map(read_stats).map(|it| it.cpu_ms).sum())
}

/// Returns the CPU time that the calling thread has used.
pub(crate) fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
}

/// Reads the name, the CPU time and the resident memory of process `pid` from `/proc/PID/stat`.
/// Returns `None` if the process has exited.
fn read_stats(pid: i32) -> Option<ProcessStats> {
    let text = read_proc_file(pid, "stat").ok()?;
    // The name is in parentheses, and may itself contain parentheses and blanks.
    let (_, from_name) = text.split_once('(')?;
    let (name, fields) = from_name.rsplit_once(") ")?;
    // Fields are numbered as in `proc_pid_stat(5)`, and `fields` starts with the state.
    let field = |number: usize| -> Option<u64> {
        fields.split(' ').nth(number - STATE_FIELD)?.parse().ok()
    };
    let ticks = field(USER_TICKS_FIELD)? + field(SYSTEM_TICKS_FIELD)?;
    Some(ProcessStats {
        pid,
        name: name.replace(char::is_control, "?"),
        cpu_ms: ticks * 1000 / rustix::param::clock_ticks_per_second(),
        resident_bytes: field(RESIDENT_PAGES_FIELD)? * PAGE_BYTES,
    })
}

/// The current and the peak resident memory, each summed over the job's processes.
#[derive(Debug, Default)]
pub(crate) struct JobMemory {
    pub(crate) resident_bytes: u64,
    pub(crate) peak_bytes: u64,
}

impl JobMemory {
    /// Sums the current and the peak resident memory of the job's processes, from their
    /// `/proc/PID/status`. Processes that have exited meanwhile are skipped.
    pub(crate) fn measure() -> Self {
        let mut total = Self::default();
        for pid in plurix_checkpointer::processes() {
            if let Ok(status) = read_proc_file(pid, "status")
                && let Some(resident) = status_bytes(&status, "\nVmRSS:")
                && let Some(peak) = status_bytes(&status, "\nVmHWM:")
            {
                total.resident_bytes += resident;
                total.peak_bytes += peak;
            }
        }
        total
    }
}

/// Returns the size that follows `label` in the text of `/proc/PID/status`, in bytes.
fn status_bytes(status: &str, label: &str) -> Option<u64> {
    let (_, rest) = status.split_once(label)?;
    let kibibytes: u64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}
