//! Measures how a node's threads spend their time, and reports that to the home.

use plurix_coherence::Micros;

use super::{Node, RESERVE_BYTES, Record, State};
use crate::distributed::message::{Report, ToHome};
use crate::distributed::{REPORT_PERIOD_MIN, now};
use crate::procfs;
use crate::sys::Pid;

/// Interval between two counts of the modified pages, which visit the whole cache.
const COUNT_PERIOD: Micros = 500_000;

impl Node {
    /// Adds the time since the last call to the usage, and returns the present time.
    pub(super) fn account(&mut self) -> Micros {
        let now = now();
        let elapsed = now - std::mem::replace(&mut self.accounted_at, now);
        for (tid, thread) in &self.threads {
            let total = match thread.state {
                _ if self.cache.is_waiting(*tid) => &mut self.usage.faulting,
                State::Running => &mut self.usage.running,
                State::Synchronizing(_) => &mut self.usage.synchronizing,
                _ if thread.is_waking_one() => &mut self.usage.locking,
                _ if thread.registers.syscall_number() == libc::SYS_futex => {
                    &mut self.usage.synchronizing
                }
                _ => &mut self.usage.calling,
            };
            *total += elapsed;
            self.usage.cold_misses += elapsed * Micros::from(self.cache.has_cold_miss(*tid));
        }
        now
    }

    /// Returns when the next report is due.
    pub(super) fn report_if_due(&mut self, now: Micros) -> Micros {
        let available = self.capacity.available;
        let is_urgent = available < 2 * RESERVE_BYTES || available < self.reported.1 / 8 * 7;
        let period = [self.report_period, REPORT_PERIOD_MIN][usize::from(is_urgent)];
        if now >= self.reported.0 + period {
            self.report();
        }
        self.reported.0 + period
    }

    pub(super) fn report(&mut self) {
        let times = self.threads.iter_mut().map(|(tid, thread)| {
            let before = std::mem::replace(&mut thread.cpu_time, cpu_time(*tid));
            (thread.id, thread.cpu_time.saturating_sub(before))
        });
        let times = Vec::from_iter(times);
        if now() >= self.modified_pages.1 + COUNT_PERIOD {
            self.modified_pages = (self.cache.modified_pages(), now());
        }
        let total = times.iter().map(|it| it.1).sum::<u64>() / 1000;
        self.usage.pushed_pages += self.cache.take_pushed_pages();
        let computing = self.sampler.without_spin_loops(total);
        self.usage.computing += computing;
        // If the disk is full, the next access fails to be recorded too, and reports that.
        (self.shadow.recorder.iter()).for_each(|it| _ = it.log(Record::Compute(computing)));
        self.send(Some(ToHome::Report(Box::new(Report {
            usage: self.usage,
            times,
            available: self.capacity.available,
            resident: self.cache.resident_bytes(),
            modified_pages: self.modified_pages.0,
        }))));
        self.reported = (now(), self.capacity.available);
    }
}

/// Returns the CPU time of a thread in nanoseconds.
pub(super) fn cpu_time(tid: Pid) -> u64 {
    let text = procfs::read_text(tid, "schedstat").unwrap_or_default();
    text.split(' ')
        .next()
        .and_then(|it| it.parse().ok())
        .unwrap_or(0)
}
