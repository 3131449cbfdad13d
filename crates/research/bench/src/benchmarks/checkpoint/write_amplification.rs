//! Bytes that a checkpoint writes, relative to the size of the changed pages. Each round changes a
//! random 5% of the heap, so older checkpoint files need compaction.

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;
use plurix_wire::{CheckpointStrategy, Compression, PAGE_BYTES};

use super::create_heap;
use crate::benchmarks::heap_layout::word_at;
use crate::measurement::{Measurement, Target};
use crate::server::{Server, ServerConfig};
use crate::timing::{Plan, repeat};

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let measure = |compression: &Compression| measure(plan, *compression);
    Compression::ALL.iter().map(measure).collect()
}

fn measure(plan: &Plan, compression: Compression) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let changed = plan.heap_pages / 20;
    let config = ServerConfig {
        changed_pages: Some(changed),
        compression: Some(compression),
        // The last write of each round reaches the `changed_pages` threshold and triggers a
        // checkpoint, so no commits run during the checkpoint.
        ..CheckpointStrategy::Blocking.into()
    };
    create_heap(directory.path(), plan, config)?;
    let mut server = Server::start(directory.path(), config)?;
    let mut station = server.join()?;
    let mut random = SplitMix64::new(7);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let rounds = repeat(plan.pairs, || {
        change_random_pages(&mut station, plan.heap_pages, changed, &mut random)?;
        let taken = server.next_checkpoint()?;
        Ok((mib(taken.bytes), mib(taken.changed * PAGE_BYTES as u64)))
    })?;
    let (name, heap) = (compression.name(), plan.heap_size_label());
    let description = format!("bytes written for 5% of {heap}, compression {name}");
    let name = format!("checkpoint-write-amplification-{name}");
    let baseline = "size of the changed pages";
    let measurement = Measurement::with_baseline(name, description, "MiB", baseline, &rounds);
    Ok(measurement.goal(Target::RatioAtMost(1.03)))
}

/// Changes one word in each of `count` distinct random pages.
fn change_random_pages(
    station: &mut Station,
    pages: u64,
    count: u64,
    random: &mut SplitMix64,
) -> plurix::Result<()> {
    // Selection sampling (Knuth, The Art of Computer Programming, volume 2, algorithm 3.4.2 S).
    let mut remaining = count;
    for page in 0..pages {
        if random.next_below(pages - page) < remaining {
            remaining -= 1;
            let value = random.next_u64();
            station.transaction(|tx| tx.set(word_at(page, 0), value))?;
        }
    }
    Ok(())
}
