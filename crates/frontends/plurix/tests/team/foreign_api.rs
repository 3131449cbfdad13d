//! Tests the API that language bindings need: adopting existing memory, locks without guards, and
//! `checkpoint_due`.

use std::time::Duration;

use plurix::Cluster;
use plurix::team::{CheckpointPolicy, Consistency, Phase, RegionOptions, Setup, TeamOptions};

use super::{outputs, program};

#[test]
fn team_adopts_previously_allocated_memory() {
    let mut cluster = Cluster::local(1).unwrap();
    let pages = cluster.stations()[0].transaction(|tx| tx.alloc_slice::<[u8; 4096]>(4));
    let pages = pages.unwrap();
    let setup = |setup: &mut Setup<'_, '_>| {
        let sequential = RegionOptions::default().consistency(Consistency::Sequential);
        setup.adopt(pages.range(0..2).unwrap(), &RegionOptions::default())?;
        setup.adopt(pages.range(2..4).unwrap(), &sequential)?;
        Ok(0_u64)
    };
    // Increments a counter under a lock in a loop, and ends a phase only when a checkpoint is due.
    let program = program(setup, |worker, _, phase| {
        loop {
            worker.acquire(7)?;
            let ticket = worker.fetch_add(1, 1)?;
            worker.release(7);
            // Worker 0 decides for all workers.
            let is_due = worker.broadcast(0, u64::from(worker.checkpoint_due()))?;
            if phase == 2 {
                return Ok(Phase::Done(ticket));
            }
            if is_due == 1 {
                return Ok(Phase::Continue);
            }
        }
    });
    let mut options = TeamOptions::new("adopts").stations(2);
    options.checkpoints = Some(CheckpointPolicy::every(Duration::from_millis(5)));
    let found = outputs(cluster.address(), &options, &program);
    // The workers' last increments of the counter were consecutive, so their outputs differ by 1.
    assert_eq!(found[0].abs_diff(found[1]), 1);
}
