//! Property test that checks in-flight commits against a byte-level reference model. The visible
//! contents must equal the committed state with each in-flight commit applied in sequence.

use std::collections::VecDeque;

use plurix_memory::HeapMemory;
use plurix_wire::{CommitSequence, PAGE_BYTES, PageNumber, Sections, WriteSet, WriteSetBuilder};
use proptest::prelude::*;

const PAGES: u32 = 2;
const HEAP_BYTES: usize = PAGES as usize * PAGE_BYTES;

#[derive(Debug, Clone)]
enum Step {
    /// Runs a transaction that writes some bytes, then submits it or rolls it back.
    Run {
        changes: Vec<(usize, u8)>,
        blind: Vec<(usize, u8)>,
        submit: bool,
    },
    Remote {
        at: usize,
        value: u8,
        length: usize,
    },
    /// Resolves the oldest in-flight commit, either keeping or discarding its writes.
    Settle {
        apply_to_base: bool,
    },
    RollbackPending,
    Evict {
        page: u32,
    },
}

/// Generates clustered offsets, so that commits overlap.
fn at() -> impl Strategy<Value = usize> {
    prop_oneof![4 => 50..140usize, 1 => PAGE_BYTES..PAGE_BYTES + 70]
}

fn step() -> impl Strategy<Value = Step> {
    let changes = || prop::collection::vec((at(), 0..4u8), 0..5);
    prop_oneof![
        6 => (changes(), changes(), prop::bool::weighted(0.8))
            .prop_map(|(changes, blind, submit)| Step::Run { changes, blind, submit }),
        4 => (at(), 0..4u8, 1..40usize)
            .prop_map(|(at, value, length)| Step::Remote { at, value, length }),
        5 => prop::bool::weighted(0.8).prop_map(|apply_to_base| Step::Settle { apply_to_base }),
        1 => Just(Step::RollbackPending),
        1 => (0..PAGES).prop_map(|page| Step::Evict { page }),
    ]
}

/// An in-flight commit, with its writes as pairs of offset and value.
type InFlight = (CommitSequence, WriteSet, Vec<(usize, u8)>);

/// The committed state and the in-flight commits, oldest first. Evicting a page removes its bytes
/// from the in-flight commits.
#[derive(Default)]
struct Model {
    base: Vec<u8>,
    in_flight: VecDeque<InFlight>,
    last_sequence: u64,
}

impl Model {
    fn visible(&self) -> Vec<u8> {
        let mut visible = self.base.clone();
        for (at, value) in self.in_flight.iter().flat_map(|(_, _, bytes)| bytes) {
            visible[*at] = *value;
        }
        visible
    }
}

fn bytes_of(writes: &WriteSet) -> Vec<(usize, u8)> {
    let mut bytes = Vec::new();
    for section in writes.sections() {
        for extent in section.extents() {
            let first = section.page().offset() as usize + usize::from(extent.offset);
            bytes.extend((first..).zip(extent.bytes.iter().copied()));
        }
    }
    bytes
}

fn run(heap: &mut HeapMemory, model: &mut Model, step: &Step) {
    match step {
        Step::Run {
            changes,
            blind,
            submit,
        } => {
            for (at, value) in changes {
                *heap.open::<u8>(*at as u64).expect("in the heap") = *value;
            }
            for (at, value) in blind {
                heap.overwrite(*at as u64, &[*value]).expect("in the heap");
            }
            let writes = heap.write_set();
            if !submit {
                return heap.rollback();
            }
            model.last_sequence += 1;
            let sequence = CommitSequence(model.last_sequence);
            heap.finish_pending(sequence, &writes);
            let bytes = bytes_of(&writes);
            model.in_flight.push_back((sequence, writes, bytes));
        }
        Step::Remote { at, value, length } => {
            let (page, offset) = (PageNumber::containing(*at as u64), at % PAGE_BYTES);
            let mut builder = WriteSetBuilder::new();
            builder.push(page, offset, &vec![*value; *length]);
            let writes = builder.finish();
            writes.sections().for_each(|section| heap.apply(&section));
            for (at, value) in bytes_of(&writes) {
                model.base[at] = value;
            }
        }
        Step::Settle { apply_to_base } => {
            if let Some((sequence, writes, _)) = model.in_flight.pop_front() {
                let sections: Sections<'_> = writes.sections();
                sections.for_each(|section| heap.settle(sequence, &section, *apply_to_base));
                if *apply_to_base {
                    for (at, value) in bytes_of(&writes) {
                        model.base[at] = value;
                    }
                }
            }
        }
        Step::RollbackPending => {
            heap.rollback_pending();
            model.in_flight.clear();
        }
        Step::Evict { page } => {
            let number = PageNumber(*page);
            heap.evict(number);
            heap.install_zero(number);
            let start = *page as usize * PAGE_BYTES;
            model.base[start..start + PAGE_BYTES].fill(0);
            for (_, _, bytes) in &mut model.in_flight {
                bytes.retain(|(at, _)| at / PAGE_BYTES != *page as usize);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(miri) { 4 } else { 512 }))]
    #[test]
    fn memory_equals_base_overlaid_with_in_flight_writes(
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut heap = HeapMemory::emulated(HEAP_BYTES as u64).unwrap();
        (0..PAGES).for_each(|page| heap.install_zero(PageNumber(page)));
        let mut model = Model { base: vec![0; HEAP_BYTES], ..Model::default() };
        for step in &steps {
            run(&mut heap, &mut model, step);
            let visible = model.visible();
            for page in 0..PAGES {
                let start = page as usize * PAGE_BYTES;
                let bytes = heap.page_bytes(PageNumber(page)).unwrap();
                prop_assert_eq!(&bytes[..], &visible[start..start + PAGE_BYTES], "after {:?}", step);
            }
        }
    }
}
