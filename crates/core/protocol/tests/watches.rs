//! A watch fires immediately when a watched cache line changes, and does not fire for other
//! changes.
use plurix_protocol::station::Settings;
use plurix_wire::message::PageCacheLines;
use plurix_wire::{CacheLineMask, PageNumber, WriteSet};

use crate::harness::cluster::{Cluster, read_first_cache_line, write_byte};

const PAGE: u32 = 3;

fn watch(cluster: &mut Cluster) {
    cluster.stations[0].abort_until_change(&read_first_cache_line(PAGE), &mut cluster.memories[0]);
    cluster.run();
}

fn has_fired(cluster: &Cluster) -> bool {
    cluster.stations[0].has_watch_fired()
}

/// Commits a write of station 1 to the page's second cache line.
fn write_second_cache_line(cluster: &mut Cluster) {
    cluster.commit(1, WriteSet::single(PageNumber(PAGE), 64, &[1; 8]));
}

/// Lets station 0 read the page and watch its first cache line.
fn watching(mut cluster: Cluster) -> Cluster {
    cluster.read(0, PAGE);
    watch(&mut cluster);
    cluster
}

/// Returns a cluster in which station 0 watches a page that an earlier transaction has fetched.
fn watching_cached_page() -> Cluster {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.read(0, PAGE);
    cluster.abort(0);
    watching(cluster)
}

#[test]
fn watch_fires_without_batching_delay() {
    let mut cluster = watching(Cluster::new(2, |_| {}));
    assert!(!has_fired(&cluster));
    // The clock does not advance, so the leader would delay an unwatched update for batching.
    cluster.write(1, PAGE, 7);
    assert!(has_fired(&cluster));
    cluster.begin(0);
    assert_eq!(cluster.byte(0, PAGE), Some(7));
}

#[test]
fn change_between_snapshot_and_watch_fires() {
    for has_arrived in [true, false] {
        let mut cluster = Cluster::new(2, |_| {});
        cluster.read(0, PAGE);
        cluster.write(1, PAGE, 7);
        if has_arrived {
            cluster.flush_delayed();
        }
        watch(&mut cluster);
        assert!(has_fired(&cluster), "arrived: {has_arrived}");
        cluster.begin(0);
        assert_eq!(cluster.byte(0, PAGE), Some(7));
    }
}

#[test]
fn delta_attached_to_fetched_page_fires() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.begin(0);
    cluster.write(1, PAGE, 7);
    // The page is served as of the snapshot, together with the later deltas.
    cluster.fetch(0, PAGE);
    assert_eq!(cluster.byte(0, PAGE), Some(0));
    watch(&mut cluster);
    assert!(has_fired(&cluster));
}

#[test]
fn changes_to_other_cache_lines_never_fire() {
    let mut cluster = watching(Cluster::new(2, |_| {}));
    for other in 0..20 {
        write_second_cache_line(&mut cluster);
        cluster.write(1, PAGE + 1 + other, 1);
        cluster.flush_delayed();
    }
    assert!(!has_fired(&cluster));
    cluster.write(1, PAGE, 7);
    assert!(has_fired(&cluster), "the update is still sent immediately");
}

#[test]
fn collapsed_queue_fires_like_individual_updates() {
    let mut cluster = watching(Cluster::pair(Settings {
        queue_bytes_max: 1,
        ..Settings::default()
    }));
    for _ in 0..20 {
        write_second_cache_line(&mut cluster);
        cluster.flush_delayed();
    }
    assert!(!has_fired(&cluster));
    cluster.write(1, PAGE, 7);
    cluster.flush_delayed();
    assert!(has_fired(&cluster));
}

#[test]
fn watch_fires_only_for_complete_batch_group() {
    let mut cluster = watching(Cluster::new(2, |settings| settings.batch_bytes = 1));
    cluster.slow[0] = true;
    cluster.write(1, PAGE, 7);
    write_second_cache_line(&mut cluster);
    cluster.flush_delayed();
    let batches = cluster.queued_messages(0);
    assert!(batches > 1, "each update has its own batch");
    for _ in 1..batches {
        cluster.deliver_queued(0, 1);
        let snapshot = cluster.stations[0].snapshot();
        if has_fired(&cluster) {
            assert!(cluster.begin(0) > snapshot, "fired too early");
            return;
        }
    }
    cluster.deliver_queued(0, 1);
    assert!(has_fired(&cluster));
}

#[test]
fn reconnect_fires_only_if_a_change_was_missed() {
    let mut cluster = watching_cached_page();
    cluster.reconnect(0);
    assert!(!has_fired(&cluster));
    cluster.write(1, PAGE, 7);
    assert!(has_fired(&cluster), "the watch survives a reconnect");
    cluster.read(0, PAGE);
    watch(&mut cluster);
    cluster.slow[0] = true;
    cluster.write(1, PAGE, 8);
    cluster.slow[0] = false;
    assert!(!has_fired(&cluster));
    cluster.reconnect(0);
    assert!(has_fired(&cluster));
}

#[test]
fn eviction_or_new_incarnation_fires() {
    let mut cluster = watching_cached_page();
    let (station, memory) = (&mut cluster.stations[0], &mut cluster.memories[0]);
    station.evict([PageNumber(PAGE)], memory);
    assert!(has_fired(&cluster), "evicted");
    cluster.read(0, PAGE);
    watch(&mut cluster);
    assert!(!has_fired(&cluster));
    cluster.rejoin(0);
    assert!(has_fired(&cluster), "the station timed out and rejoined");
}

#[test]
fn transaction_of_ended_incarnation_does_not_wait() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.read(0, PAGE);
    cluster.rejoin(0);
    watch(&mut cluster);
    assert!(has_fired(&cluster));
}

#[test]
fn only_cache_lines_in_read_set_are_watched() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.read(0, PAGE);
    let reads = [PageCacheLines::new(PageNumber(PAGE), CacheLineMask(0b10))];
    let (station, memory) = (&mut cluster.stations[0], &mut cluster.memories[0]);
    station.abort_until_change(&reads, memory);
    cluster.begin(1);
    cluster.stations[1].commit(Vec::new(), write_byte(PAGE, 7));
    cluster.flush_delayed();
    cluster.finish_commit(1);
    assert!(!has_fired(&cluster));
    write_second_cache_line(&mut cluster);
    assert!(has_fired(&cluster));
}

#[test]
fn watch_works_when_read_set_exceeds_cache() {
    let mut cluster = Cluster::pair(Settings {
        cache_pages_max: 1,
        ..Settings::default()
    });
    cluster.read(0, PAGE);
    cluster.fetch(0, PAGE + 1);
    watch(&mut cluster);
    assert!(!has_fired(&cluster));
    cluster.write(1, PAGE, 7);
    assert!(has_fired(&cluster));
}
