//! Uploading a shard: placement, flow control, digests, and failures of the leader and the stores.

use plurix_protocol::Time;
use plurix_protocol::team::CheckpointCommand::{Connect, Rewrite, SendToStore, StoreFailed};
use plurix_protocol::team::Lane;
use plurix_protocol::team::{
    CheckpointClient, CheckpointClientSettings, CheckpointCommand, CheckpointRequest,
};
use plurix_wire::message::ToStation;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{PageDigests, StoreRequest, StoreResponse};
use plurix_wire::message::team_checkpoint::{
    ShardSummary, TeamCheckpointRequest, TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::{CommitNumber, Digest, PAGE_BYTES, Rank};

use super::{
    CHECKSUM, LINKS, NUMBER, TIMEOUT, addresses, barrier, committed, connected, drain, header,
    host, pages, placed, range, receive, reconnect, rejected, settings, upload,
};

/// Returns a client whose first shard is placed on `stores`, which has one letter per address.
fn uploading(settings: CheckpointClientSettings, stores: &str) -> CheckpointClient {
    let mut client = connected(settings);
    client.submit(upload(1));
    receive(&mut client, placed(1, stores));
    drain(&mut client);
    client
}

/// Returns a client that has sent the first pages of its shard, and a ping, to "a" and "b".
fn started() -> CheckpointClient {
    let mut client = uploading(settings(), "ab");
    client.on_collected(Some((vec![pages(0, 256)], false)));
    drain(&mut client);
    client
}

fn begin(ordinal: u32, avoid: &str) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::BeginShard {
        header: header(ordinal),
        host: host('a'),
        avoid: addresses(avoid),
    })
}

fn abort(ordinal: u32) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::AbortShard(header(ordinal)))
}

fn finished(ordinal: u32, commit: Option<CommitNumber>) -> CheckpointCommand {
    CheckpointCommand::Finished {
        barrier: barrier(ordinal),
        commit,
        snooped_pages: 0,
    }
}

#[test]
fn shard_is_reported_once_all_stores_have_it() {
    let mut client = CheckpointClient::new(CheckpointClientSettings {
        published: vec![range(1, 2)],
        ..settings()
    });
    assert!(client.is_idle());
    client.submit(upload(1));
    assert!(!client.is_idle(), "the client needs a connection");
    client.on_connected();
    assert_eq!(drain(&mut client), [begin(1, "")]);
    assert_eq!(client.wants_pages(), None, "the shard is not placed");
    receive(&mut client, placed(1, "ab"));
    assert_eq!(client.wants_pages(), Some(barrier(1)));
    client.on_collected(Some((vec![pages(0, 2)], true)));
    assert_eq!(client.wants_pages(), None);

    let published = TeamCheckpointRequest::Pages(pages(1, 1));
    let mut expected = vec![CheckpointCommand::Send(published)];
    for (link, address) in LINKS.into_iter().zip(addresses("ab")) {
        expected.push(Connect(link, address, Lane::Main));
        expected.push(SendToStore(link, StoreRequest::Begin(header(1).id())));
        expected.push(SendToStore(link, StoreRequest::Pages(pages(0, 2))));
    }
    expected.extend(LINKS.map(|link| SendToStore(link, StoreRequest::Finish { pages: 2 })));
    assert_eq!(drain(&mut client), expected);
    client.handle_store(LINKS[0], StoreResponse::Stored(CHECKSUM));
    assert_eq!(drain(&mut client), []);
    client.handle_store(LINKS[1], StoreResponse::Stored(CHECKSUM));
    let end = TeamCheckpointRequest::EndShard(ShardSummary {
        ranges: vec![range(0, 2)],
        zeros: vec![range(0, 2)],
        checksum: CHECKSUM,
        ..ShardSummary::default()
    });
    assert_eq!(drain(&mut client), [CheckpointCommand::Send(end)]);

    receive(&mut client, committed(1, &[range(7, 1)]));
    let expected = [Rewrite(vec![range(7, 1)]), finished(1, Some(NUMBER))];
    client.on_disconnected();
    assert_eq!(drain(&mut client), expected, "results survive a disconnect");
    assert!(client.is_idle());
}

#[test]
fn the_summary_lists_the_pages_whose_latest_version_is_zero() {
    let with_bytes = |first, count, bytes_per_page: usize| Pages {
        range: range(first, count),
        bytes: vec![1; count as usize * bytes_per_page].into(),
    };
    let mut client = uploading(settings(), "a");
    let batch = vec![
        with_bytes(0, 2, PAGE_BYTES),
        with_bytes(1, 4, 0),
        with_bytes(3, 1, PAGE_BYTES),
    ];
    client.on_collected(Some((batch, true)));
    drain(&mut client);
    client.handle_store(LINKS[0], StoreResponse::Stored(CHECKSUM));
    let end = TeamCheckpointRequest::EndShard(ShardSummary {
        ranges: vec![range(0, 5)],
        zeros: vec![range(1, 2), range(4, 1)],
        checksum: CHECKSUM,
        ..ShardSummary::default()
    });
    assert_eq!(drain(&mut client), [CheckpointCommand::Send(end)]);
}

#[test]
fn coordinator_sends_its_state_and_an_empty_shard_needs_no_store() {
    let rank = Rank(0);
    let mut client = uploading(CheckpointClientSettings { rank, ..settings() }, "ab");
    client.on_collected(Some((Vec::new(), true)));
    let end = TeamCheckpointRequest::EndShard(ShardSummary {
        state: TeamCheckpointState::default().to_bytes(),
        ..ShardSummary::default()
    });
    assert_eq!(drain(&mut client), [CheckpointCommand::Send(end)]);
}

#[test]
fn only_an_unstarted_shard_survives_a_reconnect() {
    assert_eq!(reconnect(&mut uploading(settings(), "a")), [begin(1, "")]);
    let mut client = started();
    let [first, second] = LINKS.map(|link| SendToStore(link, StoreRequest::Cancel));
    let expected = [first, second, abort(1), finished(1, None)];
    assert_eq!(reconnect(&mut client), expected);
    // The abort is repeated, because the next connection may go to a different page server.
    assert_eq!(reconnect(&mut client), [abort(1)]);
    client.submit(upload(2));
    assert_eq!(reconnect(&mut client), [begin(2, "")]);
}

#[test]
fn rejected_shard_is_aborted_only_on_the_next_connection() {
    let mut client = uploading(settings(), "a");
    receive(&mut client, rejected(1));
    assert_eq!(drain(&mut client), [finished(1, None)]);
    assert_eq!(reconnect(&mut client), [abort(1)]);
}

#[test]
fn stale_and_unsolicited_responses_have_no_effect() {
    let mut client = started();
    client.on_collected(None);
    client.submit(upload(2));
    assert_eq!(drain(&mut client).pop(), Some(begin(2, "")));
    for response in [placed(1, "a"), rejected(1), committed(1, &[])] {
        receive(&mut client, response);
    }
    client.handle_store(LINKS[0], StoreResponse::Failed(String::new()));
    let retry = ToStation::TeamCheckpoint(TeamCheckpointResponse::Retry);
    assert!(client.handle(retry).is_err() && client.handle(ToStation::Stopping).is_err());
    assert_eq!((drain(&mut client), client.wants_pages()), (vec![], None));
    receive(&mut client, placed(2, "a"));
    assert_eq!(client.wants_pages(), Some(barrier(2)));
}

#[test]
fn only_store_gets_more_time_if_it_is_always_slow() {
    let (mut client, mut now) = (connected(settings()), 0);
    for (ordinal, timeouts) in (1..).zip([5, 5, 10, 20]) {
        client.submit(upload(ordinal));
        receive(&mut client, placed(ordinal, "a"));
        client.on_collected(Some((vec![pages(0, 2)], true)));
        client.tick(Time(now));
        drain(&mut client);
        now += timeouts * TIMEOUT + 1;
        client.tick(Time(now - 1));
        assert_eq!(drain(&mut client), []);
        client.tick(Time(now));
        assert!(drain(&mut client).ends_with(&[finished(ordinal, None)]));
    }
}

#[test]
fn failed_store_ends_the_upload_and_is_avoided_for_some_checkpoints() {
    let faults: [fn(&mut CheckpointClient); 4] = [
        |client| client.on_store_closed(LINKS[1], "reset"),
        |client| client.handle_store(LINKS[1], StoreResponse::Failed("full".to_owned())),
        |client| client.handle_store(LINKS[1], StoreResponse::Stored(CHECKSUM + 1)),
        |client| {
            client.tick(Time(0));
            client.tick(Time(5 * TIMEOUT));
            assert_eq!(drain(client), [], "a sync may take this long");
            client.tick(Time(5 * TIMEOUT + 1));
        },
    ];
    for fault in faults {
        let mut client = uploading(settings(), "ab");
        client.on_collected(Some((vec![pages(0, 2)], true)));
        client.handle_store(LINKS[0], StoreResponse::Stored(CHECKSUM));
        drain(&mut client);
        fault(&mut client);
        let commands = drain(&mut client);
        let names_b =
            matches!(&commands[..], [.., StoreFailed { address, .. }, _, _] if address == "b");
        assert!(names_b, "{commands:?}");
        assert!(commands.ends_with(&[abort(1), finished(1, None)]));
        for ordinal in 2..=10 {
            client.submit(upload(ordinal));
            let avoid = if ordinal < 10 { "b" } else { "" };
            assert_eq!(drain(&mut client), [begin(ordinal, avoid)]);
        }
    }
}

#[test]
fn slowest_store_limits_the_data_in_flight() {
    let mut client = started();
    let mut batches = 1;
    while client.wants_pages().is_some() {
        client.handle_store(LINKS[0], StoreResponse::Done);
        client.on_collected(Some((vec![pages(batches * 256, 256)], false)));
        batches += 1;
        assert!(batches < 100, "the second store does not limit the upload");
    }
    client.handle_store(LINKS[1], StoreResponse::Done);
    assert_eq!(client.wants_pages(), Some(barrier(1)));
}

#[test]
fn stalled_upload_finishes_only_when_the_leader_and_the_stores_answer() {
    let mut client = started();
    client.handle_store(LINKS[0], StoreResponse::Done);
    client.submit(CheckpointRequest::Abandon(barrier(1)));
    receive(&mut client, rejected(1));
    assert_eq!(drain(&mut client), [abort(1)]);
    assert_eq!(client.wants_pages(), None);
    client.handle_store(LINKS[1], StoreResponse::Done);
    assert_eq!(drain(&mut client).pop(), Some(finished(1, None)));
    client.submit(upload(2));
    assert_eq!(drain(&mut client), [begin(2, "b")]);
}

#[test]
fn digests_are_sent_first_and_only_missing_pages_follow() {
    let mut settings = settings();
    settings.digest = Some(|bytes| Digest([bytes[0]; 32]));
    let mut client = uploading(settings, "a");
    let filled = |first, values: &[u8]| Pages {
        range: range(first, values.len() as u32),
        bytes: values.iter().flat_map(|it| [*it; PAGE_BYTES]).collect(),
    };
    let send = |request| SendToStore(LINKS[0], request);
    client.on_collected(Some((vec![filled(4, &[1, 2, 3]), pages(20, 2)], true)));
    let digests = StoreRequest::Digests(vec![PageDigests {
        range: range(4, 3),
        digests: [1, 2, 3].map(|value| Digest([value; 32])).to_vec(),
    }]);
    let expected = [StoreRequest::Pages(pages(20, 2)), digests].map(send);
    assert_eq!(drain(&mut client)[2..], expected);

    let missing = StoreResponse::Missing(vec![range(4, 1), range(6, 1)]);
    client.handle_store(LINKS[0], missing);
    let [first, second] = [filled(4, &[1]), filled(6, &[3])].map(StoreRequest::Pages);
    let expected = [first, second, StoreRequest::Finish { pages: 5 }].map(send);
    assert_eq!(drain(&mut client), expected);
    client.handle_store(LINKS[0], StoreResponse::Stored(CHECKSUM));
    receive(&mut client, committed(1, &[]));
    let finished = CheckpointCommand::Finished {
        barrier: barrier(1),
        commit: Some(NUMBER),
        snooped_pages: 1,
    };
    assert_eq!(drain(&mut client).pop(), Some(finished));
}
