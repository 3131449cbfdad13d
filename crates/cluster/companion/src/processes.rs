//! Describes the program's processes for `plurix top`.

use plurix::ProcessStats;
use plurix_checkpointer::PAGE_BYTES;

/// Maximum number of processes in a report.
const PROCESSES_MAX: usize = 32;

/// Returns those of the processes `ids` that have the most resident memory.
pub(crate) fn largest(ids: &[i32]) -> Vec<ProcessStats> {
    let mut all = Vec::from_iter(ids.iter().filter_map(|it| read(*it)));
    all.sort_by_key(|it| std::cmp::Reverse(it.resident_bytes));
    all.truncate(PROCESSES_MAX);
    all
}

/// Returns `None` if the process has exited. `proc_pid_stat(5)` numbers the fields.
fn read(pid: i32) -> Option<ProcessStats> {
    let bytes = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let (name, rest) = text.split_once('(')?.1.rsplit_once(") ")?;
    let field = |number: usize| rest.split(' ').nth(number - 3)?.parse::<u64>().ok();
    Some(ProcessStats {
        pid,
        name: name.replace(char::is_control, "?"),
        cpu_ms: (field(14)? + field(15)?) * 1000 / rustix::param::clock_ticks_per_second(),
        resident_bytes: field(24)? * PAGE_BYTES,
    })
}
