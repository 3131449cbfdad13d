//! Tests the API that language bindings need: adopting existing memory, locks without guards, and
//! `checkpoint_due`.

use std::time::Duration;

use plurix::team::{
    CheckpointPolicy, Consistency, Phase, Program, RegionOptions, Setup, TeamOptions, Worker,
};
use plurix::{Cluster, Ptr, Result};

use super::outputs;

/// Increments a counter under a lock in a loop, and ends a phase only when a checkpoint is due.
struct AdoptMemory(Ptr<[[u8; 4096]]>);

impl Program for AdoptMemory {
    type Data = u64;
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<u64> {
        let [first, second] = [0..2, 2..4].map(|range| self.0.range(range).unwrap());
        setup.adopt(first, &RegionOptions::default())?;
        let sequential = RegionOptions::default().consistency(Consistency::Sequential);
        setup.adopt(second, &sequential)?;
        Ok(0)
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &u64, phase: u64) -> Result<Phase<u64>> {
        let mut tickets = 0;
        loop {
            worker.acquire(7)?;
            tickets += worker.fetch_add(1, 1)?;
            worker.release(7);
            // Worker 0 decides for all workers.
            let is_due = worker.broadcast(0, u64::from(worker.checkpoint_due()))?;
            if phase == 2 {
                return Ok(Phase::Done(tickets));
            }
            if is_due == 1 {
                return Ok(Phase::Continue);
            }
        }
    }
}

#[test]
fn team_adopts_previously_allocated_memory() {
    let mut cluster = Cluster::local(1).unwrap();
    let memory = cluster.stations()[0].transaction(|tx| tx.alloc_slice(4));
    let program = AdoptMemory(memory.unwrap());
    let mut options = TeamOptions::new("adopts").stations(2);
    options.checkpoints = Some(CheckpointPolicy::every(Duration::from_millis(5)));
    let found = outputs(cluster.address(), &options, &program);
    // In the last phase, the two workers acquired the lock consecutively.
    assert_eq!(found[0].abs_diff(found[1]), 1);
}
