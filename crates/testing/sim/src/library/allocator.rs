//! Allocator workload: allocates blocks of various sizes, fills each with a unique pattern, and
//! later verifies and frees it. The patterns reveal overlapping allocations, and the allocator's
//! block count reveals leaks.

use plurix::{Ptr, Result, Station, plain};

use super::program::{Program, ProgramRandom};
use super::report::Env;

const ORACLE: &str = "allocator";
/// Maximum number of live blocks per station.
const BLOCKS: usize = 24;
/// Maximum size of a block, in words (four pages).
const WORDS_MAX: u64 = 2048;

/// A block, or a null pointer, and the pattern that fills it.
#[plain]
#[derive(Default)]
struct Slot {
    block: Ptr<[u64]>,
    pattern: u64,
}

/// A program that allocates and frees blocks.
#[derive(Debug)]
pub(super) struct AllocatorChurn {
    /// Name of the heap root that lists this station's blocks.
    pub(super) root: String,
}

/// Returns the index of the first word of `block` that differs from `pattern`.
fn find_mismatch(block: &[u64], pattern: u64) -> Option<usize> {
    block.iter().position(|word| *word != pattern)
}

impl Program for AllocatorChurn {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()> {
        let index = random.index(BLOCKS);
        let words = random.log_uniform(1..WORDS_MAX) as usize;
        let pattern = random.unique();
        let think = random.chance(20).then(|| random.think());
        let found = env.transaction(station, |recorded| {
            let tx = &mut *recorded.tx;
            let slots = match tx.find_root::<[Slot]>(&self.root)? {
                Some(slots) => slots,
                None => {
                    let slots = tx.alloc_slice::<Slot>(BLOCKS)?;
                    tx.set_root(&self.root, slots)?;
                    slots
                }
            };
            let slot = slots.get(index).expect("an index below the length");
            let old = *tx.get(slot)?;
            let mut found = None;
            if old.block.is_null() {
                let block = tx.alloc_slice::<u64>(words)?;
                tx.get_mut(block)?.fill(pattern);
                tx.set(slot, Slot { block, pattern })?;
            } else {
                let word = find_mismatch(tx.get(old.block)?, old.pattern);
                found = word.map(|word| (old.block.offset(), word, old.pattern));
                tx.free(old.block)?;
                tx.set(slot, Slot::default())?;
            }
            env.maybe_think(think);
            Ok(found)
        })?;
        if let Some((block, word, pattern)) = found {
            let message =
                format!("word {word} of the block at {block:#x} is no longer {pattern:#x}");
            env.report_violation(ORACLE, message);
        }
        Ok(())
    }

    /// Checks that every allocated block is reachable and intact. Each root accounts for two
    /// blocks: its directory entry and its value.
    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let roots = station.roots()?;
        let (mut blocks, mut corrupted) = (0u64, None);
        for root in &roots {
            blocks += 2;
            let live = station.transaction(|tx| {
                let Ok(slots) = tx.root::<[Slot]>(&root.name) else {
                    return Ok(0);
                };
                let slots = tx.get(slots)?.to_vec();
                let mut live = 0;
                for slot in slots.iter().filter(|slot| !slot.block.is_null()) {
                    live += 1;
                    if let Some(word) = find_mismatch(tx.get(slot.block)?, slot.pattern) {
                        corrupted = Some((slot.block.offset(), word));
                    }
                }
                Ok(live)
            })?;
            blocks += live;
        }
        if let Some((block, word)) = corrupted {
            let message = format!("word {word} of the block at {block:#x} has changed");
            env.report_violation(ORACLE, message);
        }
        let allocated = station.usage()?.blocks;
        if allocated != blocks {
            let message = format!("{blocks} blocks are reachable, but {allocated} are allocated");
            env.report_violation(ORACLE, message);
        }
        Ok(())
    }
}
