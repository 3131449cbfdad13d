//! The leader's management of shard stores: placement, deletion, re-replication, and the loss of
//! shards.

use plurix_protocol::leader::Event;
use plurix_protocol::{ConnectionId, Span};
use plurix_wire::message::shards::{CopyOrder, ShardId, ShardRef};
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, TeamCheckpointError, TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToLeader, ToStation};
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CommitNumber, PageNumber, Rank};

use super::{FIRST_STORE, Fixture, SHARD, TEAM, committed, incremental, rejected, settings};

const CUMULATIVE: CheckpointBase = CheckpointBase::Cumulative(CommitNumber(0));

impl Fixture {
    /// Creates a fixture with stores on `hosts`, whose leader may delete shards.
    fn on_hosts(hosts: &[u64]) -> Self {
        let mut fixture = Self::with(|_| {}, hosts);
        fixture.server.leader.set_heap_checkpoints(Some(Vec::new()));
        fixture
    }

    /// Returns the concatenated addresses of the stores on which a member's shard is placed.
    fn placed(&self, rank: usize) -> String {
        let upload = self.uploads[rank].as_ref();
        upload.expect("a shard was begun").1.concat()
    }

    /// Lets this many failure timeouts pass, during which only the `running` stores report.
    fn pass(&mut self, timeouts: u64, running: &[usize]) {
        for _ in 0..timeouts * 4 {
            self.server.advance(Span(settings().failure_timeout.0 / 4));
            running.iter().for_each(|store| drop(self.report(*store)));
            self.handle(Event::Tick);
        }
    }

    /// Executes the deletions for the first store, and returns the ordinals of its other shards.
    fn retained(&mut self) -> Vec<u32> {
        self.report(0);
        let shards = self.stores[0].shards.iter();
        let mut ordinals: Vec<_> = shards.map(|shard| shard.id.ordinal).collect();
        ordinals.dedup();
        ordinals
    }

    /// Commits a checkpoint in which rank 0 has the pages `first..end`, and rank 1 has none.
    fn commit_pages(&mut self, ordinal: u32, first: u32, end: u32) -> Vec<TeamCheckpointResponse> {
        for rank in [0, 1] {
            self.announce(self.shard_header(rank, ordinal, CUMULATIVE), "");
        }
        self.end_shard_with(0, vec![PageRange::new(PageNumber(first), end - first)]);
        self.end_shard_with(1, Vec::new());
        self.inbox(0)
    }

    /// Removes the shards of a checkpoint from all stores, and returns the id of one.
    fn lose(&mut self, ordinal: u32) -> ShardId {
        let mut lost = Vec::new();
        for store in 0..self.stores.len() {
            let shards = &mut self.stores[store].shards;
            lost.extend(shards.extract_if(.., |shard| shard.id.ordinal == ordinal));
            // The first report may have been sent before the store acknowledged the shard.
            (0..2).for_each(|_| drop(self.report(store)));
        }
        lost[0].id
    }

    fn get_latest(&mut self) -> TeamCheckpointResponse {
        self.ask(TeamCheckpointRequest::GetLatest(TEAM))
    }

    fn position(&self) -> Stamp {
        self.server.log.last().expect("a record was logged").stamp
    }
}

#[test]
fn first_copy_is_on_the_own_host_and_the_others_are_on_distinct_hosts() {
    for (hosts, replicas, expected) in [
        (&[2, 1, 0][..], 2, ["ca", "bc"]),
        (&[0, 0, 1, 1], 2, ["ac", "ca"]),
        (&[0, 1, 2], 1, ["a", "b"]),
        (&[0, 1], 3, ["ab", "ba"]),
        // With too few hosts, the copies are in different stores, which the ranks take in turn.
        (&[5, 5, 5], 2, ["ab", "bc"]),
    ] {
        let mut fixture = Fixture::with(|it| it.replicas = replicas, hosts);
        assert_eq!(fixture.checkpoint(1, CUMULATIVE, 5), committed(1, 1));
        assert_eq!([0, 1].map(|rank| fixture.placed(rank)), expected);
    }
}

#[test]
fn avoided_full_and_draining_stores_are_a_last_resort() {
    let place = |hosts: &[u64], avoid, is_unwritable, is_draining| {
        let mut fixture = Fixture::on_hosts(hosts);
        fixture.stores[0].is_unwritable = is_unwritable;
        fixture.stores[0].is_draining = is_draining;
        fixture.report(0);
        fixture.announce(fixture.shard_header(0, 1, CUMULATIVE), avoid);
        fixture.placed(0)
    };
    for (avoid, is_unwritable, is_draining) in
        [("a", false, false), ("", true, false), ("", false, true)]
    {
        assert_eq!(place(&[0, 1, 2], avoid, is_unwritable, is_draining), "bc");
        assert_eq!(place(&[0], avoid, is_unwritable, is_draining), "a");
    }
}

#[test]
fn new_leader_waits_for_enough_stores_before_it_places_a_shard() {
    for (running, expected) in [(&[0, 1][..], "ab"), (&[0], "a"), (&[], "")] {
        let mut fixture = Fixture::on_hosts(&[0, 1]);
        fixture.checkpoint(1, CUMULATIVE, 5);
        fixture.server.restart(false);
        fixture.begin_shard(0, 2, CUMULATIVE, 6);
        fixture.pass(1, running);
        assert_eq!(fixture.placed(0).is_empty(), running.len() < 2);
        assert_eq!(fixture.inbox(0), []);
        fixture.pass(2, running);
        assert_eq!(fixture.placed(0), expected);
        let no_store = rejected(2, TeamCheckpointError::NoStore);
        assert_eq!(fixture.inbox(0) == no_store, running.is_empty());
    }
}

#[test]
fn checkpoint_is_rejected_if_one_of_its_stores_has_failed() {
    let mut fixture = Fixture::on_hosts(&[0, 1]);
    (0..2).for_each(|rank| fixture.begin_shard(rank, 1, CUMULATIVE, 5));
    fixture.end_shard(0);
    fixture.close(ConnectionId(FIRST_STORE + 1), true);
    fixture.end_shard(1);
    fixture.pass(2, &[0]);
    let lost = TeamCheckpointError::ShardLost(fixture.shard_header(0, 1, CUMULATIVE).id());
    assert_eq!(fixture.inbox(0), rejected(1, lost));
    assert_eq!(fixture.retained(), []);
}

#[test]
fn previous_checkpoint_is_retained_until_the_next_one_starts() {
    let mut fixture = Fixture::on_hosts(&[0]);
    (1..=3).for_each(|ordinal| drop(fixture.checkpoint(ordinal, CUMULATIVE, 5)));
    assert_eq!(fixture.retained(), [2, 3]);
    fixture.begin_shard(0, 4, CUMULATIVE, 5);
    fixture.end_shard(0);
    assert_eq!(fixture.retained(), [3, 4]);
    fixture.close(SHARD[0], false);
    assert_eq!(fixture.retained(), [3], "checkpoint 4 was abandoned");
    fixture.discard(0);
    assert_eq!(fixture.retained(), [], "the team has finished");
}

#[test]
fn shard_is_retained_while_the_heap_can_return_to_it_or_a_client_reads_it() {
    let mut fixture = Fixture::on_hosts(&[0]);
    let (client, mut positions) = (ConnectionId(50), Vec::new());
    for ordinal in 1..=6 {
        fixture.syncs_log = ordinal <= 4;
        fixture.checkpoint(ordinal, CUMULATIVE, 5);
        positions.push(fixture.position());
    }
    fixture.server.leader.set_heap_checkpoints(None);
    assert_eq!(fixture.retained(), [1, 2, 3, 4, 5, 6], "without a lease");

    let pin = ToLeader::PinShards(fixture.stores[0].shards[..1].to_vec());
    let replies = fixture.server.exchange(client, pin);
    assert!(matches!(&replies[..], [ToStation::Holders(it)] if it[0][0].address == "a"));
    let leader = &mut fixture.server.leader;
    leader.set_heap_checkpoints(Some(vec![positions[2]]));
    assert_eq!(fixture.retained(), [1, 3, 4, 5, 6]);
    fixture.close(client, false);
    assert_eq!(fixture.retained(), [3, 4, 5, 6]);
    fixture.handle(Event::Durable(CommitNumber(6)));
    assert_eq!(fixture.retained(), [3, 5, 6]);
    fixture.server.leader.set_heap_checkpoints(Some(Vec::new()));
    assert_eq!(fixture.retained(), [5, 6]);
}

#[test]
fn unknown_shard_is_retained_while_a_heap_checkpoint_of_an_earlier_term_exists() {
    let mut fixture = Fixture::on_hosts(&[0]);
    fixture.checkpoint(1, CUMULATIVE, 5);
    let old = fixture.position();
    (2..=3).for_each(|ordinal| drop(fixture.checkpoint(ordinal, CUMULATIVE, 5)));
    fixture.server.restart(false);
    fixture.server.leader.set_heap_checkpoints(Some(vec![old]));
    assert_eq!(fixture.retained(), [1, 2, 3]);
    assert_eq!(fixture.retained(), [1, 2, 3]);
    let new = fixture.position();
    fixture.server.leader.set_heap_checkpoints(Some(vec![new]));
    assert_eq!(fixture.retained(), [2, 3]);
}

#[test]
fn shards_are_copied_only_after_their_restore() {
    let mut fixture = Fixture::on_hosts(&[0, 1, 2]);
    fixture.commit_pages(1, 0, 4);
    fixture.pass(3, &[0, 1, 2]);
    fixture.pass(3, &[1, 2]);
    assert_eq!(fixture.report(2).copy.len(), 1);

    // Loading four pages should take 32 µs, and a second request does not prolong that.
    let (team, checkpoint) = (TEAM, fixture.latest().expect("a checkpoint exists").number);
    for _ in 0..2 {
        fixture.ask(TeamCheckpointRequest::Locate { team, checkpoint });
        assert_eq!(fixture.report(2).copy, []);
        fixture.server.advance(Span(20_000));
    }
    assert_eq!(fixture.report(2).copy.len(), 1);
}

#[test]
fn shards_of_a_failed_draining_or_corrupt_store_are_copied() {
    type Fault = fn(&mut Fixture);
    let corrupt: Fault = |fixture| {
        let shard = fixture.stores[0].shards.remove(0);
        fixture.stores[0].corrupt.push(shard.id);
    };
    let drain: Fault = |fixture| fixture.stores[0].is_draining = true;
    let cases: [(Fault, &[usize], &str); 3] = [
        (|_| {}, &[1, 2], "b"),
        (drain, &[0, 1, 2], "ab"),
        (corrupt, &[0, 1, 2], "b"),
    ];
    for (fault, running, sources) in cases {
        let mut fixture = Fixture::on_hosts(&[0, 1, 2]);
        fixture.commit_pages(1, 0, 4);
        fixture.pass(3, &[0, 1, 2]);
        assert_eq!(fixture.report(2).copy, []);
        let shard = fixture.stores[0].shards[0];
        fault(&mut fixture);
        fixture.pass(3, running);
        let sources = sources.chars().map(String::from).collect();
        assert_eq!(fixture.report(2).copy, [CopyOrder { shard, sources }]);
        assert_eq!(fixture.server.status().shards.copying, 1);
        // A copy with other contents does not count.
        fixture.stores[2].shards = vec![ShardRef {
            checksum: 1,
            ..shard
        }];
        assert_eq!(fixture.report(2).copy.len(), 1);
        fixture.stores[2].shards = vec![shard];
        assert_eq!(fixture.report(2).copy, []);
        assert_eq!(fixture.server.status().shards.copying, 0);
    }
}

#[test]
fn team_falls_back_to_the_previous_checkpoint_if_a_shard_is_lost() {
    let mut fixture = Fixture::on_hosts(&[0]);
    fixture.commit_pages(1, 0, 4);
    fixture.commit_pages(2, 0, 4);
    fixture.lose(2);
    assert_eq!(fixture.get_latest(), TeamCheckpointResponse::Retry);
    assert_eq!(fixture.last_commit(), 2);
    fixture.pass(6, &[0]);
    assert_eq!(fixture.get_latest(), TeamCheckpointResponse::Retry);
    assert!(fixture.server.leader.take_shard_warning().is_some());
    for _ in 0..2 {
        assert_eq!(fixture.retained(), [1]);
        let checkpoint = fixture.latest().expect("a checkpoint exists").number;
        let team = TEAM;
        let located = fixture.ask(TeamCheckpointRequest::Locate { team, checkpoint });
        let TeamCheckpointResponse::Located { shards, .. } = located else {
            panic!("{located:?}");
        };
        assert_eq!(shards.len(), 1);
        assert_eq!(shards[0].shard.id.ordinal, 1);
        assert_eq!(shards[0].holders.len(), 1);
        fixture.server.restart(false);
    }
}

#[test]
fn team_cannot_resume_while_both_checkpoints_lack_a_shard() {
    let mut fixture = Fixture::on_hosts(&[0]);
    fixture.commit_pages(1, 0, 4);
    fixture.commit_pages(2, 0, 2);
    let intact = fixture.stores[0].clone();
    let lost = TeamCheckpointError::ShardLost(fixture.lose(1));
    fixture.pass(6, &[0]);
    assert_eq!(fixture.get_latest(), TeamCheckpointResponse::Fatal(lost));
    // The failed attempt changes nothing, so the team can resume once the shard is back.
    fixture.stores[0] = intact;
    fixture.report(0);
    assert_eq!(fixture.latest().map(|it| it.number), Some(CommitNumber(2)));
    let (team, checkpoint) = (TEAM, CommitNumber(3));
    let mismatch = TeamCheckpointError::BaseMismatch(CommitNumber(2));
    let located = fixture.ask(TeamCheckpointRequest::Locate { team, checkpoint });
    assert_eq!(located, TeamCheckpointResponse::Fatal(mismatch));
}

#[test]
fn checkpoint_that_needs_a_lost_shard_is_rejected() {
    let mut fixture = Fixture::on_hosts(&[0]);
    fixture.pass(3, &[0]);
    fixture.commit_pages(1, 0, 4);
    let lost = fixture.lose(1);
    assert_eq!(lost.rank, Rank(0));
    let lost = TeamCheckpointError::ShardLost(lost);
    assert_eq!(fixture.commit_pages(2, 0, 3), rejected(2, lost));
    assert_eq!(fixture.commit_pages(3, 0, 4), committed(3, 2));
}

#[test]
fn zero_pages_keep_neither_their_own_shard_nor_older_ones_alive() {
    let range = |first, count| PageRange::new(PageNumber(first), count);
    let mut fixture = Fixture::on_hosts(&[0]);
    fixture.commit_pages(1, 4, 16);
    for rank in [0, 1] {
        fixture.begin_shard(rank, 2, incremental(1), 2);
    }
    fixture.end_shard_with_zeros(0, vec![range(0, 16)], vec![range(4, 12)]);
    fixture.end_shard_with(1, Vec::new());
    assert_eq!(fixture.inbox(0), committed(2, 2));
    fixture.inbox(1);

    assert_eq!(fixture.commit_pages(3, 0, 4), committed(3, 3));
    fixture.begin_shard(0, 4, incremental(3), 4);
    assert_eq!(fixture.retained(), [3]);
}

#[test]
fn stations_are_asked_to_rewrite_the_rest_of_a_half_superseded_shard() {
    let mut fixture = Fixture::on_hosts(&[0]);
    fixture.commit_pages(1, 0, 16);
    assert_eq!(fixture.commit_pages(2, 0, 7), committed(2, 2));
    let expected = TeamCheckpointResponse::Committed {
        ordinal: 3,
        number: CommitNumber(3),
        rewrite: vec![PageRange::new(PageNumber(8), 8)],
    };
    assert_eq!(fixture.commit_pages(3, 7, 8), [expected]);
    assert_eq!(fixture.commit_pages(4, 8, 16), committed(4, 4));
    fixture.begin_shard(0, 5, incremental(4), 5);
    assert_eq!(fixture.retained(), [2, 3, 4]);
}

#[test]
fn a_superseded_shard_is_not_compacted_while_little_space_is_wasted() {
    let mut fixture = Fixture::on_hosts(&[0]);
    fixture.commit_pages(1, 0, 16);
    assert_eq!(fixture.commit_pages(2, 0, 4), committed(2, 2));
    assert_eq!(fixture.commit_pages(3, 0, 3), committed(3, 3));
}
