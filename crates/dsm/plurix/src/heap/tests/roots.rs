//! Tests of root lookup by name and type.

use super::MIB;
use crate::test_support::{assert_error, run, run_latest, small_stations};
use crate::{ErrorKind, Ptr};

#[test]
fn root_lookup_checks_the_type() {
    let ([first, second], _) = &mut small_stations(8 * MIB);
    run(first, |tx| {
        let number = tx.alloc(3u64)?;
        let text = tx.alloc_slice_from(b"text")?;
        tx.set_root("number", number)?;
        tx.set_root("text", text)
    });
    run_latest(second, |tx| {
        assert_eq!(*tx.get(tx.root::<u64>("number")?)?, 3);
        assert_eq!(tx.get(tx.root::<[u8]>("text")?)?, b"text");
        assert_eq!(tx.find_root::<u64>("nothing")?, None);
        for wrong in [
            tx.root::<i64>("number").map(drop),
            tx.root::<[u64]>("number").map(drop),
            tx.root::<u8>("text").map(drop),
        ] {
            assert_error!(wrong, ErrorKind::LayoutMismatch { .. });
        }
        assert_error!(tx.root::<u64>("nothing"), ErrorKind::NoSuchRoot(_));
        Ok(())
    });
    let roots = second.roots().unwrap();
    let found: Vec<_> = roots.iter().map(|root| (&*root.name, root.bytes)).collect();
    assert_eq!(found, [("number", 8), ("text", 4)]);
}

#[test]
fn root_name_must_have_1_to_64_bytes() {
    let ([station], _) = &mut small_stations(8 * MIB);
    let mut set = |name: &str| station.transaction(|tx| tx.set_root(name, Ptr::<u64>::at(4096)));
    set("a").unwrap();
    set(&"ü".repeat(32)).unwrap();
    assert_error!(set(""), ErrorKind::InvalidName { .. });
    assert_error!(set(&"x".repeat(65)), ErrorKind::InvalidName { .. });
    assert_eq!(station.roots().unwrap().len(), 2);
}

#[test]
fn many_roots_are_set_replaced_and_removed() {
    let ([station], _) = &mut small_stations(8 * MIB);
    // More roots than buckets, so that entries are found and removed at every chain position.
    let name = |index: u64| format!("root {index}");
    run(station, |tx| {
        for index in 0..2000 {
            tx.set_root(&name(index), Ptr::<u64>::at(index))?;
        }
        for index in (0..2000).step_by(3) {
            tx.set_root(&name(index), Ptr::<u32>::at(index + 1))?;
        }
        Ok(())
    });
    assert_eq!(station.check_heap().unwrap().roots, 2000);
    run(station, |tx| {
        for index in 0..2000 {
            let offset = if index % 3 == 0 {
                tx.root::<u32>(&name(index))?.offset() - 1
            } else {
                tx.root::<u64>(&name(index))?.offset()
            };
            assert_eq!(offset, index);
        }
        (0..2000).try_for_each(|index| tx.remove_root(&name(1999 - index)))
    });
    let removed_again = station.transaction(|tx| tx.remove_root("root 1"));
    assert_error!(removed_again, ErrorKind::NoSuchRoot(_));
    assert_eq!(station.usage().unwrap().blocks, 0);
    assert!(station.roots().unwrap().is_empty());
}
