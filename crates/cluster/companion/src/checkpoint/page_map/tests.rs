//! Tests of the page map, with a store that keeps one byte of each page.

use super::*;
use crate::checkpoint::page_source::FORMAT;

/// Stores pages that are filled with `values`, and returns how many were uploaded.
fn write(map: &mut PageMap, store: &mut BTreeMap<u32, u8>, values: [u8; 3]) -> usize {
    let bytes = values.map(|it| [it; PAGE_BYTES as usize]).concat();
    let extents = map.changed_extents(&(0..3 * PAGE_BYTES).into(), bytes.into(), u32::MAX);
    let pages = (extents.unwrap().into_iter())
        .flat_map(|(numbers, bytes)| numbers.zip(bytes.into_iter().step_by(4096)));
    pages
        .map(|it| store.insert(it.0, it.1))
        .fold(0, |count, _| count + 1)
}

/// Like [`write`], through an assignment.
fn write_on_another_station(
    map: &mut PageMap,
    store: &mut BTreeMap<u32, u8>,
    values: [u8; 3],
) -> usize {
    let mut other = PageMap::default();
    let pages = other.accept(map.delegate((0..3 * PAGE_BYTES).into(), u32::MAX).unwrap());
    let uploaded = &mut BTreeMap::new();
    write(&mut other, uploaded, values);
    let numbers = uploaded.keys().map(|number| *number..number + 1);
    let changed = numbers.filter_map(|it| other.addresses_in_chunk(&it));
    map.merge_delegated(&changed.collect(), other.digests.split_off(&pages));
    store.extend(&*uploaded);
    uploaded.len()
}

fn reload(map: &PageMap) -> PageMap {
    FORMAT.decode(&FORMAT.encode(map).unwrap()).unwrap()
}

fn read(map: &PageMap, store: &BTreeMap<u32, u8>) -> [u8; 3] {
    let map = reload(map);
    let numbers = |page: u64| map.locate(page * PAGE_BYTES..(page + 1) * PAGE_BYTES);
    [0, 1, 2].map(|it| store[&numbers(it).unwrap()[0].start])
}

#[test]
fn only_changed_pages_are_stored_and_pinned_pages_remain() {
    let (map, store) = &mut Default::default();
    assert_eq!(write(map, store, [1, 2, 3]), 3);
    map.pin();
    assert_eq!(write(map, store, [1, 4, 3]), 1);
    assert_eq!(read(map, store), [1, 4, 3]);
    map.revert();
    assert_eq!(read(map, store), [1, 2, 3]);
    assert_eq!(write(map, store, [1, 4, 5]), 2);
    assert_eq!(read(map, store), [1, 4, 5]);
    map.free_unused_chunks(&RangeSet::default());
    assert_eq!(write(map, store, [1, 4, 5]), 3);
}

/// Checks the invariant on pinned contents for all short sequences of operations.
#[test]
fn the_latest_pin_survives_any_sequence_of_operations() {
    const OPERATIONS: u32 = 7;
    for sequence in 0..OPERATIONS.pow(5) {
        let (map, store): &mut (PageMap, _) = &mut Default::default();
        let (mut current, mut pinned) = ([1, 2, 3], None);
        write(map, store, current);
        for position in 0..5 {
            match sequence / OPERATIONS.pow(position) % OPERATIONS {
                page @ 0..=1 => current[page as usize] += 10,
                2 => {
                    current[1] += 10;
                    write_on_another_station(map, store, current);
                }
                3 => {
                    map.pin();
                    pinned = Some(current);
                }
                4 => {
                    map.revert();
                    current = pinned.unwrap_or(current);
                }
                5 => {
                    map.unpin();
                    pinned = None;
                }
                _ => _ = map.plan_rewrite(Vec::from_iter(store.keys().map(|it| *it..it + 1))),
            }
            write(map, store, current);
            for (numbers, _) in map.pending_zero_extents().flatten() {
                store.retain(|number, _| !numbers.contains(number));
            }
            map.clear_pending_zeros();

            assert_eq!(read(map, store), current, "sequence {sequence}");
            let mut reverted = reload(map);
            reverted.revert();
            let expected = pinned.unwrap_or(current);
            assert_eq!(read(&reverted, store), expected, "sequence {sequence}");
        }
    }
}

#[test]
fn a_rewrite_frees_the_contents_of_an_earlier_pin() {
    let (map, store): &mut (PageMap, _) = &mut Default::default();
    write(map, store, [1, 2, 3]);
    let first = map.locate(0..PAGE_BYTES).unwrap();
    map.pin();
    write(map, store, [4, 2, 3]);
    map.plan_rewrite(first.clone());
    assert_eq!(map.pending_zero_extents().flatten().count(), 0);
    map.pin();
    map.plan_rewrite(first.clone());
    let zeroed = map.pending_zero_extents().flatten().map(|it| it.0);
    assert_eq!(Vec::from_iter(zeroed), first);
}

#[test]
fn another_station_stores_only_the_changed_pages_of_an_assignment() {
    let (map, store): &mut (PageMap, _) = &mut Default::default();
    write(map, store, [1, 2, 3]);
    map.pin();
    assert_eq!(write_on_another_station(map, store, [1, 4, 3]), 1);
    assert_eq!(read(map, store), [1, 4, 3]);
    assert_eq!(write(map, store, [1, 4, 3]), 0);
    map.revert();
    assert_eq!(read(map, store), [1, 2, 3]);
}

#[test]
fn chunks_are_assigned_on_demand_and_reused() {
    let (mut map, capacity) = (PageMap::default(), (MAP_CHUNKS + 2) * CHUNK_PAGES);
    let pages = |chunk: u64| {
        RangeSet::from(chunk * CHUNK_BYTES - PAGE_BYTES..chunk * CHUNK_BYTES + PAGE_BYTES)
    };
    let extents = map.changed_extents(&pages(1 << 20), Bytes::new(), capacity);
    let numbers = extents.unwrap().into_iter().map(|it| it.0);
    let addresses = numbers.flat_map(|it| map.addresses_of(it));
    let addresses: RangeSet = addresses.filter_map(|it| it.1).collect();
    assert_eq!(addresses, pages(1 << 20));
    assert!(
        map.changed_extents(&pages(7), Bytes::new(), capacity)
            .is_err()
    );
    let both = pages(7).union(&pages(1 << 20));
    assert_eq!(map.with_numbers(&both), pages(1 << 20));
    map.free_unused_chunks(&pages(7));
    assert!(
        map.changed_extents(&pages(7), Bytes::new(), capacity)
            .is_ok()
    );
}
