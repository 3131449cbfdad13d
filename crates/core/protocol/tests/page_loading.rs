//! Loading pages from a slow disk. A request that needs such a page blocks only itself and later
//! requests on its connection, and no concurrent update is lost.
use plurix_protocol::leader::Event;
use plurix_wire::message::{PageRange, Request, StreamItem};
use plurix_wire::{CheckpointStrategy, CommitNumber, PAGE_BYTES, PageNumber};
use proptest::prelude::*;

use crate::harness::server::*;

/// A reply that a station expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Commit(u64),
    Page(u32),
    Latest,
}

/// Returns the leader's replies, each with the index of its session.
fn replies(server: &mut Server) -> Vec<(usize, Reply)> {
    let items = server.batches().into_iter();
    let to_reply = |(connection, item)| {
        let mut sessions = server.sessions.iter();
        let session = sessions.position(|session| session.connection == connection)?;
        let reply = match item {
            StreamItem::Committed { sequence, .. } => Reply::Commit(sequence.0),
            StreamItem::Page(page) => Reply::Page(page.page.0),
            StreamItem::Latest => Reply::Latest,
            StreamItem::Rejected { reason, .. } => panic!("rejected: {reason:?}"),
            _ => return None,
        };
        Some((session, reply))
    };
    items.filter_map(to_reply).collect()
}

/// Returns a leader with two sessions that has restarted from a checkpoint of `pages` pages. Only
/// the last page may be in memory, because its commit was resent.
fn restarted(pages: u32) -> Server {
    let mut server = Server::with_member(settings(CheckpointStrategy::NonBlocking));
    server.join();
    for page in 0..pages {
        server.commit(0, page, 0, &[page as u8 + 1]);
    }
    server.checkpoint();
    server.restart(false);
    assert!(server.leader.pages_in_memory() <= 1);
    server.batches();
    server.is_slow = true;
    server
}

/// Completes all pending disk reads and returns the replies.
fn load_all(server: &mut Server) -> Vec<(usize, Reply)> {
    let mut received = replies(server);
    while !server.loads.is_empty() {
        server.load(0);
        received.extend(replies(server));
    }
    received
}

#[test]
fn disk_read_blocks_only_the_requesting_station() {
    let mut server = restarted(3);
    server.fetch(0, 1);
    server.request(0, Request::Latest);
    assert_eq!(replies(&mut server), []);
    server.commit(1, 100, 0, &[7]);
    let sequence = server.sessions[1].sequence.0;
    assert_eq!(replies(&mut server), [(1, Reply::Commit(sequence))]);
    let expected = [(0, Reply::Page(1)), (0, Reply::Latest)];
    assert_eq!(load_all(&mut server), expected);
}

#[test]
fn parked_commit_is_dropped_on_disconnect_and_retried_once() {
    let mut server = restarted(3);
    let last_commit = server.leader.last_commit();
    server.write(0, 1, 0, &[9]);
    server.close(0, false);
    load_all(&mut server);
    assert_eq!(server.leader.last_commit(), last_commit);
    server.resume(0, last_commit, Vec::new());
    let (commit, _) = server.sessions[0].last_commit.clone().unwrap();
    for _ in 0..2 {
        server.request(0, Request::Commit(commit.clone()));
        let reply = Reply::Commit(commit.sequence.0);
        assert_eq!(load_all(&mut server), [(0, reply)]);
        assert_eq!(server.leader.last_commit(), last_commit.next());
    }
    server.check_page(1);
}

#[test]
fn leave_takes_effect_despite_pending_disk_read() {
    let mut server = restarted(3);
    server.fetch(0, 1);
    server.request(0, Request::Leave);
    server.close(0, false);
    assert_eq!(server.status().stations.len(), 1);
}

#[test]
fn announced_disconnect_keeps_membership() {
    for has_pending_fetch in [false, true] {
        let mut server = restarted(3);
        if has_pending_fetch {
            server.fetch(0, 1);
        }
        server.request(0, Request::Disconnect);
        // The process exits, but the station stays a member because it sent `Disconnect` first.
        server.close(0, true);
        assert_eq!(server.status().stations.len(), 2, "{has_pending_fetch}");
    }
}

#[test]
fn cache_line_updates_are_sent_once_pages_are_loaded() {
    let mut server = restarted(200);
    server.resume(0, CommitNumber(0), vec![PageRange::new(PageNumber(0), 200)]);
    let mut updates = Vec::new();
    loop {
        for (_, item) in server.batches() {
            if let StreamItem::CacheLines(lines) = item {
                let section = lines.writes.sections().next().unwrap();
                updates.push((section.page().0, section.payload()[0]));
            }
        }
        assert!(server.loads.len() <= 64, "too many concurrent disk reads");
        if server.loads.is_empty() {
            break;
        }
        server.load(0);
    }
    let expected: Vec<_> = (0..200).map(|page| (page, page as u8 + 1)).collect();
    assert_eq!(updates, expected);
}

#[test]
fn commit_deferred_by_token_reloads_its_evicted_page() {
    let mut server = restarted(60);
    let attempt_us = 400_000;
    server.request(1, Request::Token { attempt_us });
    server.fetch(0, 1);
    load_all(&mut server);
    server.write(0, 1, 0, &[9]);
    assert_eq!(server.leader.deferred_commits().0, 1);
    // Load enough other pages to evict page 1.
    for page in 2..60 {
        server.fetch(1, page);
        load_all(&mut server);
    }
    (0..3).for_each(|_| server.handle(Event::Tick));
    let last_commit = server.leader.last_commit();
    server.request(1, Request::ReturnToken);
    assert_eq!(server.leader.last_commit(), last_commit);
    assert_eq!(server.loads.len(), 1);
    let sequence = server.sessions[0].sequence.0;
    assert_eq!(load_all(&mut server), [(0, Reply::Commit(sequence))]);
    server.check_page(1);
}

#[derive(Debug, Clone)]
enum Op {
    /// A station, the page that it writes, and the value.
    Write(usize, u32, u8),
    /// A station and the page that it fetches.
    Fetch(usize, u32),
    Latest(usize),
    /// Completes the pending disk read with this index.
    Load(usize),
    Checkpoint(CheckpointOp),
}

fn any_op() -> impl Strategy<Value = Op> {
    let (station, page) = (|| 0..2usize, || 0..80u32);
    prop_oneof![
        20 => (station(), page(), any::<u8>())
            .prop_map(|(station, page, value)| Op::Write(station, page, value)),
        10 => (station(), page()).prop_map(|(station, page)| Op::Fetch(station, page)),
        2 => station().prop_map(Op::Latest),
        30 => (0..100usize).prop_map(Op::Load),
        31 => CheckpointOp::any().prop_map(Op::Checkpoint),
    ]
}

/// Applies `op` and returns the reply that it should cause, if any.
fn apply(server: &mut Server, op: &Op) -> Option<(usize, Reply)> {
    match *op {
        Op::Write(station, page, value) => {
            let offset = usize::from(value) * 8 % PAGE_BYTES;
            server.write(station, page, offset, &[value; 8]);
            return Some((station, Reply::Commit(server.sessions[station].sequence.0)));
        }
        Op::Fetch(station, page) => {
            server.fetch(station, page);
            return Some((station, Reply::Page(page)));
        }
        Op::Latest(station) => {
            server.request(station, Request::Latest);
            return Some((station, Reply::Latest));
        }
        Op::Load(_) if server.loads.is_empty() => {}
        Op::Load(index) => server.load(index % server.loads.len()),
        Op::Checkpoint(op) => op.apply(server),
    }
    None
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// For any order of disk reads and any concurrent checkpoints, each station receives its
    /// replies in request order, and the heap matches the log.
    #[test]
    fn replies_stay_in_order_with_a_slow_disk(
        logged in prop::collection::vec((0..70u32, any::<u8>()), 0..20),
        ops in prop::collection::vec(any_op(), 1..200),
    ) {
        let mut server = restarted(60);
        // These writes exist only in the log when the next leader starts.
        server.is_slow = false;
        for (page, value) in logged {
            server.commit(0, page, 4000, &[value]);
        }
        server.restart(false);
        server.batches();
        server.is_slow = true;
        let (mut expected, mut received) = (Vec::new(), Vec::new());
        for op in &ops {
            expected.extend(apply(&mut server, op));
            received.extend(replies(&mut server));
        }
        received.extend(load_all(&mut server));
        for station in 0..2 {
            let of_station = |all: &[(usize, Reply)]| -> Vec<_> {
                all.iter().filter(|(session, _)| *session == station).copied().collect()
            };
            prop_assert_eq!(of_station(&received), of_station(&expected));
        }
        (0..PAGES).for_each(|page| server.check_page(page));
    }
}
