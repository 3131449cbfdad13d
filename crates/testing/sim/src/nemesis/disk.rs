//! Faults of the leader's disk: exhausted space, I/O errors, slow syncs and bit rot.

use plurix_protocol::Span;

use super::Fault;
use crate::event_queue::Event;
use crate::server;
use crate::world::World;

impl World {
    pub(super) fn inject_disk_fault(&mut self, fault: Fault) {
        match fault {
            Fault::DiskFull => self.fill_disk(),
            Fault::DiskFullAtStart => {
                self.fill_disk();
                self.end_leader(server::ExitCause::Kill);
            }
            Fault::SyncError => {
                self.server.machine.fail_syncs(true);
                self.fail_until_repair();
            }
            Fault::WriteError => {
                self.server.machine.fail_writes(true);
                self.fail_until_repair();
            }
            Fault::SlowSync => {
                let timeout = self.plan.leader.failure_timeout;
                let mean = [Span::from_millis(5), Span::from_millis(50), timeout];
                let mean = self.rng.pick(&mean);
                self.armed_faults.slow_sync = Some(self.rng.around(mean));
            }
            _ => {
                self.armed_faults.bit_rot = true;
                match self.rng.below(4) {
                    0 => {}
                    1 => self.end_leader(server::ExitCause::PowerFailure),
                    _ => self.end_leader(server::ExitCause::Kill),
                }
            }
        }
    }

    /// Limits the free space to between zero and two and a half log segments.
    fn fill_disk(&mut self) {
        let segment = self.plan.disk.segment_bytes;
        let half_segments = self.rng.pick(&[0, 0, 1, 2, 5]);
        let free = segment / 2 * half_segments;
        self.server.machine.set_free_bytes(Some(free));
        // Keep the disk full for long enough that the log needs a new segment.
        let span = self.rng.around(Span::from_millis(400));
        self.queue.push(self.now + span, Event::RepairDisk);
    }

    fn fail_until_repair(&mut self) {
        self.disk_fails = true;
        let span = self.rng.around(Span::from_millis(100));
        self.queue.push(self.now + span, Event::RepairDisk);
    }

    pub(crate) fn repair_disk(&mut self) {
        self.server.machine.set_free_bytes(None);
        self.server.machine.fail_syncs(false);
        self.server.machine.fail_writes(false);
        self.disk_fails = false;
    }
}
