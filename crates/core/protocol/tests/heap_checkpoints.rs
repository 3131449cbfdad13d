//! Tests heap checkpoints against a reference map of pages. A checkpoint must match the heap at its
//! position despite concurrent operations, and a leader recovered from it must match the original.

use plurix_protocol::leader::Event;
use plurix_protocol::{Span, Time};
use plurix_wire::message::Request;
use plurix_wire::{CheckpointStrategy, PAGE_BYTES};
use proptest::prelude::*;

use crate::harness::server::*;

#[derive(Debug, Clone)]
enum Op {
    /// A session, and the page, offset and bytes that it writes.
    Commit(usize, u32, usize, Vec<u8>),
    Fetch(u32),
    Checkpoint(CheckpointOp),
    Join,
    Leave(usize),
    Restart {
        rolls_back: bool,
    },
}

fn any_op() -> impl Strategy<Value = Op> {
    // Most writes go to a small set of hot pages.
    let page = prop_oneof![3 => 0..30u32, 1 => 0..PAGES];
    let commit = (0..4usize, page, 0..PAGE_BYTES - 64, 1..64usize, any::<u8>());
    prop_oneof![
        40 => commit.prop_map(|(session, page, offset, length, value)| {
            Op::Commit(session, page, offset, vec![value; length])
        }),
        8 => (0..PAGES).prop_map(Op::Fetch),
        50 => CheckpointOp::any().prop_map(Op::Checkpoint),
        1 => Just(Op::Join),
        1 => (0..4usize).prop_map(Op::Leave),
        2 => (0..6u8).prop_map(|draw| Op::Restart { rolls_back: draw == 0 }),
    ]
}

fn apply(server: &mut Server, op: &Op) {
    let count = server.sessions.len();
    match *op {
        Op::Commit(session, page, offset, ref bytes) => {
            server.commit(session % count, page, offset, bytes);
            server.check_page(page);
        }
        Op::Fetch(page) => {
            server.fetch(0, page);
            server.check_page(page);
        }
        Op::Checkpoint(op) => op.apply(server),
        Op::Join if count < 4 => server.join(),
        Op::Leave(session) if count > 1 => {
            server.request(session % count, Request::Leave);
            server.sessions.remove(session % count);
        }
        Op::Restart { rolls_back } => server.restart(rolls_back),
        Op::Join | Op::Leave(_) => {}
    }
    server.batches();
}

fn run(strategy: CheckpointStrategy, ops: &[Op]) {
    let mut server = Server::with_member(settings(strategy));
    for op in ops {
        apply(&mut server, op);
    }
    server.drain_checkpoints();
    (0..2).for_each(|_| server.checkpoint());
    (0..PAGES).for_each(|page| server.check_page(page));
    // All pages are clean, so each tick may evict pages until the resident limit is met.
    (0..8).for_each(|_| server.handle(Event::Tick));
    let resident = server.status().cached_pages;
    assert!(resident <= RESIDENT_MAX as u64, "{resident} pages");
    (0..PAGES).for_each(|page| server.check_page(page));
    server.restart(false);
    (0..PAGES).for_each(|page| server.check_page(page));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn checkpoint_matches_heap_despite_concurrent_operations(
        strategy in prop_oneof![
            3 => Just(CheckpointStrategy::NonBlocking),
            1 => Just(CheckpointStrategy::Blocking),
            1 => Just(CheckpointStrategy::Log),
        ],
        ops in prop::collection::vec(any_op(), 1..400),
    ) {
        run(strategy, &ops);
    }
}

/// Returns a leader with `pages` modified pages and an unpaced checkpoint in progress.
fn with_running_checkpoint(pages: u32) -> Server {
    let mut server = Server::with_member(settings(CheckpointStrategy::NonBlocking));
    for page in 0..pages {
        server.commit(0, page, 0, &[1]);
    }
    server.handle(checkpoint_request());
    assert!(server.running.is_some());
    server.leader.expedite_checkpoint();
    server
}

/// Starts another checkpoint, and returns the pages that it collects.
fn pages_of_next_checkpoint(mut server: Server) -> Vec<u32> {
    server.handle(checkpoint_request());
    server.leader.expedite_checkpoint();
    server.collect(64);
    let running = server.running.expect("a checkpoint is running");
    running.collected.into_keys().collect()
}

#[test]
fn pages_of_failed_checkpoint_are_in_the_next_one() {
    for collected in [1, 3, 10] {
        let mut server = with_running_checkpoint(10);
        server.collect(collected);
        server.commit(0, 4, 9, &[2]);
        assert!(server.finish_checkpoint(false));
        assert_eq!(pages_of_next_checkpoint(server), Vec::from_iter(0..10));
    }
}

#[test]
fn only_pages_modified_since_last_checkpoint_are_collected() {
    let mut server = with_running_checkpoint(10);
    server.commit(0, 7, 9, &[2]);
    server.collect(64);
    assert!(server.finish_checkpoint(true));
    server.commit(0, 20, 0, &[3]);
    assert_eq!(pages_of_next_checkpoint(server), [7, 20]);
}

#[test]
fn repeatedly_modified_page_is_collected_as_of_checkpoint() {
    let mut server = with_running_checkpoint(3);
    server.commit(0, 1, 0, &[5]);
    server.commit(0, 1, 0, &[1]);
    server.commit(0, 1, 0, &[6]);
    // `collect` asserts that page 1 appears once, as of the checkpoint position.
    server.collect(64);
    assert!(server.finish_checkpoint(true));
}

#[test]
fn size_triggered_checkpoint_is_paced_by_write_rate() {
    let mut settings = settings(CheckpointStrategy::NonBlocking);
    settings.resident_pages_max = usize::MAX;
    settings.checkpoint = periodic(Span::from_millis(3_600_000), 100 * PAGE_BYTES as u64);
    let mut server = Server::with_member(settings);
    for page in 0..100 {
        server.now = Time(1 + u64::from(page) * 1_000_000);
        server.commit(0, page, 0, &[1]);
    }
    server.handle(Event::Tick);
    let started = server.now;
    let remaining = |server: &mut Server| {
        server.collect(1000);
        100 - server.running.as_ref().unwrap().collected.len()
    };
    assert_eq!(remaining(&mut server), 100, "collected too early");
    server.now = started + Span::from_millis(25);
    let half = remaining(&mut server);
    assert!((40..=60).contains(&half), "{half} pages are left");
    server.now = started + Span::from_millis(50);
    assert_eq!(remaining(&mut server), 0);
}

#[test]
fn small_paced_checkpoint_sleeps_until_a_batch_is_due() {
    let mut settings = settings(CheckpointStrategy::NonBlocking);
    settings.resident_pages_max = usize::MAX;
    settings.checkpoint = periodic(Span::from_millis(400), u64::MAX);
    let mut server = Server::with_member(settings);
    (0..2).for_each(|page| server.commit(0, page, 0, &[1]));
    server.now = server.leader.next_checkpoint();
    server.handle(Event::Tick);
    let started = server.now;
    server.collect(1000);
    let delay = server.leader.next_checkpoint().since(started);
    assert_eq!(delay, Span::from_millis(200));
}
