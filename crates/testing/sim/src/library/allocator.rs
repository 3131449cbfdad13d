//! Allocator workload: allocates blocks of various sizes, fills each with a unique pattern, and
//! later verifies and frees it. The patterns reveal overlapping allocations, and the allocator's
//! block count reveals leaks.

use plurix::{Ptr, Result, Station, Transaction, plain};

use super::program::Program;
use super::report::Env;
use crate::random::Random;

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
pub(super) struct AllocatorChurn;

/// Checks that the block of `slot` still contains its pattern.
fn check(tx: &Transaction<'_>, env: &Env, Slot { block, pattern }: Slot) -> Result<()> {
    let changed = tx.get(block)?.iter().position(|word| *word != pattern);
    let message = format_args!("word {changed:?} of {block:?} is no longer {pattern:#x}");
    env.require(changed.is_none(), ORACLE, message);
    Ok(())
}

impl Program for AllocatorChurn {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        let index = random.index(BLOCKS);
        let words = random.log_uniform(1..WORDS_MAX) as usize;
        let pattern = env.unique();
        let think = env.think_time(random, 20);
        let root = format!("blocks of {}", env.config.index);
        env.transaction(station, |recorded| {
            let tx = &mut *recorded.tx;
            let slots = match tx.find_root::<[Slot]>(&root)? {
                Some(slots) => slots,
                None => {
                    let slots = tx.alloc_slice::<Slot>(BLOCKS)?;
                    tx.set_root(&root, slots)?;
                    slots
                }
            };
            let slot = slots.get(index).expect("an index below the length");
            let old = *tx.get(slot)?;
            if old.block.is_null() {
                let block = tx.alloc_slice::<u64>(words)?;
                tx.get_mut(block)?.fill(pattern);
                tx.set(slot, Slot { block, pattern })?;
            } else {
                check(tx, env, old)?;
                tx.free(old.block)?;
                tx.set(slot, Slot::default())?;
            }
            env.maybe_think(think);
            Ok(())
        })
    }

    /// Checks that every allocated block is reachable and intact. Each root accounts for two
    /// blocks: its directory entry and its value.
    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let roots = station.roots()?;
        let mut blocks = 2 * roots.len() as u64;
        for root in &roots {
            blocks += station.transaction(|tx| {
                let Ok(slots) = tx.root::<[Slot]>(&root.name) else {
                    return Ok(0);
                };
                let mut live = tx.get(slots)?.iter().filter(|it| !it.block.is_null());
                live.try_fold(0, |count, slot| check(tx, env, *slot).map(|()| count + 1))
            })?;
        }
        let allocated = station.usage()?.blocks;
        let message = format_args!("{blocks} blocks are reachable, but {allocated} are allocated");
        env.require(allocated == blocks, ORACLE, message);
        Ok(())
    }
}
