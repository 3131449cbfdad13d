//! Property test that compares random allocation sequences on one to three stations with a model.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::{MIB, is_out_of_memory};
use crate::heap::size_classes::AllocRequest;
use crate::station::Station;
use crate::test_support::{assert_error, assert_no_leak, check_heap, run, small_stations};
use crate::{ErrorKind, Ptr, Result};

/// (operation kind, block index or size, fill byte).
type Operation = (u8, usize, u8);

/// One transaction: (station, operations, whether it commits).
type Program = (usize, Vec<Operation>, bool);

/// The expected heap contents: blocks by offset, each filled with one byte value.
#[derive(Debug, Clone, Default)]
struct Model(BTreeMap<u64, (Ptr<[u8]>, u8)>);

impl Model {
    fn nth(&self, index: usize) -> Option<(Ptr<[u8]>, u8)> {
        let index = index.checked_rem(self.0.len())?;
        self.0.values().nth(index).copied()
    }

    fn insert(&mut self, block: Ptr<[u8]>, fill: u8) {
        let (start, end) = (block.offset(), block.offset() + block.len() as u64);
        let before = self.0.range(..end).next_back();
        if let Some((&offset, (other, _))) = before {
            assert!(offset + other.len() as u64 <= start, "blocks overlap");
        }
        self.0.insert(start, (block, fill));
    }

    /// Total size of all blocks, rounded up in the same way as by the allocator.
    fn bytes(&self) -> u64 {
        let rounded = self.0.values().map(|(block, _)| {
            let bytes = block.len() as u64;
            let request = AllocRequest { bytes, align: 1 };
            match request.class() {
                Some(class) => u64::from(crate::heap::size_classes::CLASS_BYTES[class]),
                None => request.pages() * 4096,
            }
        });
        rounded.sum()
    }
}

fn execute(station: &mut Station, model: &Model, program: &Program) -> Result<Model> {
    let (_, operations, commits) = program;
    // The model includes the commits of all stations, so this station must catch up.
    station.latest()?;
    station.transaction(|tx| {
        let mut model = model.clone();
        for &(what, number, fill) in operations {
            match (what, model.nth(number)) {
                (0..4, _) => {
                    // Mostly small sizes, with occasional larger ones.
                    let max_bytes = [200, 200, 200, 200, 2100, 2100, 20_000, 20_000, 300_000];
                    let bytes = number / max_bytes.len() % max_bytes[number % max_bytes.len()];
                    let block = match fill {
                        0..128 => tx.alloc_slice(bytes),
                        _ => tx.alloc_slice_from(&vec![fill; bytes]),
                    };
                    if is_out_of_memory(&block) {
                        continue;
                    }
                    let block = block?;
                    if bytes > 0 {
                        model.insert(block, if fill < 128 { 0 } else { fill });
                    }
                }
                (4..7, Some((block, fill))) => {
                    assert!(tx.get(block)?.iter().all(|&byte| byte == fill));
                    tx.free(block)?;
                    model.0.remove(&block.offset());
                }
                (_, Some((block, _))) => {
                    tx.get_mut(block)?.fill(fill);
                    model.0.insert(block.offset(), (block, fill));
                }
                (_, None) => {}
            }
        }
        if !commits {
            return Err(tx.abort("intentional abort"));
        }
        Ok(model)
    })
}

fn check(station: &mut Station, model: &Model) {
    let usage = check_heap(station);
    assert_eq!(usage.blocks, model.0.len() as u64);
    assert_eq!(usage.allocated_bytes, model.bytes());
    run(station, |tx| {
        for &(block, fill) in model.0.values() {
            assert!(tx.get(block)?.iter().all(|&byte| byte == fill));
        }
        Ok(())
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn allocator_matches_model(
        stations in 1usize..=3,
        programs in prop::collection::vec(
            (
                any::<usize>(),
                prop::collection::vec((0u8..9, any::<usize>(), any::<u8>()), 1..20),
                prop::bool::weighted(0.8),
            ),
            1..40,
        ),
    ) {
        let ([], cluster) = small_stations(2 * MIB);
        let mut all: Vec<_> = (0..stations).map(|_| cluster.join().unwrap()).collect();
        let mut model = Model::default();
        for (round, program) in programs.iter().enumerate() {
            let station = &mut all[program.0 % stations];
            match execute(station, &model, program) {
                Ok(after) => model = after,
                failed => assert_error!(failed, ErrorKind::Aborted(_)),
            }
            if round % 8 == 0 {
                check(&mut all[round / 8 % stations], &model);
            }
        }
        let station = &mut all[0];
        check(station, &model);
        run(station, |tx| {
            model.0.values().try_for_each(|&(block, _)| tx.free(block))
        });
        assert_no_leak(station);
        prop_assert_eq!(station.check_heap().unwrap().extents, 0);
    }
}
